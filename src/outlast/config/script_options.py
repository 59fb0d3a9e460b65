"""The launcher's options that apply only to a user's script. Imports no torch."""

import dataclasses
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from outlast.errors import ConfigError
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER, DATA_PARALLEL

MAX_BATCH_MULTIPLIER = 100_000
MIN_RANDOM_SEED = 2**44
"""PyTorch starts with a random 64-bit seed. One that a script sets is smaller, even if it is a time in milliseconds."""
MAX_SEED = 2**32 - 1
"""The largest seed that NumPy accepts."""
FLOAT_ACCUMULATION = "--training.accumulation=float"
"""The setting that `--data-parallel` implies, unless it is given."""
_LIMITS = {
    "data_parallel": (1, MAX_BATCH_MULTIPLIER),
    "batch_multiplier": (1, MAX_BATCH_MULTIPLIER),
    "default_seed": (0, MAX_SEED),
    "gpus_per_rank": (1, 128),
}
_BOOLEANS = {"true": True, "false": False}
_SURVIVE_COUNTS = ("data_shards", "prompts_per_item")
_SURVIVE_CHOICES: dict[str, dict[str, Any]] = {
    "check": {**_BOOLEANS, "buffers": "buffers"},
    "sequential": _BOOLEANS,
    "accumulate_in_backward": _BOOLEANS,
    "reproducible": _BOOLEANS,
}


@dataclass(frozen=True)
class ScriptOptions:
    """The options of a launched script. None means that the option wasn't given."""

    data_parallel: int | None = field(default=None, kw_only=True)
    """Compute what DDP computes on N ranks, on whichever groups are alive: N times the script's batch, with float
    accumulation in a fixed order. N is fixed for the run. It also sets the default of --groups."""
    batch_multiplier: int | None = None
    """Multiply the microbatches of each step by N, as --data-parallel does, but leave the number of groups and the
    accumulation as they are. It is fixed for the run. Default: 1."""
    default_seed: int | None = None
    """Seed of the global random number generators when the script starts. A seed that the script sets replaces it.
    It is fixed for the run. Default: a random seed, or 0 with --lighthouse or --checkpoint.store."""
    gpus_per_rank: int | None = None
    """GPUs for each rank, for a model that spans several in one process. A single rank sees them as cuda:0, cuda:1
    and so on. Default: 1."""
    survive: str | None = None
    """Whether to call `survive` on the transformers, Lightning or torchtitan trainer of a script that doesn't call
    outlast itself: true, false (the same as --no-survive), or arguments of `survive`, as in
    check=false,sequential=true. Default: true."""

    def __post_init__(self) -> None:
        for name, (low, high) in _LIMITS.items():
            value = getattr(self, name)
            if value is not None and not (type(value) is int and low <= value <= high):
                raise ConfigError(f"{flag_of(name)} {value}: expected an integer from {low} to {high}")
        if self.data_parallel and self.batch_multiplier not in (None, self.data_parallel):
            raise ConfigError(
                f"--data-parallel {self.data_parallel} and --batch-multiplier {self.batch_multiplier} both multiply "
                "the batch: give one of them"
            )
        self.survive_arguments()

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> "ScriptOptions":
        """Build the options from a dictionary that includes the result of `to_dict`."""
        return cls(**{f.name: values.get(f.name) for f in dataclasses.fields(cls)})

    def to_dict(self) -> dict[str, Any]:
        """Return the options that were given."""
        return {name: value for name, value in dataclasses.asdict(self).items() if value is not None}

    def export(self) -> None:
        """Put the multiplier of the batch into the environment, where the program's child processes see it too."""
        os.environ[DATA_PARALLEL] = str(self.data_parallel or "")
        if self.batch_multiplier is not None:
            os.environ[BATCH_MULTIPLIER] = str(self.batch_multiplier)

    def survive_arguments(self) -> dict[str, Any] | None:
        """Return the keyword arguments for `survive`, or None if the script is to run untouched.

        Raises:
            ConfigError: The value of `--survive` is invalid.
        """
        text = "true" if self.survive is None else str(self.survive)
        if text.lower() in _BOOLEANS:
            return {} if _BOOLEANS[text.lower()] else None
        arguments: dict[str, Any] = {}
        for item in text.split(","):
            name, _, value = (part.strip() for part in item.lower().partition("="))
            if name == "untracked" and value:
                arguments.setdefault(name, []).append(item.partition("=")[2].strip())
            elif value in _SURVIVE_CHOICES.get(name, ()):
                arguments[name] = _SURVIVE_CHOICES[name][value]
            elif _is_number(value) and (name == "digest_every" or (name in _SURVIVE_COUNTS and int(value))):
                arguments[name] = int(value)
            else:
                raise ConfigError(
                    f"--survive {item!r}: expected true, false, or a comma-separated list of check=true|false|buffers, "
                    "sequential=true|false, accumulate_in_backward=true|false, reproducible=true|false, "
                    "prompts_per_item=N, data_shards=N, digest_every=N and untracked=NAME; the other arguments of "
                    "survive are settings, such as --checkpoint.interval"
                )
        return arguments


def flag_of(name: str) -> str:
    """Return the command-line flag of an option."""
    return f"--{name.replace('_', '-')}"


def take_script_options(args: Sequence[str]) -> tuple[ScriptOptions, list[str]]:
    """Return the script options on a command line, and the remaining arguments.

    Raises:
        ConfigError: An option has no value, or an invalid one.
    """
    names = [f.name for f in dataclasses.fields(ScriptOptions)]
    values, rest, pending = dict[str, Any](), list[str](), list(args)
    while pending:
        flag, equals, text = (arg := pending.pop(0)).partition("=")
        name = flag[2:].replace("-", "_") if flag.startswith("--") else ""
        if name == "no_survive" and not equals:
            values["survive"] = "false"
        elif name not in names:
            rest.append(arg)
        elif not equals and (not pending or pending[0].startswith("--")):
            raise ConfigError(f"{flag}: a value is missing; see `outlast launch SCRIPT.py --help`")
        else:
            text = text if equals else pending.pop(0)
            values[name] = int(text) if name != "survive" and _is_number(text) else text
    return ScriptOptions(**values), rest


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 20
