"""Validation and serialization of config classes with custom sections. Imports no torch.

A custom trainer's module imports torch, which the launcher must not. The launcher instead receives a JSON description
of the config class, and builds from it a class with the same sections, types, defaults and fingerprint fields.
"""

import dataclasses
import typing
from typing import Any, Literal

from outlast.config.field_metadata import union_members
from outlast.config.settings import section_from_dict
from outlast.errors import ConfigError
from outlast.trainer.config.sections import Config

_SCALARS: dict[str, type] = {"bool": bool, "int": int, "float": float, "str": str, "None": type(None)}


def check_class(cls: object) -> type[Config]:
    """Check that `cls` is a config class that can be parsed and serialized, and return it.

    Raises:
        ConfigError: The class or one of its fields is unsupported.
    """
    if not isinstance(cls, type) or not issubclass(cls, Config):
        raise ConfigError(f"config_class = {cls!r}: expected a subclass of outlast.trainer.config.Config")
    if not _is_frozen(cls):
        raise ConfigError(f"{cls.__name__}: expected @dataclass(frozen=True), like Config")
    hints = typing.get_type_hints(cls)
    builtin = typing.get_type_hints(Config)
    for section in dataclasses.fields(cls):
        kind = hints[section.name]
        if kind is builtin.get(section.name):
            continue
        if not _is_frozen(kind):
            raise ConfigError(
                f"{cls.__name__}.{section.name}: expected a section, a @dataclass(frozen=True); move this setting "
                "into one"
            )
        inner = typing.get_type_hints(kind)
        for f in dataclasses.fields(kind):
            where = f"{cls.__name__}: {section.name}.{f.name}"
            try:
                encode_type(inner[f.name])
            except KeyError:
                raise ConfigError(
                    f"{where} is {getattr(inner[f.name], '__name__', inner[f.name])}; expected bool, int, float, str, "
                    "Literal, or one of them | None"
                ) from None
            if f.default is dataclasses.MISSING and f.default_factory is dataclasses.MISSING:
                raise ConfigError(f"{where} has no default; add one")
        if section.default is dataclasses.MISSING and section.default_factory is dataclasses.MISSING:
            raise ConfigError(f"{cls.__name__}.{section.name} has no default; write field(default_factory=…)")
    return cls


def _is_frozen(cls: Any) -> bool:
    return dataclasses.is_dataclass(cls) and isinstance(cls, type) and cls.__dict__["__dataclass_params__"].frozen


def encode_type(kind: Any) -> list[Any]:
    """Encode a field's type for JSON as a list of union members. A `Literal` becomes the list of its values.

    Raises:
        KeyError: The type is unsupported.
    """
    names = {kind: name for name, kind in _SCALARS.items()}
    return [list(typing.get_args(k)) if typing.get_origin(k) is Literal else names[k] for k in union_members(kind)]


def _decode_type(members: list[Any]) -> Any:
    kinds = [Literal[tuple(m)] if isinstance(m, list) else _SCALARS[m] for m in members]
    return typing.Union[tuple(kinds)]  # noqa: UP007


def describe_config_class(cls: type[Config]) -> dict[str, Any]:
    """Return a JSON-serializable description of a config class that passed `check_class`."""
    hints = typing.get_type_hints(cls)
    builtin = typing.get_type_hints(Config)
    default = cls()
    sections = {}
    for section in dataclasses.fields(cls):
        kind = hints[section.name]
        inner = typing.get_type_hints(kind)
        fields = [] if kind is builtin.get(section.name) else dataclasses.fields(kind)
        sections[section.name] = {
            "class": kind.__name__,
            "fields": [[f.name, encode_type(inner[f.name]), f.metadata.get("trajectory")] for f in fields],
            "default": dataclasses.asdict(getattr(default, section.name)),
        }
    return {"class": cls.__name__, "sections": sections}


def rebuild_config_class(description: dict[str, Any]) -> type[Config]:
    """Rebuild a config class from its description, without its docstrings and `check` methods."""
    builtin = typing.get_type_hints(Config)
    fields: list[Any] = []
    for name, section in description["sections"].items():
        kind = builtin.get(name)
        if section["fields"]:
            inner = []
            for key, members, trajectory in section["fields"]:
                metadata = {} if trajectory is None else {"trajectory": trajectory}
                field = dataclasses.field(default=section["default"][key], metadata=metadata)
                inner.append((key, _decode_type(members), field))
            kind = dataclasses.make_dataclass(section["class"], inner, frozen=True, kw_only=True)
        assert kind is not None
        fields.append((name, kind, dataclasses.field(default=section_from_dict(kind, section["default"]))))
    return dataclasses.make_dataclass(description["class"], fields, bases=(Config,), frozen=True)
