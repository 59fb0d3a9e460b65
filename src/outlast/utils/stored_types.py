"""How stored values name their types: scalars, types that are stored as text, and classes."""

import builtins
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from fractions import Fraction
from typing import Any
from uuid import UUID
from weakref import WeakValueDictionary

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


def class_path(value: Any) -> str:
    """Return the name under which `find_class` finds a value's class."""
    return _path_of(type(value))


def _path_of(kind: type) -> str:
    module = str(kind.__module__)
    return f"{_RELEASED_MODULES.get(module, module)}:{kind.__qualname__}"


def find_class(name: str, base: type, is_allowed: Callable[[type], bool]) -> Any:
    """Look up an already defined class by name. If a function defined several under one name, return the newest."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if not isinstance(found, type):
        named = [kind for kind in all_subclasses(base) if kind.__qualname__ == path and _path_of(kind) == name]
        found = named[-1] if named else None
    if found is None or not is_allowed(found):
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
