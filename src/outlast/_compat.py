"""Keeps the module paths and top-level names of earlier releases importable. The table is in `aliases.txt`.

An old path yields the very module that replaced it, so identity checks, monkeypatching and pickles keep working.
Importing this module registers the aliases; their targets are imported only on demand.
"""

import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

_LINES = Path(__file__).with_name("aliases.txt").read_text(encoding="utf-8").splitlines()
_TABLE = {old: new for old, _, new in (line.partition(" ") for line in _LINES) if old and old != "#"}
MOVED = {old.removesuffix(".*"): new.removesuffix(".*") for old, new in _TABLE.items() if old.endswith(".*")}
"""Maps a module or package to its present path, which also applies to everything in it."""
ALIASES = {old: new for old, new in _TABLE.items() if not old.endswith(".*")}
"""Maps `module` or `module:name` to what replaced it, or to "" for a dissolved package. It precedes `MOVED`."""
_HAS_OLD_NAMES = {old.partition(":")[0] for old in ALIASES if ":" in old}


def _new_path(old_path: str) -> str | None:
    """Return the module that replaced one, "" for a package that was dissolved, or None if it hasn't moved."""
    if old_path in ALIASES:
        return ALIASES[old_path]
    prefix = old_path
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return MOVED[prefix] + old_path.removeprefix(prefix) if prefix else None


def _serve_old_names(module: ModuleType, old_path: str) -> None:
    """Give a module a `__getattr__` for the names and submodules that it had under `old_path`."""
    fallback = vars(module).get("__getattr__")

    def __getattr__(name: str) -> object:
        if target := ALIASES.get(f"{old_path}:{name}"):
            path, _, new_name = target.partition(":")
            return getattr(importlib.import_module(path), new_name)
        if (submodule := f"{old_path}.{name}") in ALIASES or submodule in MOVED:
            return importlib.import_module(submodule)
        if fallback:
            return fallback(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = __getattr__


class _AliasLoader:
    """Loads an old path. A package that was dissolved stays empty; its submodules have their own aliases."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        old_path = placeholder.__name__
        if new_path := _new_path(old_path):
            sys.modules[old_path] = module = importlib.import_module(new_path)
            _serve_old_names(module, old_path)


class _RenamedNamesLoader(SourceFileLoader):
    """Loads a module that has kept its path, but not all of its names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _serve_old_names(module, self.name)


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if (new_path := _new_path(name)) is not None:
            if new_path and not importlib.util.find_spec(new_path):
                return None
            return ModuleSpec(name, _AliasLoader(), is_package=not new_path)  # pyright: ignore[reportArgumentType]
        if name not in _HAS_OLD_NAMES:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec and spec.origin and type(spec.loader) is SourceFileLoader:
            spec.loader = _RenamedNamesLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, _Finder())
