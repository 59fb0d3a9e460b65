"""The default values that classes declare for their settings."""

import dataclasses
import inspect
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any


class SettingsOf(dict[str, Any]):
    """Some settings of an object, whose class declares their defaults.

    Args:
        owner: The object.
        settings: The settings.
        names: The names from which those were selected by their values. A run that has left one out still has it.
    """

    def __init__(self, owner: object, settings: Mapping[str, Any], names: Iterable[str] = ()) -> None:
        super().__init__(settings)
        self.unselected = [name for name in names if name not in settings]
        self.declared_by = type(owner)


def defaults_for(value: object) -> Mapping[str, Any]:
    """Return the default of each of an object's attributes or settings that has one."""
    return _declared_defaults(value.declared_by if isinstance(value, SettingsOf) else type(value))


@lru_cache(maxsize=1024)
def _declared_defaults(cls: type) -> dict[str, Any]:
    """Return the defaults of the arguments of a class's and its bases' constructors, and those of its fields."""
    defaults: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if inspect.isfunction(constructor := vars(base).get("__init__")):
            parameters = inspect.signature(constructor).parameters.values()
            defaults |= {each.name: each.default for each in parameters if each.default is not each.empty}
    for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
        if field.default_factory in (list, dict, set, tuple):  # any other may have effects, or draw random numbers
            defaults[field.name] = field.default_factory()
    return defaults | {name: field.default for name, field in vars(cls).get("__pydantic_fields__", {}).items()}
