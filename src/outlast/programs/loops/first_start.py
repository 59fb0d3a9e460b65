"""Checks that a restarted script has reached its loop as the run's first start did.

A checkpoint holds only what training has changed since then. The launcher hides the run's files from a restart, so a
script doesn't find a checkpoint of its own. But it may load one from elsewhere, or lack the one that it began from. It
then has other weights, and other numbers such as `start_epoch` and `best_loss`.
"""

import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from types import NoneType
from typing import Any

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.config.sources.script_options import MIN_RANDOM_SEED
from outlast.core.checkpoint.state_dict import fast_digest
from outlast.errors import UserError
from outlast.programs.state.fingerprint.hyperparameters import short_hash
from outlast.programs.state.tracking.objects import Kind, assign
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import Entry
from outlast.utils.messages.credentials import redact_arguments
from outlast.utils.script_seeds import ScriptSeeds

INITIAL_STATE = "initial_state"
"""The entry of `allow_change` that permits other initial weights together with other arguments or numbers."""
SEED = "seed"
"""The entry of `allow_change` that permits another seed."""
_MAX_NUMBERS = 2000
_NUMBERS = (int, float, bool)
_MIN_UNIX_TIME_S = 10**9

Member = tuple[Entry, Any, Any]
"""A variable or an attribute: its owner, its key and its value."""


@dataclass(frozen=True)
class ScriptStart:
    """How a script has reached its loop. Checkpoints store these fields for its first start.

    Attributes:
        weights: A hash of its weights.
        arguments: A hash of its command line.
        numbers: Its numeric variables, and the numeric attributes of the objects that variables hold, by name.
            Those that are None follow. Strings are omitted, because they may be secrets or belong to a host.
        seed: The first seed that it has set, unless that is a random one.
        hides_files: Whether restarts don't see the run's files. See `migrations/own_resume.py` for the other runs.
        pid: Its process id.
    """

    weights: str
    arguments: str
    numbers: dict[str, Any]
    seed: int | None = None
    hides_files: bool = False
    pid: int = 0


def describe_start(program: TrackedProgram) -> ScriptStart:
    """Describe this process's start, from the tracker's initial snapshot. All ranks call this together."""
    command = launch_context.plan.program
    members = [*_members(program, _NUMBERS), *_members(program, (NoneType,))]
    return ScriptStart(
        weights=fast_digest(program.objects.parameters(), program.objects.ranks),
        arguments=short_hash(redact_arguments(command.args if command else ())),
        numbers={entry.name_of(key): value for entry, key, value in members[:_MAX_NUMBERS]},
        seed=None if _has_random_seed() else ScriptSeeds.first,
        hides_files=True,
        pid=os.getpid(),
    )


def check_start(program: TrackedProgram, first: ScriptStart, present: ScriptStart, allowed: Collection[str]) -> None:
    """Reject a start that another run is probably meant for, or whose checkpoint doesn't fit. All ranks call this.

    Raises:
        UserError: The script has set another seed, or has other weights and also other arguments or numbers.
    """
    # A user who has named the run means it, even if the script takes its seed from the clock.
    if first.seed != present.seed and launch_context.plan.has_found_run and SEED not in allowed:
        now, then = ("no seed" if each.seed is None else f"seed {each.seed}" for each in (present, first))
        raise UserError(
            f"the script sets {now}, but this command's unfinished run began with {then}: to start a new run, pass "
            f"--run-dir with a new directory; to continue that one, pass {remedies.allow_change([SEED])}"
        )
    if first.weights == present.weights or INITIAL_STATE in allowed:
        return
    if first.arguments != present.arguments:
        raise UserError(
            "the script has other arguments and other initial weights than when this run began: to train those, use "
            f"another directory or store; to continue the run, pass {remedies.allow_change([INITIAL_STATE])}"
        )
    changed = _changed_members(program, first) if first.hides_files else []
    if first.seed != present.seed or _has_random_seed():
        changed = [(entry, key, value) for entry, key, value in changed if not _may_follow_from_seed(value)]
    if names := program.objects.ranks.error(summarize(entry.name_of(key) for entry, key, _ in changed)):
        raise UserError(
            f"the script reaches its loop with other weights and another value of {names} than when this run began, "
            "as if it had loaded another checkpoint: give it the checkpoint that it had then, or none if it had none; "
            f"to continue the run with the values that it had then, pass {remedies.allow_change([INITIAL_STATE])}"
        )


def restore_numbers(program: TrackedProgram, first: ScriptStart) -> str:
    """Give a script that may continue with other initial weights the numbers of its first start. Return a notice."""
    names = list[str]()
    for entry, key, _ in _changed_members(program, first):
        names.append(name := entry.name_of(key))
        assign(entry.value, key, first.numbers[name])
        entry.contents[key] = first.numbers[name]
    program.frames.write()
    also = f", and also the values of {summarize(names)}" if names else ""
    return f"notice: the script has other weights than at its first start; the run's checkpoint replaces them{also}"


def names_with_other_start(program: TrackedProgram, first: ScriptStart) -> list[str]:
    """Return the names of the numbers that differ from those of the first start, apart from a clock's readings."""
    return [
        entry.name_of(key)
        for entry, key, value in _changed_members(program, first)
        if not (type(value) is float and program.clocks.clock_before_loop(value))
    ]


def _has_random_seed() -> bool:
    return abs(ScriptSeeds.first or 0) >= MIN_RANDOM_SEED


def _may_follow_from_seed(value: Any) -> bool:
    """Return whether a value may be a seed from the clock, that time, or a score of the initial weights."""
    return type(value) is float or (type(value) is int and (value == ScriptSeeds.first or value >= _MIN_UNIX_TIME_S))


def _changed_members(program: TrackedProgram, first: ScriptStart) -> list[Member]:
    """Return the numbers that differ from those of the first start, and what was None then, such as a path."""
    changed = list[Member]()
    for entry, key, value in _members(program, (*_NUMBERS, str, NoneType)):
        first_value = first.numbers.get(entry.name_of(key), value)
        is_own_pid = first_value == first.pid and value == os.getpid()
        if repr(first_value) != repr(value) and not is_own_pid:
            changed.append((entry, key, value))
    return changed


def _members(program: TrackedProgram, types: tuple[type, ...]) -> Iterator[Member]:
    for entry in program.initial.entries.values():
        if entry.kind in (Kind.VARIABLES, Kind.OBJECT) and len(entry.owners) <= 2:
            for key, value in entry.contents.items():
                if type(value) not in types or not program.is_tracked(name := entry.name_of(key)):
                    continue
                if not program.clocks.describe(name, value):
                    yield entry, key, value
