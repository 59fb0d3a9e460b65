"""Neutralizes the resume that a script may make by itself, before its loop.

Such a script loads its newest checkpoint, and sets numbers such as `start_epoch` and `best_loss` from it. That
checkpoint may be older or newer than outlast's, which holds only what training has changed since the script's first
start. So if a start has other weights than the first one, its numbers are reset to those of the first. So is
whatever was None then, such as the checkpoint's path, which may make the loop skip batches.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from types import NoneType
from typing import Any

from outlast.config.context import remedies
from outlast.config.sources.script_options import MIN_RANDOM_SEED
from outlast.errors import UserError
from outlast.programs.state.tracking.objects import Kind, assign
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import Entry
from outlast.utils.script_seeds import ScriptSeeds

INITIAL_STATE = "initial_state"
"""The entry of `allow_change` that permits other initial weights together with other arguments."""
SEED = "seed"
"""The entry of `allow_change` that permits another seed."""
_MAX_NUMBERS = 2000
_NUMBERS = (int, float, bool)


@dataclass(frozen=True)
class ScriptStart:
    """How a script has reached its loop. Checkpoints store these fields for its first start.

    Attributes:
        weights: A hash of its weights.
        arguments: A hash of its command line.
        numbers: Its numeric variables, and the numeric attributes of the objects that variables hold, by name.
            Those that are None follow. Strings are omitted, because they may be secrets or belong to a host.
        seed: The first seed that it has set, unless that is a random one.
    """

    weights: str
    arguments: str
    numbers: dict[str, Any]
    seed: int | None = None


def read_numbers(program: TrackedProgram) -> dict[str, Any]:
    """Return `ScriptStart.numbers`, from the tracker's initial snapshot."""
    found = [*_members(program, _NUMBERS), *_members(program, (NoneType,))]
    return {entry.name_of(key): value for entry, key, value in found[:_MAX_NUMBERS]}


def chosen_seed() -> int | None:
    """Return `ScriptStart.seed`. A later seed may depend on the epoch at which the script resumes by itself."""
    seed = ScriptSeeds.first
    return seed if seed is not None and abs(seed) < MIN_RANDOM_SEED else None


def check_seed(first: ScriptStart, present: ScriptStart) -> None:
    """Raise a `UserError` if the script has set another seed than at its first start."""
    if first.seed != present.seed:
        now, then = ("no seed" if each.seed is None else f"seed {each.seed}" for each in (present, first))
        raise UserError(
            f"the script sets {now}, but this command's unfinished run began with {then}: to start a new run, pass "
            f"--run-dir with a new directory; to continue that one, pass {remedies.allow_change([SEED])}"
        )


def undo_own_resume(program: TrackedProgram, first: ScriptStart, present: ScriptStart, may_differ: bool) -> str:
    """Give a script that has other weights than at its first start the numbers of that start. Return a notice.

    Raises:
        UserError: Its arguments differ too, so that another run is probably meant, and `may_differ` is false.
    """
    if first.arguments != present.arguments and not may_differ:
        raise UserError(
            "the script has other arguments and other initial weights than when this run began: to train those, use "
            f"another directory or store; to continue the run, pass {remedies.allow_change([INITIAL_STATE])}"
        )
    names = list[str]()
    for entry, key, value in [*_members(program, (*_NUMBERS, str, NoneType))]:
        name = entry.name_of(key)
        if name in first.numbers and repr(first.numbers[name]) != repr(value):
            assign(entry.value, key, first.numbers[name])
            entry.contents[key] = first.numbers[name]
            names.append(name)
    program.frames.write()
    also = f", and also the values of {summarize(names)}" if names else ""
    return (
        "notice: the script has other weights than at its first start, as if it had loaded a checkpoint of its own; "
        f"the run's checkpoint replaces them{also}"
    )


def _members(program: TrackedProgram, types: tuple[type, ...]) -> Iterator[tuple[Entry, Any, Any]]:
    for entry in program.initial.entries.values():
        if entry.kind in (Kind.VARIABLES, Kind.OBJECT) and len(entry.owners) <= 2:
            for key, value in entry.contents.items():
                if type(value) not in types or not program.is_tracked(name := entry.name_of(key)):
                    continue
                if not program.clocks.describe(name, value):
                    yield entry, key, value
