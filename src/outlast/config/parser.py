"""Parsing of settings from a TOML file and `--section.key=value` flags.

The TOML file is converted to flags that precede the user's, and `tyro` parses them all into the dataclasses. A TOML key
and its flag therefore share one name, type and check, and the user's flags take precedence.
"""

import contextlib
import dataclasses
import difflib
import io
import itertools
import re
import time
import tomllib
import typing
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

from outlast.config import bounded_toml
from outlast.config.bundled_files import config_name, missing_config_hint, resolve_config_file
from outlast.config.field_metadata import union_members
from outlast.config.settings import S
from outlast.config.trainer_entry_points import DEFAULT_TRAINER
from outlast.errors import ConfigError
from outlast.utils.bounded_json import LimitError
from outlast.utils.text_io import NotTextError

_IGNORED = object()
"""Stands for the type of a setting that is accepted, but not read."""


class UnknownArgumentError(ConfigError):
    """A command-line argument is neither an option nor a setting.

    Attributes:
        argument: The argument as it was typed, without a flag's value.
        closest: The name of the most similar setting, or "" if there is none.
    """

    def __init__(self, message: str, argument: str = "", closest: str = "") -> None:
        super().__init__(message)
        self.argument, self.closest = argument, closest


def parse_settings(
    file: str | Path | None,
    args: Sequence[str],
    cls: type[S],
    prog: str = "outlast",
    ignored: Collection[str] = (),
    omitted: Collection[str] = (),
) -> S:
    """Parse a TOML file and `--section.key=value` arguments. Only names and types are checked.

    Args:
        file: A TOML file with one table per section, or None for the defaults.
        args: Command-line arguments, which override the file. `--help` prints every field and exits.
        cls: `Settings`, or a subclass.
        prog: The command name shown in `--help`.
        ignored: Settings that are accepted, but not read.
        omitted: Further settings that are not read from the file.

    Raises:
        ConfigError: A setting is unknown or has the wrong type.
    """
    known = _flat_fields(cls) | dict.fromkeys(ignored, _IGNORED)
    flags = _normalize_args(args, known)
    # The same setting in a file may be a stored default.
    implied = ["--training.require_deterministic"] if "--training.deterministic" in flags else []
    return _parse([*_toml_args(file, known | dict.fromkeys(omitted, _IGNORED)), *implied, *flags], cls, prog)


def _parse(args: list[str], cls: type[S], prog: str) -> S:
    import tyro

    stderr = io.StringIO()
    try:
        with contextlib.redirect_stderr(stderr):
            return tyro.cli(cls, args=args, prog=prog, use_underscores=True)
    except SystemExit as exit_error:
        if not exit_error.code:
            raise
        # tyro draws a box with a title, the error and some help. Keep only the error, on one line.
        parts = re.split(r"[─━-]{5,}", re.sub(r"\x1b\[[0-9;]*m", "", stderr.getvalue()))
        words = re.sub(r"[│╭╮╰╯┃┏┓┗┛|+]", " ", parts[1] if len(parts) > 1 else parts[0])
        raise ConfigError("config: " + " ".join(words.split())) from None


def _flat_fields(cls: type) -> dict[str, Any]:
    """Return the type of every setting, by `section.key`."""
    hints = typing.get_type_hints(cls)
    out: dict[str, Any] = {}
    for f in dataclasses.fields(cls):
        kind = hints[f.name]
        if dataclasses.is_dataclass(kind):
            inner = typing.get_type_hints(kind)
            out |= {f"{f.name}.{g.name}": inner[g.name] for g in dataclasses.fields(kind)}
        else:
            out[f.name] = kind
    return out


_FOREIGN_NAMES = {
    "batch_size": "training.global_batch_size",
    "block_size": "training.seq_len",
    "eval_interval": "validation.interval",
    "eval_steps": "validation.interval",
    "grad_clip": "training.max_norm",
    "learning_rate": "optimizer.lr",
    "logging_steps": "metrics.log_freq",
    "max_grad_norm": "training.max_norm",
    "max_iters": "training.steps",
    "max_steps": "training.steps",
    "out_dir": "job.run_dir",
    "output_dir": "job.run_dir",
    "per_device_train_batch_size": "training.local_batch_size",
    "save_steps": "checkpoint.interval",
    "save_total_limit": "checkpoint.keep_latest_k",
    "warmup_iters": "lr_scheduler.warmup_steps",
}
"""Maps the names that other training libraries use to the equivalent settings, for suggestions."""


def _closest(name: str, known: Sequence[str]) -> str:
    """Return the known setting that an unknown name most likely means, or "" if none is similar."""
    key = name.rpartition(".")[2]
    same = [k for k in known if k.rpartition(".")[2] == key]  # the right key in the wrong section
    same = same or [k for k in known if k == _FOREIGN_NAMES.get(key)]
    short = difflib.get_close_matches(name, [k for k in known if "." not in k], 1, 0.8)  # --group for --groups
    near = short or difflib.get_close_matches(name, same, 1, 0) or difflib.get_close_matches(name, known, 1, 0.5)
    return near[0] if near else ""


def _suggestion(name: str, known: Sequence[str], prefix: str = "") -> str:
    closest = _closest(name, known)
    return f"; did you mean {prefix}{closest}?" if closest else "; `outlast train --help` lists all settings"


def _matches_type(value: Any, kind: Any) -> bool:
    for k in union_members(kind):
        if typing.get_origin(k) is Literal:
            if value in typing.get_args(k):
                return True
        elif k is float:
            if isinstance(value, int | float) and not isinstance(value, bool):
                return True
        elif typing.get_origin(k) in (tuple, list):
            if isinstance(value, list):
                return True
        elif type(value) is k:
            return True
    return False


def _is_parsable(text: str, kind: Any) -> bool:
    """Return whether a flag's text is a valid value of a type."""
    for k in union_members(kind):
        if typing.get_origin(k) is Literal:
            if text in map(str, typing.get_args(k)):
                return True
        elif k in (int, float):
            with contextlib.suppress(ValueError):
                k(text)
                return True
        elif k is not type(None) or text == "None":
            return True
    return False


def _describe_type(kind: Any) -> str:
    names = []
    for k in union_members(kind):
        if typing.get_origin(k) is Literal:
            names.append("one of " + ", ".join(repr(v) for v in typing.get_args(k)))
        elif typing.get_origin(k) is tuple:
            names.append("a list of strings")
        elif k is not type(None):
            names.append(getattr(k, "__name__", str(k)))
    return " or ".join(names)


def _toml_args(file: str | Path | None, known: dict[str, Any]) -> list[str]:
    if file is None:
        return []
    try:
        tables = bounded_toml.load(Path(file))
    except OSError as e:
        raise ConfigError(f"config file {file}: {e.strerror}; {missing_config_hint(file)}") from None
    except NotTextError as e:
        raise ConfigError(f"config file {file}: {e}") from None
    except LimitError as e:
        raise ConfigError(f"config file {file}: {e}; check that this is the intended file") from None
    except tomllib.TOMLDecodeError as e:
        raise ConfigError(f"config file {file}: not valid TOML: {e}") from None
    sections = {k.split(".")[0] for k in known if "." in k}
    out: list[str] = []
    for key, value in _leaves(tables, sections, file):
        if key not in known:
            raise ConfigError(f"config file {file}: unknown key {key}{_suggestion(key, list(known))}")
        if known[key] is _IGNORED:
            continue
        shown = "" if key == "alerts.to" else f" = {value!r:.200}"  # alerts.to may hold secrets
        found = f"config file {file}: {key}{shown}"
        if not _matches_type(value, known[key]):
            raise ConfigError(f"{found} has the wrong type or value; expected {_describe_type(known[key])}")
        if isinstance(value, list) and not all(isinstance(v, str) for v in value):
            raise ConfigError(f"{found}: expected a list of strings")
        if isinstance(value, list):  # passed unchanged, because items may contain commas or outer spaces
            out += [f"--{key}", *value]
        else:
            out += _normalize_args([f"--{key}={value}"], known)
    return out


def _leaves(tables: dict[str, Any], sections: set[str], file: str | Path) -> Iterator[tuple[str, Any]]:
    for name, value in tables.items():
        if isinstance(value, dict):
            if name not in sections:
                raise ConfigError(f"config file {file}: unknown section [{name}]{_suggestion(name, sorted(sections))}")
            yield from ((f"{name}.{k}", v) for k, v in value.items())
        elif name in sections:
            raise ConfigError(f"config file {file}: {name} = {value!r:.200} should be a table, [{name}]")
        else:
            yield name, value


def _normalize_args(args: Sequence[str], known: dict[str, Any]) -> list[str]:
    """Reject unknown flags, suggesting the closest name, and rewrite booleans and lists in tyro's syntax.

    `--x.enable`, `--x.enable=true`, `--x.enable true` and `--x.no-enable` all work.
    """
    out: list[str] = []
    rest = list(args)
    while rest:
        arg = rest.pop(0)
        if arg in ("--help", "-h"):
            out.append(arg)
        elif arg.startswith("--"):
            out += _normalize_flag(arg, rest, known)
        elif not out or "=" in out[-1]:
            expected = f"--config {arg}" if arg.endswith(".toml") else "settings as --section.key=value"
            raise UnknownArgumentError(f"unexpected argument {arg!r}; pass {expected}", arg)
        else:
            out.append(arg)
    return out


def _normalize_flag(arg: str, rest: list[str], known: dict[str, Any]) -> list[str]:
    """Return tyro's arguments for one flag. If its value is a separate argument, remove that from `rest`."""
    name, eq, value = arg[2:].partition("=")
    name = name.replace("-", "_")
    positive = re.sub(r"(^|\.)no_(?=[^.]+$)", r"\1", name)
    value_follows = not eq and bool(rest) and not rest[0].startswith("--")
    if known.get(positive) is _IGNORED:
        if value_follows:
            rest.pop(0)
        return []
    if known.get(positive) is bool:
        if value_follows and rest[0].lower() in ("true", "false"):
            value = rest.pop(0)
        return [_boolean_flag(name, positive, value)]
    if name not in known:
        message = f"unknown setting --{name}{_suggestion(name, list(known), '--')}"
        raise UnknownArgumentError(message, arg.partition("=")[0], _closest(name, list(known)))
    if value_follows:
        value = rest.pop(0)
    elif not eq:
        raise ConfigError(f"--{name}: a value is missing; write --{name}=VALUE")
    return _value_args(name, value, known[name])


def _boolean_flag(name: str, positive: str, value: str) -> str:
    """Return tyro's `--x.enable` or `--x.no-enable` for `--NAME=VALUE`. `positive` is the name without its "no_"."""
    value = value.lower() or "true"
    if value not in ("true", "false"):
        raise ConfigError(f"--{name}={value}: expected true or false")
    is_negated = name != positive
    is_on = value == ("false" if is_negated else "true")
    section, dot, leaf = positive.rpartition(".")
    return f"--{section}{dot}{'' if is_on else 'no-'}{leaf}"


def _value_args(name: str, value: str, kind: Any) -> list[str]:
    """Check a flag's value against its setting's type, and return tyro's arguments for both."""
    if not _is_parsable(value, kind):
        raise ConfigError(f"--{name}={value}: expected {_describe_type(kind)}")
    if typing.get_origin(kind) is tuple:
        return [f"--{name}", *_parse_list(value)]
    if kind == bool | None:
        return [f"--{name}={value.capitalize()}"]  # tyro accepts only True, False and None
    return [f"--{name}={value}"]


def _parse_list(value: str) -> list[str]:
    """Parse a list-valued flag, which is either comma-separated or a TOML array."""
    with contextlib.suppress(ValueError):
        given = bounded_toml.loads(f"given = {value}")["given"]
        if isinstance(given, list) and all(isinstance(v, str) for v in given):
            return given
    return [text for v in value.split(",") if (text := v.strip())]


# --- Options that are read before the config is parsed ---------------------------------------------


def take_config_file(args: Sequence[str]) -> tuple[str | None, list[str]]:
    """Extract `--config FILE` or `--config=FILE` from the arguments. FILE may name a bundled config.

    Returns:
        The config file or None, and the remaining arguments.

    Raises:
        ConfigError: `--config` has no value.
    """
    file, rest, remaining = None, [], list(args)
    while remaining:
        arg = remaining.pop(0)
        if arg == "--config":
            if not remaining:
                raise ConfigError("--config: a value is missing; pass the path of a TOML file")
            file = remaining.pop(0)
        elif arg.startswith("--config="):
            file = arg.partition("=")[2]
        else:
            rest.append(arg)
    return file and resolve_config_file(file), rest


def with_long_names(args: Sequence[str]) -> list[str]:
    """Return the arguments with the short forms `--trainer` and `--allow-change` expanded to their settings.

    Raises:
        ConfigError: `--allow-change` has no value.
    """
    out, allowed, remaining = [], [], list(args)
    while remaining:
        flag, eq, value = remaining.pop(0).partition("=")
        if flag in ("--allow-change", "--allow_change"):  # may be repeated
            if not eq and (not remaining or remaining[0].startswith("-")):
                raise ConfigError("--allow-change: a value is missing; name the setting that may change")
            allowed.append(value if eq else remaining.pop(0))
        else:
            out.append(f"{'--job.trainer' if flag == '--trainer' else flag}{eq}{value}")
    if allowed:
        out.append(f"--checkpoint.allow_change={','.join(allowed)}")
    return out


def last_value(args: Sequence[str], name: str) -> str | None:
    """Return the last value that the arguments assign to a setting, unvalidated, or None."""
    value = None
    for arg, following in itertools.zip_longest(args, args[1:], fillvalue=""):
        flag, eq, text = arg.partition("=")
        if flag.startswith("--") and flag[2:].replace("-", "_") == name:
            value = text if eq else following
    return value


def value_in_file(file: str | Path | None, section: str, key: str) -> Any:
    """Return a setting's value in a TOML file, or None. Errors are ignored here; `parse_settings` reports them."""
    try:
        return bounded_toml.load(Path(file))[section][key] if file is not None else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def asked_trainer(file: str | Path | None, args: Sequence[str]) -> str:
    """Return `job.trainer` before the config is parsed, because the trainer determines which settings exist."""
    value = last_value(args, "job.trainer") or value_in_file(file, "job", "trainer")
    return value if isinstance(value, str) else DEFAULT_TRAINER


def new_run_dir(file: str | Path | None, shared: bool = False) -> str:
    """Return the default run directory: `runs/NAME-TIME`, or `runs/NAME` if separately started groups share it."""
    name = config_name(file) if file else "run"
    return str(Path("runs") / (name if shared else f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"))
