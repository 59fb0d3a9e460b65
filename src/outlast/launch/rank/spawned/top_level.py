"""The state of a process that has run only a script's top level, as a spawned child has when its function begins."""

import dis
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import CodeType, FrameType
from typing import Any

import torch

from outlast.launch.rank.spawned.global_values import GlobalValues
from outlast.programs.loops.moments import read_rngs, write_rngs
from outlast.utils.code_events import watch_code


def _attribute(owner: object, name: str) -> tuple[Callable[[], Any], Callable[[Any], object]]:
    return partial(getattr, owner, name), partial(setattr, owner, name)


def _set_log_handlers(handlers: list[logging.Handler]) -> None:
    logging.root.handlers = [*handlers]


_SETTINGS: list[tuple[Callable[[], Any], Callable[[Any], object]]] = [
    (torch.get_default_dtype, torch.set_default_dtype),
    (torch.is_grad_enabled, torch.set_grad_enabled),
    (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
    (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
    (torch.get_num_threads, torch.set_num_threads),
    *(_attribute(torch.backends.cudnn, name) for name in ("enabled", "benchmark", "deterministic", "allow_tf32")),
    # With the parent's handlers, the function's `logging.basicConfig` would do nothing.
    (lambda: [*logging.root.handlers], _set_log_handlers),
    (lambda: logging.root.level, logging.root.setLevel),
]
"""A getter and a setter for each setting of a process that scripts commonly change."""


class ProcessState:
    """A copy of the global RNGs, of `_SETTINGS`, and of the user's global values."""

    def __init__(self) -> None:
        self._rngs = read_rngs()
        self._settings = [_value_of(read) for read, _ in _SETTINGS]
        self._values = GlobalValues()

    def restore(self) -> None:
        """Give the process this state."""
        for (read, write), value in zip(_SETTINGS, self._settings, strict=True):
            if value is not None and _value_of(read) != value:
                write(value)
        self._values.restore()
        # That also replaces a seed that is waiting for CUDA to be initialized.
        torch.cuda.manual_seed_all(torch.Generator().set_state(self._rngs["torch"]).initial_seed())
        write_rngs(self._rngs)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Context manager in which the process has this state, and after which it has its earlier one again."""
        earlier = ProcessState()
        self.restore()
        try:
            yield
        finally:
            earlier.restore()


def _value_of(read: Callable[[], Any]) -> Any:
    try:
        return read()
    except RuntimeError:  # PyTorch's older flags for TF32 can't be read once a script has used the newer ones
        return None


class MainGuard:
    """Records the state with which the main module first compares a name with `"__main__"`.

    Up to there, the parent has run the same code as a child. Construct it before the script starts.

    Attributes:
        state: That state, once the script has reached the place.
    """

    def __init__(self) -> None:
        self.state: ProcessState | None = None
        self._line: int | None = None
        sys.addaudithook(self._on_event)

    def _on_event(self, event: str, args: tuple[Any, ...]) -> None:
        if event != "exec" or self._line is not None or not isinstance(code := args[0], CodeType):
            return
        if code.co_filename != getattr(sys.modules["__main__"], "__file__", None):
            return
        lines = (each.line_number for each in dis.get_instructions(code) if each.argval == "__main__")
        self._line = next(lines, None) or 0
        if self._line:
            watch_code(code, {sys.monitoring.events.LINE: self._on_line})

    def _on_line(self, frame: FrameType) -> None:
        if frame.f_lineno == self._line:
            self.state = ProcessState()
            watch_code(frame.f_code, {})
