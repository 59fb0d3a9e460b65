"""The settings that the arguments of `outlast.run` and `survive` stand for. Imports no torch."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from outlast.config.sources.precedence import Candidate, Origin

SETTING_ARGUMENTS: Mapping[str, Callable[[Any], dict[str, Any]]] = {
    "run_dir": lambda path: {"job.run_dir": str(path)},
    "steps": lambda steps: {"training.steps": steps},
    "exact": lambda is_exact: {"training.accumulation": "exact" if is_exact else "float"},
    "deterministic": lambda is_on: {"training.deterministic": is_on, "training.require_deterministic": is_on},
    "checkpoint_every": lambda steps: {"checkpoint.interval": steps},
    "checkpoint_every_s": lambda seconds: {"checkpoint.interval_s": seconds},
    "store": lambda address: {"checkpoint.store": str(address)} if address else {},
    "allow_change": lambda names: {"checkpoint.allow_change": tuple(names)} if names else {},
    "load_step": lambda step: {"checkpoint.load_step": step},
    "recheck": lambda fraction: {"fault_tolerance.recheck": fraction},
}
"""Maps an argument to a function that returns the settings for its value."""


def argument_candidates(arguments: Mapping[str, Any], origin: Origin = Origin.SCRIPT) -> Iterator[Candidate]:
    """Yield the candidates of those arguments that are settings.

    Args:
        arguments: The arguments by name. None means that one wasn't given. An integration passes a `Candidate` for a
            value that it has taken from its trainer.
        origin: `SCRIPT`, or `FLAG` for the arguments in `--survive`.
    """
    for name, value in arguments.items():
        if isinstance(value, Candidate):
            yield value
        elif name in SETTING_ARGUMENTS and value is not None:
            spelling = f"--survive {name}={value}" if origin is Origin.FLAG else f"{name}={value!r}"
            for key, setting in SETTING_ARGUMENTS[name](value).items():
                yield Candidate(key, setting, origin, spelling, extends=name == "allow_change")
