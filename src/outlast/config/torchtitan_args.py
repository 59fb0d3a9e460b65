"""Separates outlast's settings from torchtitan's on the command line of `torchtitan.train`. Imports no torch."""

import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from outlast.errors import ConfigError
from outlast.utils.user_program import Program

TORCHTITAN_TRAIN = "torchtitan.train"
DROP_IN_TRAIN = "outlast.titan.train"
TORCHFT_EXPERIMENT = "torchtitan.experiments.torchft"
TORCHFT_TRAINER = f"{TORCHFT_EXPERIMENT}.trainer"
FRAGMENTS = "module_fqns_per_model_fragment"
_SECTION, _PREFIX = "--fault_tolerance.", "--outlast."
_SWITCHES = ("enable", "should_quantize", "use_async_quorum", "error_feedback")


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
    torchtitan, values, outlast, pending = list[str](), dict[str, str](), list[str](), list(args)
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
