"""Formats `outlast launch --help` from the docstrings of the launcher's options and of the settings."""

import dataclasses
import shutil
import textwrap
import typing
from collections.abc import Iterator
from typing import Any, Literal

from outlast.config import Config
from outlast.config.script_options import ScriptOptions, flag_of
from outlast.config.script_settings import applies_to_scripts
from outlast.config.toml_writer import field_descriptions, toml_value
from outlast.trainer.config.custom_sections import union_members

_TRAINER_USAGE = """usage: outlast launch [OPTIONS] [--section.key=value ...]

Run the built-in trainer on several replica groups on this host, and restart groups that fail.
To run your own script or module instead, see `outlast launch SCRIPT.py --help`."""
_SCRIPT_USAGE = """usage: outlast launch SCRIPT.py [OPTIONS] [--section.key=value ...] [-- SCRIPT_ARGS]
       outlast launch -m MODULE [OPTIONS] [--section.key=value ...] [-- SCRIPT_ARGS]

Run your training script on several replica groups on this host, and restart groups that fail.
A transformers, TRL, sentence-transformers or Lightning script needs no changes; any other calls `outlast.run`.
Arguments after `--` go to the script, as in `outlast launch train.py --groups 2 -- --lr 1e-3`."""
_SCRIPT_FOOTER = """`outlast docs semi-sync` describes the other settings of semi-synchronous training.
`outlast docs config` lists all settings. Those of the model, data, optimizer and number of steps
apply only to the built-in trainer: a script sets these itself."""
_METAVARS = {
    "config": "FILE",
    "run_dir": "DIR",
    "lighthouse": "ADDRESS",
    "bucket": "URL",
    "ray": "ADDRESS",
    "ray_resources": "NAME=AMOUNT,...",
    "page": "HOST:PORT",
    "chaos": "SCHEDULE",
    "survive": "true|false|NAME=VALUE,...",
}
_SET_BY_LAUNCHER = (
    "job.run_dir",
    "parallelism.data_parallel_shard_degree",
    "fault_tolerance.enable",
    "fault_tolerance.replica_id",
    "fault_tolerance.group_size",
    "fault_tolerance.bucket",
)
_SCRIPT_DESCRIPTIONS = {
    "training.threads": "CPU threads per rank. 0: OUTLAST_THREADS, or 1. The number affects how sums are rounded.",
}
_BASIC_SEMI_SYNC = ("fault_tolerance.semi_sync_method", "fault_tolerance.sync_steps")


def format_help(options: type[Config], *, for_script: bool) -> str:
    """Return the help of `outlast launch`.

    Args:
        options: A subclass of `Config` whose additional fields are the launcher's options.
        for_script: Show only the settings that apply to a user's script.
    """
    defaults = Config()
    sections = [f.name for f in dataclasses.fields(Config)]
    lines = [_SCRIPT_USAGE if for_script else _TRAINER_USAGE, "", "options:"]
    for f, kind, description in _described_fields(options):
        if f.name not in sections:
            value = "" if kind is bool else f" {_METAVARS.get(f.name) or _placeholder(kind)}"
            default = f.default if kind is not bool else None
            lines += _entry(f"--{f.name.replace('_', '-')}{value}", default, description)
    for f, _, description in _described_fields(ScriptOptions) if for_script else ():
        lines += _entry(f"{flag_of(f.name)} {_METAVARS.get(f.name, 'N')}", None, description)
    for section in sections:
        entries: list[str] = []
        for f, kind, description in _described_fields(type(getattr(defaults, section))):
            key = f"{section}.{f.name}"
            if not for_script or _is_listed_for_scripts(key, f):
                text = _SCRIPT_DESCRIPTIONS.get(key, description) if for_script else description
                entries += _entry(f"--{key}={_placeholder(kind)}", f.default, text)
        if entries:
            lines += ["", f"{section} settings:", *entries]
    return "\n".join([*lines, "", _SCRIPT_FOOTER] if for_script else lines)


def _is_listed_for_scripts(key: str, field: dataclasses.Field[Any]) -> bool:
    is_advanced = bool(field.metadata.get("semi_sync")) or key == "fault_tolerance.outer_device"
    return applies_to_scripts(key) and key not in _SET_BY_LAUNCHER and (key in _BASIC_SEMI_SYNC or not is_advanced)


def _described_fields(cls: type) -> Iterator[tuple[dataclasses.Field[Any], Any, str]]:
    """Yield each field of a dataclass with its type and docstring."""
    kinds, descriptions = typing.get_type_hints(cls), field_descriptions(cls)
    for f in dataclasses.fields(cls):
        yield f, kinds[f.name], descriptions.get(f.name, "")


def _placeholder(kind: Any) -> str:
    """Return what stands for a flag's value in the help, such as `N` or `lan|wan|NUMBER`."""
    names = {bool: "true|false", int: "N", float: "NUMBER", str: "TEXT"}
    return "|".join(
        "|".join(filter(None, typing.get_args(k))) if typing.get_origin(k) is Literal else names.get(k, "A,B,...")
        for k in union_members(kind)
        if k is not type(None)
    )


def _entry(flag: str, default: Any, description: str) -> list[str]:
    """Return the help lines of one flag: its name and default, then its wrapped description."""
    shown = "" if default in (None, "", ()) else f"  (default: {toml_value(default)})"
    width, indent = max(60, min(shutil.get_terminal_size((120, 0)).columns, 120)), " " * 6
    body = textwrap.wrap(description, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
    return [f"  {flag}{shown}", *body]
