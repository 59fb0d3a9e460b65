"""What a script may change in its process besides its own objects, and what a spawned child wouldn't inherit."""

import logging
import sys
import warnings
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import torch

from outlast.programs.loops.moments import read_rngs, write_rngs
from outlast.utils.user_sources import is_user_module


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
    """A copy of the global RNGs and of `_SETTINGS`, and the list of the user's modules that are imported.

    Attributes:
        modules: Those modules by name.
    """

    def __init__(self) -> None:
        self._rngs = read_rngs()
        self._settings = [_value_of(read) for read, _ in _SETTINGS]
        self.modules = _user_modules()

    def restore(self) -> None:
        """Give the process this state. A module that has been imported since will run again at its next import."""
        for (read, write), value in zip(_SETTINGS, self._settings, strict=True):
            if value is not None and _value_of(read) != value:
                write(value)
        for name in _user_modules().keys() - self.modules.keys():
            del sys.modules[name]
            _namespace_of(name).pop(name.rpartition(".")[2], None)
        for name, module in self.modules.items():
            sys.modules[name] = module
            _namespace_of(name)[name.rpartition(".")[2]] = module
        # That also replaces a seed that is waiting for CUDA to be initialized.
        torch.cuda.manual_seed_all(torch.Generator().set_state(self._rngs["torch"]).initial_seed())
        write_rngs(self._rngs)


def _value_of(read: Callable[[], Any]) -> Any:
    try:
        with warnings.catch_warnings(action="ignore"):  # torch 2.9 advises against reading the older flags for TF32
            return read()
    except RuntimeError:  # PyTorch's older flags for TF32 can't be read once a script has used the newer ones
        return None


def _user_modules() -> dict[str, ModuleType]:
    """Return the main module, and the user's modules that are written in Python. Native ones can't be loaded twice."""
    modules = dict[str, ModuleType]()
    for name, module in [*sys.modules.items()]:
        file = getattr(module, "__dict__", {}).get("__file__")  # an attribute lookup would load a lazy module
        if name in ("__main__", "__mp_main__") or (str(file).endswith(".py") and is_user_module(name)):
            modules[name] = module
    return modules


def _namespace_of(name: str) -> dict[str, Any]:
    """Return the variables of a module's package if that has no file, and so stays imported. Otherwise return {}."""
    variables = getattr(sys.modules.get(name.rpartition(".")[0]), "__dict__", {})
    return {} if variables.get("__file__") else variables
