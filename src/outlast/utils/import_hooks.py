"""Callbacks that run when the user's program imports a module, which outlast itself needn't import."""

import importlib.util
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def when_imported(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Call `callback` with a module right after its first import, or now if it is imported already."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, callback))


@contextmanager
def patched_when_imported(name: str, patch: Callable[[Any], AbstractContextManager[Any]]) -> Iterator[None]:
    """Context manager that enters `patch(module)` as soon as a module is imported, and leaves it on exit."""
    with ExitStack() as stack:
        if name in sys.modules:
            stack.enter_context(patch(sys.modules[name]))
        else:
            sys.meta_path.insert(0, finder := _Finder(name, lambda module: stack.enter_context(patch(module))))
            stack.callback(sys.meta_path.remove, finder)
        yield


class _Finder:
    """An import hook that runs a callback right after one named module has been imported."""

    def __init__(self, name: str, callback: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._callback = callback
        self._searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != self._name or self._searching:
            return None
        self._searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec and spec.loader:
            loader: Any = spec.loader
            execute = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:  # an archive's modules share one loader
                    self._callback(module)

            loader.exec_module = exec_module
        return spec
