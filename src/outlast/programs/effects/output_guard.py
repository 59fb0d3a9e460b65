"""Interrupts a batch that is computed ahead before it does what can't be undone, such as writing a file.

It wraps the functions that write, because an audit hook can't be removed, and would slow every step.
"""

import builtins
import inspect
import io
import logging
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist

from outlast.programs.effects.obstacles import interrupt
from outlast.programs.state.tracking.ownership import summarize
from outlast.utils.files.own_writes import is_own_write
from outlast.utils.patching import replaced

_CACHING_PACKAGES = ("torch", "triton", "tempfile")
"""The files that these packages open are compiled kernels or temporary, and so aren't a batch's output."""
_COLLECTIVES = ("all", "_all", "reduce", "_reduce", "broadcast", "gather", "scatter", "barrier", "send", "recv")
"""The prefixes of the methods with which a `ProcessGroup` communicates."""


class OutputGuard:
    """Watches the calls with which a batch reaches outside its process.

    Args:
        resources: The program's open files, experiment trackers, clients and the like, by name.
        is_sharded: Whether the group's ranks run each batch together. Then collectives are expected, and a batch isn't
            interrupted, because the other ranks would wait for it.

    Attributes:
        output: Describes a call that has been made nevertheless, or is empty.
    """

    def __init__(self, resources: Mapping[str, Any], is_sharded: bool) -> None:
        self._is_sharded = is_sharded
        self.output = ""
        self._thread: threading.Thread | None = None
        """The thread that is running a batch. Others write checkpoints, and a library may keep a guarded function."""
        self._calls: list[tuple[Any, str, str]] = [(torch, "save", "a batch writes a file")]
        for name, resource in resources.items():
            self._calls += [
                (resource, method, f"a batch calls {summarize([name])}.{method}") for method in _outputs_of(resource)
            ]
        if not is_sharded and dist.is_initialized() and dist.get_world_size() > 1:
            methods = (method for method in vars(dist.ProcessGroup) if method.startswith(_COLLECTIVES))
            self._calls += [(dist.ProcessGroup, method, "a batch calls a collective") for method in methods]
        files = {name: each for name, each in resources.items() if _is_output_file(each) and each.seekable()}
        self._positions = {name: (file, file.tell()) for name, file in files.items()}

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Context manager for one batch, which is interrupted before it makes such a call."""
        with replaced(self, "_thread", threading.current_thread()), ExitStack() as stack:
            for owner, method, obstacle in self._calls:
                stack.enter_context(replaced(owner, method, self._guarded(getattr(owner, method), obstacle)))
            for module in (builtins, io):
                stack.enter_context(replaced(module, "open", self._guarded_open(module.open)))
            if log := getattr(wandb := sys.modules.get("wandb"), "log", None):
                stack.enter_context(replaced(wandb, "log", self._guarded_wandb_log(log)))
            yield
        for name, (file, position) in self._positions.items():  # `csv.writer` keeps the original `write`
            if file.closed or file.tell() != position:
                self.output = f"a batch writes to {summarize([name])}"

    def _guarded(self, function: Callable[..., Any], obstacle: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            self._on_output(obstacle)
            return function(*args, **kwargs)

        return call

    def _guarded_open(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def open_file(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
            if set(mode) & set("wax+") and not is_own_write() and _calling_package() not in _CACHING_PACKAGES:
                self._on_output("a batch writes a file")
            return original(file, mode, *args, **kwargs)

        return open_file

    def _guarded_wandb_log(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def log(*args: Any, **kwargs: Any) -> Any:
            if _calling_package() != "trl":  # which logs only this process's timings during a batch
                self._on_output("a batch calls wandb.log")
            return original(*args, **kwargs)

        return log

    def _on_output(self, obstacle: str) -> None:
        if threading.current_thread() is not self._thread:
            return
        if not self._is_sharded:
            interrupt(obstacle)
        self.output = obstacle


def _is_output_file(resource: Any) -> bool:
    is_console = any(resource is each for each in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__))
    return isinstance(resource, io.IOBase) and not (is_console or resource.closed) and resource.writable()


def _outputs_of(resource: Any) -> list[str]:
    """Return the methods of a resource that count as output. Messages on the console don't."""
    cls = type(resource)
    is_passive = issubclass(cls, logging.Filterer) or str(cls.__module__).startswith(("outlast.", "accelerate."))
    if is_passive or not cls.__dictoffset__:
        return []
    if issubclass(cls, io.IOBase):
        return ["write"] if _is_output_file(resource) else []
    return [name for name, _ in inspect.getmembers_static(cls, inspect.isfunction) if not name.startswith("_")]


def _calling_package() -> str:
    """Return the package on whose behalf the standard library, or this module, is running."""
    frame = inspect.currentframe()
    while frame:
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if package in _CACHING_PACKAGES or not (module == __name__ or package in sys.stdlib_module_names):
            return package
        frame = frame.f_back
    return ""
