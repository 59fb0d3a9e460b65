"""Serialization of settings to TOML, optionally with field descriptions. Imports no torch."""

import ast
import dataclasses
import inspect
import itertools
import textwrap
import typing
from typing import Any

from outlast.config.settings import Settings
from outlast.utils.messages.credentials import is_secret


def to_toml(c: Settings, meanings: bool = False, omits_secrets: bool = False) -> str:
    """Serialize settings to TOML that is parsed back to equal ones.

    Args:
        c: The settings.
        meanings: Include section and field descriptions as comments, and unset fields as commented-out keys.
        omits_secrets: Leave out the credentials that a custom section may have.
    """
    lines: list[str] = []
    for section in dataclasses.fields(c):
        part = getattr(c, section.name)
        if not dataclasses.is_dataclass(part) or isinstance(part, type):
            continue  # a command's option, not a setting of the run
        descriptions = field_descriptions(type(part)) if meanings else {}
        lines += _comment(inspect.getdoc(type(part)) or "") if meanings else []
        lines.append(f"[{section.name}]")
        for key, value in dataclasses.asdict(part).items():
            lines += _comment(descriptions.get(key, ""))
            if value is not None and not (omits_secrets and is_secret(key, value)):
                lines.append(f"{key} = {toml_value(value)}")
            elif meanings:
                lines.append(f"# {key} =")
        lines.append("")
    return "\n".join(lines)


def kept_toml(c: Settings) -> str:
    """Serialize settings as they are stored with checkpoints; see `Settings.for_storage`."""
    return to_toml(c.for_storage(), omits_secrets=True)


def _comment(text: str) -> list[str]:
    return textwrap.wrap(text, 110, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)


def toml_value(value: Any) -> str:
    """Format a setting's value as TOML."""
    if isinstance(value, tuple):
        return f"[{', '.join(map(_toml_string, value))}]"
    if isinstance(value, str):
        return _toml_string(value)
    return str(value).lower() if isinstance(value, bool) else str(value)


def _toml_string(text: str) -> str:
    escaped = "".join(c if c.isprintable() and c not in '"\\' else f"\\U{ord(c):08x}" for c in text)
    return f'"{escaped}"'


def field_descriptions(cls: type) -> dict[str, str]:
    """Return each field's docstring on one line, including inherited fields. Classes without source are skipped."""
    out: dict[str, str] = {}
    for kind in reversed(cls.__mro__):
        if not dataclasses.is_dataclass(kind):
            continue
        try:
            tree = ast.parse(textwrap.dedent(inspect.getsource(kind)))
        except (OSError, TypeError, SyntaxError):
            continue  # created at run time
        body = typing.cast(ast.ClassDef, tree.body[0]).body
        for statement, below in itertools.pairwise(body):
            match statement, below:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    out[name] = " ".join(text.split())
    return out
