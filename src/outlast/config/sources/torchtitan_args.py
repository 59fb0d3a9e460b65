"""Separates outlast's settings from torchtitan's on the command line of `torchtitan.train`. Imports no torch."""

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from outlast.config.sources.parser import Sources, text_candidates
from outlast.config.sources.precedence import Origin
from outlast.config.sources.script_settings import IGNORED_SETTINGS, SCRIPT_TYPES, with_survive_settings
from outlast.errors import ConfigError
from outlast.utils.messages.log import logger
from outlast.utils.user_program import Program

TORCHTITAN_TRAIN = "torchtitan.train"
DROP_IN_TRAIN = "outlast.titan.train"
TORCHFT_EXPERIMENT = "torchtitan.experiments.torchft"
TORCHFT_TRAINER = f"{TORCHFT_EXPERIMENT}.trainer"
FRAGMENTS = "module_fqns_per_model_fragment"
_SECTION = "--fault_tolerance."
_PREFIX = "--outlast."
_SWITCHES = ("enable", "should_quantize", "use_async_quorum", "error_feedback")
_SHARD_DEGREE = "parallelism.data_parallel_shard_degree"
_SHARED_SETTINGS = tuple(
    f"checkpoint.{key}" for key in ("enable", "interval", "async_mode", "keep_latest_k", "load_step")
)
"""The settings that both programs have, and that take effect in either."""


@dataclass(frozen=True)
class TorchtitanArgs:
    """The arguments of `torchtitan.train`, sorted by who reads them.

    Attributes:
        torchtitan: Those that remain for torchtitan.
        fault_tolerance: The values of the `--fault_tolerance.*` flags by key, in outlast's syntax.
        outlast: The `--outlast.*` flags, without that prefix.
    """

    torchtitan: tuple[str, ...]
    fault_tolerance: dict[str, str]
    outlast: tuple[str, ...]


def is_torchtitan_train(program: Program) -> bool:
    """Return whether a program is torchtitan's own entry point, or outlast's drop-in for it."""
    return bool(program.module_root) and program.target in (TORCHTITAN_TRAIN, DROP_IN_TRAIN)


def is_running_torchtitan_train() -> bool:
    """Return whether this process's main module is torchtitan's own entry point."""
    return getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", "") == TORCHTITAN_TRAIN


def split_arguments(args: Sequence[str]) -> TorchtitanArgs:
    """Sort the arguments of `torchtitan.train`. Flags may be spelled in any way that torchtitan accepts.

    Raises:
        ConfigError: A `--fault_tolerance.*` flag has no value.
    """
    torchtitan = list[str]()
    values = dict[str, str]()
    outlast = list[str]()
    pending = list(args)
    while pending:
        flag, equals, text = (arg := pending.pop(0)).partition("=")
        name = f"--{flag[2:].replace('-', '_')}" if flag.startswith("--") else ""
        if name.startswith(_SECTION):
            key, value = _take_value(name.removeprefix(_SECTION), [text] if equals else [], pending)
            values[key] = value
        elif name.startswith(_PREFIX):
            outlast.append(f"--{arg.removeprefix(_PREFIX)}")
            if not equals and pending and not pending[0].startswith("--"):
                outlast.append(pending.pop(0))
        else:
            torchtitan.append(arg)
    return TorchtitanArgs(tuple(torchtitan), values, tuple(outlast))


def _take_value(key: str, words: list[str], pending: list[str]) -> tuple[str, str]:
    """Return a flag's key and value, and remove the value from `pending` unless `words` already has it."""
    if (switch := key.removeprefix("no_")) in _SWITCHES:
        if not words and pending and pending[0].lower() in ("true", "false"):
            words = [pending.pop(0)]
        text = words[0].lower() if words else "true"
        return switch, text if key == switch else {"true": "false", "false": "true"}.get(text, text)
    if key == FRAGMENTS:
        while pending and not pending[0].startswith("--") and ":" not in pending[0]:  # a colon marks a subcommand
            words.append(pending.pop(0))
        return key, format_fragments([word.split(",") for word in words])
    if not words and (not pending or pending[0].startswith("--")):
        raise ConfigError(f"{_SECTION}{key}: a value is missing; write {_SECTION}{key}=VALUE")
    return key, words[0] if words else pending.pop(0)


def format_fragments(fragments: Sequence[Sequence[str]]) -> str:
    """Return each fragment's module names as a value of outlast's flag, or "" if there are no fragments."""
    return json.dumps([" ".join(modules) for modules in fragments]) if fragments else ""


def torchtitan_sources(program: Program, options: Sequence[str], settings: Mapping[str, str]) -> Sources:
    """Return the sources of outlast's settings for `torchtitan.train`.

    Args:
        program: The program, whose arguments may include `--outlast.*` flags.
        options: outlast's own arguments, which precede `--`.
        settings: What torchtitan's config and flags mean for outlast.

    Raises:
        ConfigError: A setting is unknown or has the wrong type.
    """
    sources = with_survive_settings(Sources.from_args([*split_arguments(program.args).outlast, *options]))
    return sources.add(text_candidates(settings, SCRIPT_TYPES, Origin.TORCHTITAN))


def check_outlast_options(options: Sequence[str]) -> None:
    """Reject options before `--` that are meant for torchtitan, and log which program gets an ambiguous one.

    Raises:
        ConfigError: An option is torchtitan's, or a setting that only the built-in trainer would use.
    """
    sources = Sources.from_args(options)
    ambiguous = list[str]()
    for flag in sources.flags:
        if flag.name == "module" or flag.key(SCRIPT_TYPES) in (_SHARD_DEGREE, *IGNORED_SETTINGS):
            raise _misplaced(flag.typed)
        if flag.key(SCRIPT_TYPES) in _SHARED_SETTINGS:
            ambiguous.append(flag.typed)
    if sources.file and not sources.file.endswith(".toml"):
        raise _misplaced("--config")
    if ambiguous:
        logger.info(
            f"outlast: applying {', '.join(ambiguous)} to outlast's checkpoints; the flags for torchtitan's own "
            "checkpoints go after `--`"
        )


def _misplaced(flag: str) -> ConfigError:
    return ConfigError(
        f"{flag} is among outlast's options, but torchtitan has to read it: put torchtitan's arguments after `--`, as "
        f"in `outlast launch -m {TORCHTITAN_TRAIN} --groups 2 -- --module llama3 --config llama3_debugmodel`"
    )
