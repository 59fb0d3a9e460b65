"""Typed, validated records for the events that the audit reads.

Each class is one event kind, with only the fields that the audit needs. Unknown kinds and fields are ignored. A missing
or invalid field in a known kind is reported as a one-line finding.
"""

import dataclasses
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, TypeVar

from outlast.audit import field_validators
from outlast.audit.range_set import RangeSet
from outlast.events import VERSION


def _validated(read: Callable[[Any], Any], **default: Any) -> Any:
    """Declare a dataclass field with its validator. A field without a default is required in the event."""
    return field(metadata={"read": read}, **default)


# --- Event kinds -----------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Record:
    """Base class of the parsed events that the audit reads.

    `life` names the group process that wrote the event, such as `g0:c13c72ec`, or is "" for the launcher.
    """

    t: float = _validated(field_validators.seconds)
    life: str = ""


@dataclass(frozen=True, kw_only=True)
class Start(Record):
    """Event: a replica group has started or restarted, and is ready to train."""

    pid: int | None = _validated(field_validators.optional(field_validators.integer), default=None)
    step: int = _validated(field_validators.count)
    steps: int = _validated(field_validators.count)
    units: int = _validated(field_validators.num_units)
    unit_samples: int = _validated(field_validators.count)
    seq_len: int = _validated(field_validators.count)
    ranks: int = _validated(field_validators.count, default=1)
    parameters: int = _validated(field_validators.count, default=0)
    trajectory: Mapping[str, Any] = _validated(field_validators.json_object)
    arithmetic: int = _validated(field_validators.count, default=1)
    trainer: str = _validated(field_validators.string, default="")


@dataclass(frozen=True, kw_only=True)
class Unit(Record):
    """Event: a group computed a microbatch and accumulated its gradient."""

    step: int = _validated(field_validators.count)
    unit: int = _validated(field_validators.count)
    samples: tuple[int, int] = _validated(field_validators.span)
    tokens: int = _validated(field_validators.count, default=0)
    hash: str = _validated(field_validators.string)
    seconds: float = _validated(field_validators.seconds)


@dataclass(frozen=True, kw_only=True)
class Committed(Record):
    """Base class of the events for a committed step or semi-synchronous round.

    `key` and `lineage` are None without fault tolerance.
    """

    step: int = _validated(field_validators.count)
    lr: float | None = _validated(field_validators.optional(field_validators.number))
    """The learning rate. None for a semi-synchronous custom loop, where each group has its own scheduler."""
    tokens: int = _validated(field_validators.count)
    key: str | None = _validated(field_validators.optional(field_validators.string), default=None)
    lineage: str | None = _validated(field_validators.optional(field_validators.string), default=None)

    @property
    def attempt(self) -> str:
        """An identifier of the attempt that produced this commit. A retried step has several attempts."""
        return self.key if self.key is not None else f"{self.life}@{self.t}"


@dataclass(frozen=True, kw_only=True)
class Commit(Committed):
    """Event: a synchronous step was committed.

    `by` maps each group to the microbatches that it contributed, and is None without fault tolerance.
    """

    loss: float = _validated(field_validators.number)
    grad_norm: float | None = _validated(field_validators.optional(field_validators.number))
    samples: tuple[int, int] = _validated(field_validators.span)
    units: int = _validated(field_validators.num_units)
    skipped: str | None = _validated(field_validators.optional(field_validators.string))
    by: Mapping[str, frozenset[int]] | None = _validated(
        field_validators.optional(field_validators.mapping_of(field_validators.microbatch_ranges)), default=None
    )
    checked: int = _validated(field_validators.count, default=0)

    @property
    def holders(self) -> Mapping[str, frozenset[int]]:
        """The microbatches that each group contributed to the step. Without fault tolerance, one contributed all."""
        return {self.life: frozenset(range(self.units))} if self.by is None else self.by


@dataclass(frozen=True, kw_only=True)
class Round(Committed):
    """Event: a semi-synchronous round was committed.

    A round is several local steps, followed by the synchronization of one fragment (part) of the model. `previous`
    identifies the preceding round, and is None without fault tolerance.
    """

    round: int = _validated(field_validators.count)
    fragment: int = _validated(field_validators.count)
    loss: float | None = _validated(field_validators.optional(field_validators.number))
    data: str = _validated(field_validators.string)
    work: RangeSet = _validated(field_validators.work_unit_ranges)  # noqa: RUF009 (a field, not a default)
    by: Mapping[str, RangeSet] = _validated(field_validators.mapping_of(field_validators.work_unit_ranges))
    weights: Mapping[str, int] = _validated(field_validators.mapping_of(field_validators.count))
    outer: str = _validated(field_validators.string)
    previous: str | None = _validated(field_validators.optional(field_validators.string), default=None)
    excluded: Mapping[str, str] | None = _validated(
        field_validators.optional(field_validators.json_object), default=None
    )
    sent_bytes: int = _validated(field_validators.count, default=0)

    @property
    def node_id(self) -> str:
        """The round's unique identifier, equal in all groups that committed the round."""
        return self.lineage or self.attempt

    @property
    def holders(self) -> Mapping[str, RangeSet]:
        """The microbatches that each group trained on in this round, by the group's name.

        Without fault tolerance the event omits the name, so that of the event's writer is used.
        """
        return {name or self.life: units for name, units in self.by.items()}

    def excludes(self, name: str) -> bool:
        """Return whether a group's update was excluded from this round's average."""
        return not {name, ""}.isdisjoint(self.excluded or ())

    def weight_of(self, name: str) -> int:
        """Return a group's weight in this round's average of updates, as a number of targets (such as tokens)."""
        return self.weights.get(name, self.weights.get("", 0))


@dataclass(frozen=True, kw_only=True)
class Fragment(Record):
    """Event: in a semi-synchronous run, a group captured its update to one fragment (part) of the model for sending."""

    round: int = _validated(field_validators.count)
    fragment: int = _validated(field_validators.count)
    tokens: int = _validated(field_validators.count)
    finite: bool = _validated(field_validators.boolean)


@dataclass(frozen=True, kw_only=True)
class Digest(Record):
    """Event: a group logged the SHA-256 of its weights and optimizer state after a step."""

    step: int = _validated(field_validators.count)
    sha256: str = _validated(field_validators.string)
    last: bool = _validated(field_validators.boolean, default=False)


@dataclass(frozen=True, kw_only=True)
class Validation(Record):
    """Event: a group measured the loss on the validation set after a step."""

    step: int = _validated(field_validators.count)
    loss: float | None = _validated(field_validators.optional(field_validators.number))


@dataclass(frozen=True, kw_only=True)
class Checkpoint(Record):
    """Event: a checkpoint operation, such as a save or a load."""

    action: str = _validated(field_validators.string)
    step: int = _validated(field_validators.count)


@dataclass(frozen=True, kw_only=True)
class Change(Record):
    """Event: the run resumed from the checkpoint of `step` with deliberately changed settings."""

    step: int = _validated(field_validators.count)
    changes: Mapping[str, tuple[Any, Any]] = _validated(field_validators.setting_changes)

    @property
    def dedup_key(self) -> str:
        """A key that is equal when several groups report the same change."""
        return str(self.changes)


@dataclass(frozen=True, kw_only=True)
class Undo(Change):
    """Event: the run was rolled back to `step`, so the steps committed after it no longer count."""

    machine: str = _validated(field_validators.string)
    cause: str = _validated(field_validators.string, default="")
    changes: Mapping[str, tuple[Any, Any]] = _validated(field_validators.setting_changes, default_factory=dict)

    @property
    def dedup_key(self) -> str:
        """A key that is equal when several groups report the same rollback."""
        return self.machine


@dataclass(frozen=True, kw_only=True)
class Upgrade(Change):
    """Marks that the steps after `step` were computed by an outlast version with newer numerics.

    This record is derived from the `start` events.
    """


@dataclass(frozen=True, kw_only=True)
class Branch(Change):
    """Event: `outlast branch` created the run from the first `step` steps of `parent`, without its steps `skip`."""

    parent: str = _validated(field_validators.string)
    skip: str = _validated(field_validators.string)


@dataclass(frozen=True, kw_only=True)
class Wrong(Record):
    """Event: the host `machine`, on which the member `wrong` ran, was found to have silent data corruption."""

    machine: str = _validated(field_validators.string)
    wrong: str = _validated(field_validators.string, default="")


@dataclass(frozen=True, kw_only=True)
class Suspect(Record):
    """Event: the weights contain unchecked work of the faulty host `machine` from these `steps`, or none."""

    machine: str = _validated(field_validators.string)
    steps: tuple[int, int] | None = _validated(field_validators.optional(field_validators.step_range))


@dataclass(frozen=True, kw_only=True)
class Exit(Record):
    """Event: a group's process exited cleanly."""

    code: int = _validated(field_validators.integer)


@dataclass(frozen=True, kw_only=True)
class Quorum(Record):
    """Event: the lighthouse reported which groups take part in an attempt at a step (the quorum)."""

    step: int = _validated(field_validators.count)
    members: tuple[str, ...] = _validated(field_validators.member_names)


@dataclass(frozen=True, kw_only=True)
class Plan(Record):
    """Event: a step's microbatches were assigned to the participating groups."""

    step: int = _validated(field_validators.count)
    active: tuple[str, ...] = _validated(field_validators.member_names)
    held: frozenset[int] = _validated(field_validators.microbatch_ranges)
    drop: bool = _validated(field_validators.boolean)
    exchange: bool = _validated(field_validators.boolean)


@dataclass(frozen=True, kw_only=True)
class Retry(Record):
    """Event: an attempt at a step failed."""

    step: int = _validated(field_validators.count)
    held: frozenset[int] = _validated(field_validators.microbatch_ranges)


@dataclass(frozen=True, kw_only=True)
class Heal(Record):
    """Event: a group finished loading the training state from a peer."""

    step: int = _validated(field_validators.count)
    seconds: float = _validated(field_validators.seconds)


@dataclass(frozen=True, kw_only=True)
class HealFailed(Record):
    """Event: loading the training state from a peer failed, and none of it was applied."""


@dataclass(frozen=True, kw_only=True)
class Bucket(Record):
    """Event: a group can't use the bucket for the reason `why`, or can again if that is empty."""

    why: str = _validated(field_validators.string)


@dataclass(frozen=True, kw_only=True)
class Refused(Record):
    """Event: a starting group was not allowed to join the run."""


@dataclass(frozen=True, kw_only=True)
class Died(Record):
    """Event: the launcher saw a group's process exit."""

    group: int = _validated(field_validators.count)
    pid: int | None = _validated(field_validators.optional(field_validators.integer), default=None)
    code: int = _validated(field_validators.integer)


@dataclass(frozen=True, kw_only=True)
class Chaos(Record):
    """Event: the launcher is about to inject a fault."""

    action: str = _validated(field_validators.string)
    target: str = _validated(field_validators.string)
    pid: int | None = _validated(field_validators.optional(field_validators.integer), default=None)

    @property
    def group(self) -> int | None:
        """The number of the targeted group (`g1`, or one of its ranks, `g1.0`), or None for the lighthouse."""
        number = self.target[1:].partition(".")[0]
        return int(number) if self.target[:1] == "g" and number.isdecimal() and len(number) < 19 else None


@dataclass(frozen=True, kw_only=True)
class Lighthouse(Record):
    """Event: the lighthouse started or died."""

    action: str = _validated(field_validators.string)


@dataclass(frozen=True, kw_only=True)
class Join(Record):
    """Event: groups were added to the run."""

    groups: tuple[int, ...] = _validated(field_validators.numbers)


@dataclass(frozen=True, kw_only=True)
class Leave(Record):
    """Event: groups were asked to finish their step and leave the run."""

    groups: tuple[int, ...] = _validated(field_validators.numbers)


GROUP_KINDS: dict[str, type[Record]] = {
    "start": Start,
    "unit": Unit,
    "commit": Commit,
    "fragment": Fragment,
    "digest": Digest,
    "validation": Validation,
    "checkpoint": Checkpoint,
    "change": Change,
    "undo": Undo,
    "wrong": Wrong,
    "suspect": Suspect,
    "exit": Exit,
    "quorum": Quorum,
    "plan": Plan,
    "retry": Retry,
    "heal": Heal,
    "heal_failed": HealFailed,
    "bucket": Bucket,
    "refused": Refused,
}
LAUNCHER_KINDS: dict[str, type[Record]] = {
    "died": Died,
    "chaos": Chaos,
    "lighthouse": Lighthouse,
    "join": Join,
    "leave": Leave,
    "branch": Branch,
}
KINDS = GROUP_KINDS | LAUNCHER_KINDS

R = TypeVar("R", bound=Record)

# --- Reading ---------------------------------------------------------------------------------------


def read_record(event: Mapping[str, Any]) -> tuple[Record, int] | None:
    """Validate one logged event and convert it to a typed record.

    Returns:
        The record and its group number (-1 for the launcher), or None if the audit doesn't use the event.

    Raises:
        ValueError: The event is malformed. The message completes a sentence that starts with "the event".
    """
    kind = event.get("kind")
    if event.get("rank", 0) != 0 or not isinstance(kind, str) or kind not in KINDS:
        return None  # rank 0 represents its group
    if event.get("v") != VERSION:
        raise ValueError(f"has format version {event.get('v')!r}; this version of outlast reads {VERSION}")
    if kind in LAUNCHER_KINDS:
        return _build_record(LAUNCHER_KINDS[kind], event, ""), -1
    group, life = (
        _read_field(event, "group", field_validators.count),
        _read_field(event, "life", field_validators.string),
    )
    is_round = kind == "commit" and "round" in event
    return _build_record(Round if is_round else GROUP_KINDS[kind], event, sys.intern(f"g{group}:{life}")), group


def new_record(kind: type[R], values: Iterable[tuple[str, Any]]) -> R:
    """Create a record from the names and values of all its fields, twice as fast as a frozen dataclass's `__init__`."""
    record = object.__new__(kind)
    record.__dict__.update(values)
    return record


@cache
def _event_fields(kind: type[Record]) -> tuple[tuple[str, Callable[[Any], Any], Any], ...]:
    """Return the name, validator and default (or `MISSING`) of each field that is read from the event."""
    return tuple(
        (f.name, f.metadata["read"], f.default if f.default_factory is dataclasses.MISSING else f.default_factory())
        for f in dataclasses.fields(kind)
        if f.name != "life"
    )


def _build_record(kind: type[R], event: Mapping[str, Any], life: str) -> R:
    values = [
        (name, _read_field(event, name, read) if name in event or default is dataclasses.MISSING else default)
        for name, read, default in _event_fields(kind)
    ]
    return new_record(kind, [("life", life), *values])


def _read_field(event: Mapping[str, Any], name: str, read: Callable[[Any], Any]) -> Any:
    if name not in event:
        raise ValueError(f"has no field {name!r}")
    try:
        return read(event[name])
    except ValueError as e:
        raise ValueError(f"has {name} = {str(event[name])[:60]!r}; {e}") from None
