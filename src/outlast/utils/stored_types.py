"""How stored values name their types: scalars, types that are stored as text, and classes."""

import builtins
import gc
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from types import FunctionType
from typing import Any
from uuid import UUID
from weakref import WeakValueDictionary

import xxhash

from outlast.errors import DataError

SCALARS = frozenset({type(None), bool, int, float, str})
"""The types that JSON keeps."""
FROZEN_DICTS: tuple[Any, ...] = (vars(builtins)["frozendict"],) if sys.version_info >= (3, 15) else ()
"""`frozendict`, if this Python has it. It is no subclass of `dict`."""
DICTS: tuple[type[dict[Any, Any]], ...] = (dict, *FROZEN_DICTS)
_PARSERS: dict[type, Callable[[str], Any]] = {
    date: date.fromisoformat,
    datetime: datetime.fromisoformat,
    time: time.fromisoformat,
    Decimal: Decimal,
    Fraction: Fraction,
    UUID: UUID,
}
TEXT_TYPES = tuple(_PARSERS)
"""The immutable types of the standard library that are stored as their `str`."""
TEXT_PARSERS = {kind.__name__: parse for kind, parse in _PARSERS.items()}
"""The name of each type, which is part of stored formats -> the function that rebuilds a value from its `str`."""
_RELEASED_MODULES = {"outlast.programs.data.indexed_loader": "outlast.data.indexed_loader"}
"""A module with a class that a script's tracked values may hold -> the path under which checkpoints have it."""
_MAX_DEFINITION_DEPTH = 8
"""Each decorator that wraps a class adds two levels: a method, and the class in its closure."""


def class_path(value: Any) -> str:
    """Return the name under which `find_class` finds a value's class."""
    return _path_of(type(value))


def _path_of(kind: type) -> str:
    module = str(kind.__module__)
    return f"{_RELEASED_MODULES.get(module, module)}:{kind.__qualname__}"


@lru_cache(4096)
def distinct_path(kind: type) -> str:
    """Return a class's name, with a hash if that alone would find another class, such as a decorator's wrapper."""
    name = _path_of(kind)
    if _look_up(name, object) is kind:
        return name
    return f"{name}#{_hash_definition(kind)}"


def has_class(value: Any, name: str) -> bool:
    """Return whether a result of `distinct_path` fits a value's class."""
    name, _, digest = name.partition("#")
    return class_path(value) == name and (not digest or _hash_definition(type(value)) == digest)


def _look_up(name: str, base: type) -> type | None:
    """Return the class that a module has under a name, or else the newest one that fits the name."""
    name, _, digest = name.partition("#")
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if isinstance(found, type) and not digest:
        return found
    named = [kind for kind in all_subclasses(base) if kind.__qualname__ == path and _path_of(kind) == name]
    if digest:
        named = [kind for kind in named if _hash_definition(kind) == digest]
    return named[-1] if named else None


def _hash_definition(kind: type) -> str:
    return xxhash.xxh32_hexdigest(repr(_describe_definition(kind, _MAX_DEFINITION_DEPTH)).encode())


def _describe_definition(value: Any, depth: int) -> Any:
    """Return what a class or a function has got from the call that defined it, if it is equal in each process."""
    if type(value) in SCALARS:
        return value
    if issubclass(type(value), type):
        # The line and the text of its definition are the same for all, and an edit would change them.
        members = [member for name, member in vars(value).items() if name not in ("__firstlineno__", "__doc__")]
        parts = [*value.__bases__, *members]
    elif type(value) is FunctionType:
        # A method that calls `super` has a cell for its own class, which is being described already.
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        parts = [part for name, cell in cells if name != "__class__" for part in gc.get_referents(cell)]
    else:
        return None
    if not depth or "<locals>" not in value.__qualname__:
        return value.__qualname__
    described = (_describe_definition(part, depth - 1) for part in parts)
    return value.__qualname__, value.__name__, [each for each in described if each is not None]


def find_class(name: str, base: type, is_allowed: Callable[[type], bool]) -> Any:
    """Look up an already defined class by name. If a function defined several that fit it, return the newest."""
    found = _look_up(name, base)
    if found is None or not is_allowed(found):
        path = name.partition(":")[2].partition("#")[0]
        raise DataError(
            f"the stored state holds a {path}, which isn't defined yet: define that class before calling outlast.run()"
        )
    return found


def defined_classes() -> Mapping[int, type]:
    """Return all classes that exist now, by id. One that is collected leaves it, since a new class may get its id."""
    classes = WeakValueDictionary[int, type]()
    pending = list[type]([object])
    while pending:
        new = [kind for kind in type.__subclasses__(pending.pop()) if id(kind) not in classes]
        classes.update({id(kind): kind for kind in new})
        pending += new
    return classes


def all_subclasses(base: type) -> Iterator[type]:
    """Yield the direct and indirect subclasses of a class, each before its own."""
    for kind in type.__subclasses__(base):
        yield kind
        yield from all_subclasses(kind)
