"""Serialization of a config to TOML, optionally with field descriptions. Imports no torch."""

import ast
import dataclasses
import inspect
import itertools
import textwrap
import typing
from pathlib import Path
from typing import Any

from outlast.config.hub_ids import is_hub_id
from outlast.config.sections import Config
from outlast.config.store_urls import is_folder


def to_toml(c: Config, meanings: bool = False) -> str:
    """Serialize a config to TOML that `load_config` parses back to an equal config.

    Args:
        c: The config.
        meanings: Include section and field descriptions as comments, and unset fields as commented-out keys.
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
            if value is not None:
                lines.append(f"{key} = {toml_value(value)}")
            elif meanings:
                lines.append(f"# {key} =")
        lines.append("")
    return "\n".join(lines)


def kept_toml(c: Config) -> str:
    """Serialize the config as it is stored with checkpoints.

    The run directory is omitted because it may move, and so are one-time settings and secrets. Input paths are made
    absolute, so that the run can be resumed from any working directory.
    """
    d, m, store = c.data, c.model, c.checkpoint.store
    mix = tuple(f"{_absolute(path)}={weight}" for path, _, weight in (part.rpartition("=") for part in d.mix))
    stored = dataclasses.replace(
        c,
        job=dataclasses.replace(c.job, run_dir=""),
        model=dataclasses.replace(m, path=_absolute_or_hub_id(m.path), weights=_absolute_or_hub_id(m.weights)),
        data=dataclasses.replace(d, path=_absolute(d.path), mix=mix, tokenizer=_absolute_or_hub_id(d.tokenizer)),
        validation=dataclasses.replace(c.validation, path=_absolute(c.validation.path)),
        checkpoint=dataclasses.replace(c.checkpoint, allow_change=(), load_step=-1, store=_absolute(store)),
        fault_tolerance=dataclasses.replace(c.fault_tolerance, bucket=_absolute(c.fault_tolerance.bucket)),
        alerts=c.alerts.without_secrets(),
    )
    return to_toml(stored)


def _absolute(path: str) -> str:
    return str(Path(path).expanduser().absolute()) if path and is_folder(path) else path


def _absolute_or_hub_id(given: str) -> str:
    """Make a path absolute, but keep a Hub id that is pinned to a revision (see `outlast.trainer.hf_hub`)."""
    return given if "@" in given and is_hub_id(given) else _absolute(given)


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
