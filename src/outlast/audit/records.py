"""Typed, validated records for the events that the audit reads.

Each class is one event kind, with only the fields that the audit needs. Unknown kinds and fields are ignored. A missing
or invalid field in a known kind is reported as a one-line finding.

A field has the type that `core/events/kinds.py` declares for it. The audit relies on no other reader's checks, and
decides here what it tolerates: a field may be null only if its annotation allows None, and missing only if it has a
default.
"""

import dataclasses
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache
from types import NoneType
from typing import Any, dataclass_transform, get_args

from outlast.audit.labels import Labels
from outlast.audit.range_set import RangeSet
from outlast.config import MAX_LEASED
from outlast.core.events import SCRIPT_TRAINER, VERSION, from_ranges, kinds, parse_ranges
from outlast.core.events import checks as event_checks
from outlast.core.events.checks import Validator, group_number, mapping_of, optional, read_field, string
from outlast.core.events.reason_codes import ReasonCode


def microbatch_ranges(value: Any) -> frozenset[int]:
    """Parse ranges of microbatch indices within a step or a round."""
    try:
        return _few_microbatches(string(value))
    except ValueError:
        pass
    try:
        return frozenset(from_ranges(string(value), MAX_LEASED))
    except ValueError:
        raise ValueError('expected ranges of microbatch indices, like "0-3,7"') from None


@lru_cache(maxsize=512)
def _few_microbatches(text: str) -> frozenset[int]:
    """Parse a small set of microbatch indices. Most steps repeat the same sets, so their records share the objects."""
    if len(text) > 1024:
        raise ValueError("too long to cache")
    return frozenset(from_ranges(text, MAX_LEASED, max_count=1024))


def work_unit_ranges(value: Any) -> RangeSet:
    """Parse ranges of work unit indices, which count microbatches from the start of the run."""
    try:
        parts = list(parse_ranges(string(value)))
        if sum(part.stop - part.start for part in parts) > MAX_LEASED:
            raise ValueError("too many microbatches")
        return RangeSet.from_spans((part.start, part.stop) for part in parts)
    except ValueError:
        raise ValueError('expected ranges of microbatch numbers, like "120-155,168"') from None


def _parsed(read: Validator, **default: Any) -> Any:
    """Declare a record's field with a validator other than that of its declared type."""
    return field(metadata={"read": read}, **default)


def _lenient(kind: type) -> Any:
    """Declare a record's field that has the empty value of its type if the event lacks it or has another type."""
    return _parsed(lambda value: value if type(value) is kind else kind(), default_factory=kind)


# --- Event kinds -----------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Record:
    """Base class of the parsed events that the audit reads.

    `life` names the group process that wrote the event, such as `g0:c13c72ec`, or is "" for the launcher.
    """

    t: float
    life: str = ""


_DECLARATIONS: dict[type[Record], type] = {}


@dataclass_transform(frozen_default=True, kw_only_default=True)
def _event[R: Record](declaration: type) -> Callable[[type[R]], type[R]]:
    """Return a decorator that makes a class the dataclass for the events of one declaration."""

    def register(cls: type[R]) -> type[R]:
        _DECLARATIONS[cls] = declaration
        return dataclass(frozen=True, kw_only=True)(cls)

    return register


@_event(kinds.Start)
class Start(Record):
    """Event: a replica group has started or restarted, and is ready to train.

    `concurrent_units`, `groups`, `host`, `platform` and `program` are empty in the events of earlier releases.
    """

    pid: int | None = None
    step: int
    steps: int
    units: int
    unit_samples: int
    seq_len: int
    ranks: int = 1
    concurrent_units: int = 0
    parameters: int = 0
    trajectory: Mapping[str, Any]
    arithmetic: int = 1
    fast_outer_digests: bool = _lenient(bool)
    groups: int = _lenient(int)
    host: str = _lenient(str)
    platform: Mapping[str, Any] = _lenient(dict)
    program: str = _lenient(str)
    trainer: str = ""
    shares: tuple[int, int] | None = None

    @property
    def digest_version(self) -> int:
        """How the group hashed its state. Digests of different versions can't be compared."""
        if self.fast_outer_digests:
            return 3
        return 1 if self.arithmetic < 4 and self.platform.get("device") == "cuda" else 2

    @property
    def is_script(self) -> bool:
        """Whether the group ran `outlast.run`, directly or through an integration."""
        return self.trainer == SCRIPT_TRAINER

    @property
    def labels(self) -> Labels:
        """The labels of the run's loss and throughput."""
        return Labels.of(self.trainer, self.trajectory)


@_event(kinds.Unit)
class Unit(Record):
    """Event: a group computed a microbatch and accumulated its gradient."""

    step: int
    unit: int
    samples: tuple[int, int]
    tokens: int = 0
    hash: str
    seconds: float


@dataclass(frozen=True, kw_only=True)
class Committed(Record):
    """Base class of the events for a committed step or semi-synchronous round.

    `key` and `lineage` are None without fault tolerance.
    """

    step: int
    lr: float | None
    """The learning rate. None for a semi-synchronous custom loop, where each group has its own scheduler."""
    tokens: int
    key: str | None = None
    lineage: str | None = None

    @property
    def attempt(self) -> str:
        """An identifier of the attempt that produced this commit. A retried step has several attempts."""
        return self.key if self.key is not None else f"{self.life}@{self.t}"

    @property
    def holders(self) -> Mapping[str, Collection[int]]:
        """The microbatches that each group contributed, by the group's name."""
        raise NotImplementedError


@_event(kinds.Commit)
class Commit(Committed):
    """Event: a synchronous step was committed.

    `by` maps each group to the microbatches that it contributed, and is None without fault tolerance.
    """

    loss: float
    grad_norm: float | None
    samples: tuple[int, int]
    units: int
    skipped: str | None
    by: Mapping[str, frozenset[int]] | None = _parsed(mapping_of(microbatch_ranges), default=None)
    checked: int = 0
    batches: tuple[int, int, int] | None = None
    """The epoch and the range of its batches that the step has trained on, if the run reads the data itself."""

    @property
    def holders(self) -> Mapping[str, frozenset[int]]:
        """The microbatches that each group contributed to the step. Without fault tolerance, one contributed all."""
        return {self.life: frozenset(range(self.units))} if self.by is None else self.by


@_event(kinds.Round)
class Round(Committed):
    """Event: a semi-synchronous round was committed.

    A round is several local steps, followed by the synchronization of one fragment (part) of the model. `previous`
    identifies the preceding round, and is None without fault tolerance.
    """

    round: int
    fragment: int
    loss: float | None
    data: str
    work: RangeSet = _parsed(work_unit_ranges)
    by: Mapping[str, RangeSet] = _parsed(mapping_of(work_unit_ranges))
    weights: Mapping[str, int]
    outer: str
    previous: str | None = None
    excluded: Mapping[str, str] | None = None
    sent_bytes: int = 0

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


@_event(kinds.Fragment)
class Fragment(Record):
    """Event: in a semi-synchronous run, a group captured its update to one fragment (part) of the model for sending."""

    round: int
    fragment: int
    tokens: int
    finite: bool


@_event(kinds.Digest)
class Digest(Record):
    """Event: a group logged the SHA-256 of its weights and optimizer state after a step."""

    step: int
    sha256: str
    last: bool = False


@_event(kinds.Validation)
class Validation(Record):
    """Event: a group measured the loss on the validation set after a step."""

    step: int
    loss: float | None = _parsed(event_checks.number)


@_event(kinds.Checkpoint)
class Checkpoint(Record):
    """Event: a checkpoint operation, such as a save or a load."""

    action: str
    step: int
    store: bool = False


@_event(kinds.Change)
class Change(Record):
    """Event: the run resumed from the checkpoint of `step` with deliberately changed settings."""

    step: int
    changes: Mapping[str, tuple[Any, Any]]


@_event(kinds.Undo)
class Undo(Change):
    """Event: the run was rolled back to `step`, so the steps committed after it no longer count."""

    machine: str
    cause: str = ""
    changes: Mapping[str, tuple[Any, Any]] = _parsed(event_checks.setting_changes, default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Upgrade(Change):
    """Marks that the steps after `step` were computed by an outlast version with newer numerics.

    This record is derived from the `start` events.
    """


@_event(kinds.Branch)
class Branch(Change):
    """Event: `outlast branch` created the run from the first `step` steps of `parent`, without its steps `skip`."""

    parent: str
    skip: str


@_event(kinds.Wrong)
class Wrong(Record):
    """Event: the host `machine`, on which the member `wrong` ran, was found to have silent data corruption."""

    machine: str
    wrong: str = ""


@_event(kinds.Suspect)
class Suspect(Record):
    """Event: the weights contain unchecked work of the faulty host `machine` from these `steps`, or none."""

    machine: str
    steps: tuple[int, int] | None


@_event(kinds.Handover)
class Handover(Record):
    """Event: a group lacks what only the leader had. Unless that is lost, it restarts to load it from a checkpoint."""

    is_lost: bool


@_event(kinds.Exit)
class Exit(Record):
    """Event: a group's process exited cleanly."""

    code: int


@_event(kinds.Quorum)
class Quorum(Record):
    """Event: the lighthouse reported which groups take part in an attempt at a step (the quorum)."""

    step: int
    members: tuple[str, ...] = _parsed(event_checks.member_names)


@_event(kinds.Plan)
class Plan(Record):
    """Event: a step's microbatches were assigned to the participating groups."""

    step: int
    active: tuple[str, ...]
    held: frozenset[int] = _parsed(microbatch_ranges)
    drop: bool
    exchange: bool


@_event(kinds.Retry)
class Retry(Record):
    """Event: an attempt at a step failed."""

    step: int
    held: frozenset[int] = _parsed(microbatch_ranges)


@_event(kinds.Heal)
class Heal(Record):
    """Event: a group finished loading the training state from a peer."""

    step: int
    seconds: float


@_event(kinds.HealFailed)
class HealFailed(Record):
    """Event: loading the training state from a peer failed, and none of it was applied."""


@_event(kinds.LeftOut)
class LeftOut(Record):
    """Event: a group takes no part in the steps because of its links. The leader reports that too."""

    member: str


@_event(kinds.TakenBack)
class TakenBack(Record):
    """Event: a group that was left out takes part again."""

    member: str


@_event(kinds.Bucket)
class Bucket(Record):
    """Event: a group can't use the bucket for the reason `why`, or can again if that is empty."""

    why: str


@_event(kinds.Refused)
class Refused(Record):
    """Event: a starting group was not allowed to join the run."""


@_event(kinds.Nondeterminism)
class Nondeterminism(Record):
    """Event: a group has learned that the run isn't reproducible."""

    reason: str


@_event(kinds.ResumeCheck)
class ResumeCheck(Record):
    """Event: the steps after a resumed checkpoint were compared with their record, or couldn't be."""

    step: int
    result: kinds.ResumeResult
    reason: str


@_event(kinds.Shares)
class Shares(Record):
    """Event: from now on, a group adds floats in this many terms and shares per term, or in no fixed order."""

    shares: tuple[int, int] | None = None


@_event(kinds.Died)
class Died(Record):
    """Event: the launcher saw a group's process exit."""

    group: int
    pid: int | None = None
    code: int


@_event(kinds.Stop)
class Stop(Record):
    """Event: a signal or a preemption notice made the launcher stop its groups."""

    members: tuple[str, ...]
    signal: str
    reason_code: str

    @property
    def trigger(self) -> str:
        """`preemption` after a notice, `stop_command` after `outlast stop`, and otherwise the signal's name."""
        has_cause = self.reason_code in (ReasonCode.PREEMPTION, ReasonCode.STOP_COMMAND)
        return self.reason_code if has_cause else self.signal


@_event(kinds.End)
class End(Record):
    """Event: the launcher exited."""

    code: int
    reason: str = ""
    reason_code: str = _lenient(str)


@_event(kinds.Chaos)
class Chaos(Record):
    """Event: the launcher is about to inject a fault."""

    action: str
    target: str
    pid: int | None = None

    @property
    def group(self) -> int | None:
        """The number of the targeted group (`g1`, or one of its ranks, `g1.0`), or None for the lighthouse."""
        return group_number(self.target)


@_event(kinds.Lighthouse)
class Lighthouse(Record):
    """Event: the lighthouse started or died. `first` is the first group number of the launcher that started it."""

    action: str
    first: int | None = None


@_event(kinds.Join)
class Join(Record):
    """Event: groups were added to the run."""

    groups: tuple[int, ...]


@_event(kinds.Leave)
class Leave(Record):
    """Event: groups were asked to finish their step and leave the run."""

    groups: tuple[int, ...]


KINDS = {event_checks.kind_of(declared): record for record, declared in _DECLARATIONS.items() if record is not Round}
GROUP_KINDS = {k: r for k, r in KINDS.items() if "life" in event_checks.declared_fields(_DECLARATIONS[r])}
LAUNCHER_KINDS = {kind: record for kind, record in KINDS.items() if kind not in GROUP_KINDS}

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
    group = read_field(event, "group", event_checks.count)
    life = read_field(event, "life", string)
    is_round = kind == "commit" and "round" in event
    return _build_record(Round if is_round else GROUP_KINDS[kind], event, sys.intern(f"g{group}:{life}")), group


def new_record[R: Record](kind: type[R], values: Iterable[tuple[str, Any]]) -> R:
    """Create a record from the names and values of all its fields, twice as fast as a frozen dataclass's `__init__`."""
    record = object.__new__(kind)
    record.__dict__.update(values)
    return record


@cache
def event_fields(kind: type[Record]) -> dict[str, tuple[Validator, Any]]:
    """Return the validator and the default (or `MISSING`) of each field that a record takes from its event."""
    fields: dict[str, tuple[Validator, Any]] = {}
    declared = event_checks.declared_fields(_DECLARATIONS[kind])
    for f in dataclasses.fields(kind):
        if f.name == "life":
            continue
        read = f.metadata.get("read") or event_checks.validator_of(event_checks.without_none(declared[f.name].type))
        default = f.default if f.default_factory is dataclasses.MISSING else f.default_factory()
        fields[f.name] = optional(read) if NoneType in get_args(f.type) else read, default
    return fields


def _build_record[R: Record](kind: type[R], event: Mapping[str, Any], life: str) -> R:
    values = [
        (name, read_field(event, name, read) if name in event or default is dataclasses.MISSING else default)
        for name, (read, default) in event_fields(kind).items()
    ]
    return new_record(kind, [("life", life), *values])
