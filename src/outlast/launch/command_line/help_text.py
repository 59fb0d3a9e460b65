"""The help of `outlast launch`.

`--help` prints a short summary that is written out below. `--help-all` lists every flag. Each flag is a field of a
dataclass, so that list is generated from the fields' names, types, defaults and docstrings.
"""

import dataclasses
import shutil
import textwrap
import typing
from collections.abc import Collection, Iterator
from typing import Any, Literal

from outlast.config import Settings
from outlast.config.field_metadata import union_members
from outlast.config.sources.parser import Sources
from outlast.config.sources.script_options import ScriptOptions, flag_of
from outlast.config.sources.script_settings import IGNORED_SETTINGS
from outlast.config.toml_writer import field_descriptions, toml_value
from outlast.errors import EXIT_OK
from outlast.launch.command_line.launch_config import LaunchConfig

HELP_FLAGS = ("-h", "--help", "--help-all")
_USAGE = """\
usage: outlast launch SCRIPT.py [OPTIONS] [-- SCRIPT_ARGS]
       outlast launch -m MODULE [OPTIONS] [-- SCRIPT_ARGS]

Run a training script unchanged, and resume it after a failure or a preemption.
To continue a run, repeat its command. See `outlast docs getting-started`."""
_SUMMARY = """\
  --checkpoint.store URL   bucket for checkpoints and results, as s3://b/mine
  --allow-change NAME      continue although this has changed, such as lr
  --preemption-notice NAME save and stop on a notice of aws, gcp or azure
  --alerts.to URL          where to send alerts when the run needs attention
  --run-dir DIR            local checkpoints and logs (default: in runs/)

In place of torchrun (`outlast docs nodes`):
  --nproc-per-node N       processes on each host, one per GPU
  --nnodes N               number of hosts; run the same command on each

Replica groups, which train on if one fails (`outlast docs concepts`):
  --with-others            join other hosts with the same store or --run-dir
  --groups N               copies of the script on this host
  --data-parallel N        give the groups the batch of DDP on N ranks

--help-all lists all options. Without a script, the built-in trainer runs."""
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
"""What stands for an option's value in the help, where its type would say too little."""
_TYPE_PLACEHOLDERS = {bool: "true|false", int: "N", float: "NUMBER", str: "TEXT"}
SET_BY_LAUNCHER = (
    "job.run_dir",
    "parallelism.data_parallel_shard_degree",
    "fault_tolerance.enable",
    "fault_tolerance.replica_id",
    "fault_tolerance.group_size",
    "fault_tolerance.bucket",
)


def exit_if_help(sources: Sources, settings: type[Settings], shows_all: bool = False) -> None:
    """Print the summary for `--help`, or all options and these settings for `--help-all` or `shows_all`, and exit."""
    if not sources.has_flag(*HELP_FLAGS):
        return
    if shows_all or sources.has_flag("--help-all"):
        print(_format_all(settings))
    else:
        print(f"{_USAGE}\n\n{_SUMMARY}")
    raise SystemExit(EXIT_OK)


def _format_all(settings: type[Settings]) -> str:
    """Return the text of `--help-all`."""
    lines = [_USAGE]
    lines += ["", "options:", *_launcher_option_lines()]
    lines += ["", "options of a script:", *_script_option_lines()]
    is_for_script = settings is Settings  # a trainer has a subclass
    hidden_keys = (*IGNORED_SETTINGS, *SET_BY_LAUNCHER) if is_for_script else ()
    defaults = settings()
    for section in dataclasses.fields(settings):
        section_lines = _setting_lines(section.name, getattr(defaults, section.name), hidden_keys)
        if section_lines:
            lines += ["", f"{section.name} settings:", *section_lines]
    return "\n".join(lines)


def _launcher_option_lines() -> list[str]:
    """Return the help of the options that apply to every launch."""
    lines: list[str] = []
    for field, kind, description in _described_fields(LaunchConfig):
        flag = flag_of(field.name)
        if kind is bool:  # a switch takes no value
            lines += _flag_lines(flag, None, description)
        else:
            placeholder = _METAVARS.get(field.name) or _placeholder(kind)
            lines += _flag_lines(f"{flag} {placeholder}", field.default, description)
    return lines


def _script_option_lines() -> list[str]:
    """Return the help of the options that apply only to a script. Their descriptions state the defaults."""
    lines: list[str] = []
    for field, _, description in _described_fields(ScriptOptions):
        placeholder = _METAVARS.get(field.name, "N")
        lines += _flag_lines(f"{flag_of(field.name)} {placeholder}", None, description)
    return lines


def _setting_lines(section: str, defaults: Any, hidden_keys: Collection[str]) -> list[str]:
    """Return the help of one section of the settings, given its name and its dataclass with the default values."""
    lines: list[str] = []
    for field, kind, description in _described_fields(type(defaults)):
        key = f"{section}.{field.name}"
        if key not in hidden_keys:
            lines += _flag_lines(f"--{key}={_placeholder(kind)}", getattr(defaults, field.name), description)
    return lines


def _described_fields(cls: type) -> Iterator[tuple[dataclasses.Field[Any], Any, str]]:
    """Yield each field of a dataclass with its type and docstring."""
    kinds = typing.get_type_hints(cls)
    descriptions = field_descriptions(cls)
    for field in dataclasses.fields(cls):
        yield field, kinds[field.name], descriptions.get(field.name, "")


def _placeholder(kind: Any) -> str:
    """Return what stands for a flag's value in the help, such as `N` or `lan|wan|NUMBER`."""
    alternatives: list[str] = []
    for member in union_members(kind):
        if typing.get_origin(member) is Literal:
            choices = [str(choice) for choice in typing.get_args(member) if choice != ""]
            alternatives.append("|".join(choices))
        elif member is not type(None):
            alternatives.append(_TYPE_PLACEHOLDERS.get(member, "A,B,..."))  # any other type is a list
    return "|".join(alternatives)


def _flag_lines(flag: str, default: Any, description: str) -> list[str]:
    """Return the help lines of one flag: its name and default, then its wrapped description."""
    heading = f"  {flag}"
    if default not in (None, "", ()):
        heading += f"  (default: {toml_value(default)})"
    terminal_width = shutil.get_terminal_size(fallback=(120, 0)).columns
    width = max(60, min(terminal_width, 120))
    indent = " " * 6
    body = textwrap.wrap(description, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
    return [heading, *body]
