"""The help of `outlast launch`: a summary, and a full list from the docstrings of the options and settings."""

import dataclasses
import shutil
import textwrap
import typing
from collections.abc import Iterator
from typing import Any, Literal

from outlast.config import Settings
from outlast.config.field_metadata import union_members
from outlast.config.parser import Sources
from outlast.config.script_options import ScriptOptions, flag_of
from outlast.config.script_settings import IGNORED_SETTINGS
from outlast.config.toml_writer import field_descriptions, toml_value
from outlast.errors import EXIT_OK
from outlast.launch.launch_config import LaunchConfig

HELP_FLAGS = ("-h", "--help", "--help-all")
_USAGE = """\
usage: outlast launch SCRIPT.py [OPTIONS] [-- SCRIPT_ARGS]
       outlast launch -m MODULE [OPTIONS] [-- SCRIPT_ARGS]

Run a training script on several replica groups, and restart groups that fail.
A transformers or Lightning script needs no changes; others call `outlast.run`.
Without a script, run the built-in trainer."""
_SUMMARY = """\
  --data-parallel N        compute what DDP computes on N ranks, despite faults
  --groups N               replica groups on this host (default: enough, or 3)
  --ranks-per-group N      processes in each group, one per GPU (default: 1)
  --run-dir DIR            run directory; a run that it holds is resumed
  --checkpoint.store URL   bucket to upload checkpoints to, and to resume from
  --with-others            join other hosts with the same store or --run-dir
  --preemption-notice NAME save and stop on a notice of aws, gcp or azure
  --allow-change NAME      resume although this has changed, such as steps
  --alerts.to URL          where to send alerts when the run needs attention
  --chaos SCHEDULE         faults to inject, such as "kill every 10s"

`outlast launch SCRIPT.py --help-all` lists all options of a script, and
`outlast launch --help-all` adds the settings of the built-in trainer."""
_METAVARS = {
    "config": "FILE",
    "run_dir": "DIR",
    "lighthouse": "ADDRESS",
    "bucket": "URL",
    "ray": "ADDRESS",
    "ray_resources": "NAME=AMOUNT,...",
    "preemption_notice": "aws|gcp|azure|URL",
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


def exit_if_help(sources: Sources, settings: type[Settings], shows_all: bool = False) -> None:
    """Print the summary for `--help`, or all options and these settings for `--help-all` or `shows_all`, and exit."""
    if sources.has_flag(*HELP_FLAGS):
        print(_format_all(settings) if shows_all or sources.has_flag("--help-all") else f"{_USAGE}\n\n{_SUMMARY}")
        raise SystemExit(EXIT_OK)


def _format_all(settings: type[Settings]) -> str:
    lines, defaults = [_USAGE, "", "options:"], settings()
    for f, kind, description in _described_fields(LaunchConfig):
        value = "" if kind is bool else f" {_METAVARS.get(f.name) or _placeholder(kind)}"
        lines += _entry(f"{flag_of(f.name)}{value}", f.default if kind is not bool else None, description)
    lines += ["", "options of a script:"]
    for f, _, description in _described_fields(ScriptOptions):
        lines += _entry(f"{flag_of(f.name)} {_METAVARS.get(f.name, 'N')}", None, description)
    hidden = (*IGNORED_SETTINGS, *_SET_BY_LAUNCHER) if settings is Settings else ()
    for section in dataclasses.fields(settings):
        values, entries = getattr(defaults, section.name), list[str]()
        for f, kind, description in _described_fields(type(values)):
            if (key := f"{section.name}.{f.name}") not in hidden:
                entries += _entry(f"--{key}={_placeholder(kind)}", getattr(values, f.name), description)
        lines += ["", f"{section.name} settings:", *entries] if entries else []
    return "\n".join(lines)


def _described_fields(cls: type) -> Iterator[tuple[dataclasses.Field[Any], Any, str]]:
    """Yield each field of a dataclass with its type and docstring."""
    kinds, descriptions = typing.get_type_hints(cls), field_descriptions(cls)
    for f in dataclasses.fields(cls):
        yield f, kinds[f.name], descriptions.get(f.name, "")


def _placeholder(kind: Any) -> str:
    """Return what stands for a flag's value in the help, such as `N` or `lan|wan|NUMBER`."""
    names = {bool: "true|false", int: "N", float: "NUMBER", str: "TEXT"}
    return "|".join(
        "|".join(filter(None, map(str, typing.get_args(k))))
        if typing.get_origin(k) is Literal
        else names.get(k, "A,B,...")
        for k in union_members(kind)
        if k is not type(None)
    )


def _entry(flag: str, default: Any, description: str) -> list[str]:
    """Return the help lines of one flag: its name and default, then its wrapped description."""
    shown = "" if default in (None, "", ()) else f"  (default: {toml_value(default)})"
    width, indent = max(60, min(shutil.get_terminal_size((120, 0)).columns, 120)), " " * 6
    body = textwrap.wrap(description, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
    return [f"  {flag}{shown}", *body]
