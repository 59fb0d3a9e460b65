"""The declaration of each kind of event, which its writers and its readers share. Imports no torch.

An event is a plain dictionary, whose keys are stored in the order in which its writer passes them. To add a kind,
declare it here, add it to `Event` and to `core/events/typed_emit.py`, and describe it in `docs/reference/events.md`.

A declaration has three uses:

- The type checker requires a writer to pass every field that isn't `NotRequired`. The log itself adds the header.
- The *live readers*, which are the launcher, the alerts and the dashboard, skip an event as damaged if a field that
  is marked `Needed` or `Checked` is invalid (`core/events/checks.py`).
- The audit validates the fields that it reads by these types. It ignores the marks, and decides for itself which
  fields may be missing or null (`audit/records.py`).
"""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum
from typing import Annotated, Any, Literal, NotRequired, TypedDict, TypeVar

from outlast.core.events.phase_clock import Phase
from outlast.core.events.reason_codes import ReasonCode


class Mark(Enum):
    """How the live readers check a field. They don't check one without a mark."""

    NEEDED = "The field must be present and valid, so the events of every release must have it."
    CHECKED = "The field must be valid if it is present."


T = TypeVar("T")
Needed = Annotated[T, Mark.NEEDED]
Checked = Annotated[T, Mark.CHECKED]

# --- Field types. `core/events/checks.py` has a validator for each. -------------------------------------

Count = Annotated[int, "not negative"]
MicrobatchCount = Annotated[int, "at most as many as a step or a round can have"]
Finite = Annotated[float, "neither NaN nor infinite"]
Seconds = Annotated[float, "a Unix time or a duration"]
Ranges = Annotated[str, 'a set of microbatches, such as "0-3,7"']
Pair = Annotated[Sequence[int], "two counts, such as the first and the end of a half-open range"]
EpochSpan = Annotated[Sequence[int], "an epoch, and the first and the end of a half-open range of its batches"]
FirstAndLastStep = Annotated[Sequence[int], "two steps, both included"]
GroupNumbers = Annotated[Sequence[int], "numbers of groups"]
MemberNames = Annotated[Collection[str], 'names such as "g0:3fa2"']
Assignment = Annotated[Mapping[str, Ranges], "the microbatches of each member"]
SettingChanges = Annotated[Mapping[str, Sequence[Any]], "the old and the new value of each setting"]
JsonObject = Mapping[str, Any]

# --- Headers ---------------------------------------------------------------------------------------


class Header(TypedDict, total=False):
    """The fields that the log adds to every event, together with its `kind`."""

    v: int
    """The version of the format."""
    t: Seconds


class GroupHeader(Header, total=False):
    """The fields that a group's log adds."""

    group: Checked[Count]
    life: Checked[str]
    """The group's incarnation."""
    rank: Count


class MemberHeader(GroupHeader, total=False):
    """The same fields, for a kind that the live readers can't use without knowing which member has written it."""

    group: Needed[Count]
    life: Needed[str]


# --- Training --------------------------------------------------------------------------------------


class ShareFields(TypedDict, total=False):
    """The order in which a group adds floats, if that is fixed."""

    shares: Checked[Pair | None]
    """The numbers of terms and of shares per term."""
    max_groups: Checked[Count]
    """How many groups can get work in a step."""


class Start(MemberHeader, ShareFields):
    """A group is ready to train."""

    kind: NotRequired[Literal["start"]]
    steps: Needed[Count]
    """The length of the run. See `outlast.core.events.known_steps`."""
    step: Needed[Count]
    units: Checked[MicrobatchCount]
    unit_samples: Count
    ranks: Count
    concurrent_units: Count
    """How many microbatches the ranks compute at once."""
    seq_len: Count
    pid: Checked[int]
    parameters: Count
    trainer: Checked[str]
    arithmetic: Count
    """The version of the loss computation."""
    fast_outer_digests: bool
    """Whether a semi-synchronous script's digests use XXH3."""
    trajectory: Checked[JsonObject]
    """The run's fingerprint."""
    groups: Count
    host: Checked[str]
    platform: JsonObject
    program: str | None
    """A file in `RUN/programs/`."""


class Unit(GroupHeader):
    """A microbatch was accumulated."""

    kind: NotRequired[Literal["unit"]]
    life: NotRequired[Needed[str]]
    step: Count
    unit: Count
    samples: Pair
    tokens: Count
    hash: str
    """A hash of its token ids."""
    seconds: Seconds


class PeerFields(TypedDict, total=False):
    """What a commit says about the groups, in a run with fault tolerance."""

    key: str
    """Identifies the attempt."""
    by: Checked[Assignment | None]
    lineage: str
    gradient: str
    """A hash of a synchronous step's mean gradient."""
    checked: Count
    """How many microbatches of a synchronous step were rechecked."""


class Committed(MemberHeader, PeerFields):
    """The fields that the `commit` events of steps and of rounds have in common."""

    kind: NotRequired[Literal["commit"]]
    step: Needed[Count]
    loss: Needed[float | None]
    """The mean over all targets, or None if a round only sends."""
    lr: Checked[float | None]
    grad_norm: NotRequired[Checked[float | None]]
    """None if the update is skipped. A round lacks it."""
    tokens: Needed[Count]
    data: str
    """The sum of the microbatches' hashes."""


class LoopFields(TypedDict, total=False):
    """What a commit says about the progress of a script with its own loops. Nothing may depend on these estimates."""

    expected_steps: Checked[Count]
    """The steps that the run will have if the loops run to their end, or 0. Each of the script's commits has it."""
    left_s: Checked[Seconds]
    epoch: Checked[Count]
    """The pass of the outermost of several loops, counted from 1."""
    epochs: Checked[Count]
    """The length of that loop, or 0 if it is unknown."""


class Commit(Committed, LoopFields):
    """The update of a synchronous step is about to be applied."""

    samples: Pair
    units: MicrobatchCount
    loss_hashes: str
    """Four hexadecimal digits for each microbatch."""
    skipped: str | None
    """Why the update is skipped."""
    seconds: Checked[Seconds]
    """The time since the previous commit."""
    batches: NotRequired[EpochSpan]
    """The step's batches, if the script has passed `data=`."""


class Digest(GroupHeader):
    """The state after a step was hashed."""

    kind: NotRequired[Literal["digest"]]
    life: NotRequired[Needed[str]]
    step: Needed[Count]
    sha256: Needed[str]
    """The digest, whichever hash function has computed it."""
    last: NotRequired[bool]
    """Whether the run has ended early at this step."""


class Validation(GroupHeader):
    """The validation loss is known."""

    kind: NotRequired[Literal["validation"]]
    step: Needed[Count]
    loss: Needed[Finite | None]
    samples: Count


class Evaluation(GroupHeader):
    """A framework or the built-in trainer has evaluated the model."""

    kind: NotRequired[Literal["evaluation"]]
    step: Needed[Count]
    values: Needed[Mapping[str, Finite | None]]
    monitor: NotRequired[Checked[str]]
    """The value by which a framework chooses its best model, or ""."""
    greater_is_better: NotRequired[Checked[bool]]
    seconds: NotRequired[Seconds]


class Times(MemberHeader):
    """A group reports where its time has gone."""

    kind: NotRequired[Literal["times"]]
    step: Count
    phases: Needed[Mapping[Phase, Seconds]]
    """The process's total so far in each phase that has occurred."""


class Prompts(GroupHeader):
    """Text was generated."""

    kind: NotRequired[Literal["prompts"]]
    step: Needed[Count]
    texts: Needed[Mapping[str, str]]
    """The continuation of each prompt."""


class Change(GroupHeader):
    """The run has resumed with `--allow-change`."""

    kind: NotRequired[Literal["change"]]
    step: Count
    changes: SettingChanges


class Numerics(GroupHeader):
    """The run has resumed under a newer numerics version."""

    kind: NotRequired[Literal["numerics"]]
    step: Count
    old: Any
    new: Any


class Range(GroupHeader):
    """A step is summed again in another fixed-point range."""

    kind: NotRequired[Literal["range"]]
    step: Count
    parameters: Sequence[str]


class Undo(GroupHeader):
    """The commits after `step` were rolled back."""

    kind: NotRequired[Literal["undo"]]
    step: Needed[Count]
    machine: str
    """A faulty host, or the key of another rollback."""
    cause: str


class Exit(GroupHeader):
    """A group's process ends."""

    kind: NotRequired[Literal["exit"]]
    life: NotRequired[Needed[str]]
    code: int
    step: Count
    reason: str


CheckpointAction = Literal["save", "load", "fetch", "store", "skip", "fail", "store_recovered", "peer", "reopen"]


class CheckpointFields(TypedDict, total=False):
    """The fields of a `checkpoint` event that depend on its action."""

    path: Checked[str]
    bytes: Count
    seconds: Seconds
    held: Seconds
    """How long training has waited for a save."""
    round: Count
    why: str
    """Why a checkpoint is unusable or incomplete, or wasn't written."""
    last_finite_step: Checked[Count]
    """If a saved checkpoint's weights aren't finite, the step of the newest one whose weights are, or 0."""
    store: bool
    """Whether it is an upload that has failed."""


class Checkpoint(GroupHeader, CheckpointFields):
    """Something has happened to the checkpoint of a step."""

    kind: NotRequired[Literal["checkpoint"]]
    action: Needed[CheckpointAction]
    step: Needed[Count]


NEEDED_FOR_ACTION = {"save": ("path",), "store": ("path",), "fail": ("path", "why")}
"""The fields of a `checkpoint` event that count as `Needed` with some actions."""

# --- Fault tolerance -------------------------------------------------------------------------------


class Quorum(GroupHeader):
    """The lighthouse has answered."""

    kind: NotRequired[Literal["quorum"]]
    step: Count
    key: str
    members: Needed[JsonObject]
    """The committed steps and the accumulated microbatches of each member."""
    seconds: Seconds
    hosts: NotRequired[Checked[Mapping[str, str]]]
    """The host of each member, if that has changed."""
    departures: NotRequired[Checked[Mapping[str, str]]]
    """The members of the previous quorum that have given notice -> "stopped", "left_out" or "finished"."""


class PlanFields(TypedDict):
    """The fields of a `plan` event that the protocol provides."""

    key: str
    active: MemberNames
    units: Ranges
    """The microbatches to compute, before any balancing by size."""
    held: Ranges
    """The microbatches that are kept from an earlier attempt."""
    drop: bool
    """Whether accumulated microbatches were discarded."""
    connect: bool
    """Whether a new process group is needed."""
    exchange: Needed[bool]
    """False during a heal, a checkpoint, or the test before a first split."""
    reason: Needed[str]


class Plan(GroupHeader, PlanFields):
    """A group has derived its work from a quorum."""

    kind: NotRequired[Literal["plan"]]
    step: Count


class RetryFields(TypedDict):
    """The fields of a `retry` event that the protocol provides."""

    cause: Needed[str]
    held: Ranges


class Retry(GroupHeader, RetryFields):
    """An attempt at a step has failed."""

    kind: NotRequired[Literal["retry"]]
    step: Needed[Count]
    seconds: Seconds
    reason_code: ReasonCode


class Snapshot(GroupHeader):
    """A donor has copied its state."""

    kind: NotRequired[Literal["snapshot"]]
    step: Count
    joiners: MemberNames
    bytes: Count
    seconds: Seconds
    failed: NotRequired[str]


class Heal(MemberHeader):
    """A group has caught up."""

    kind: NotRequired[Literal["heal"]]
    step: Needed[Count]
    from_step: Count
    copied: bool
    """Whether a full state was loaded."""
    replayed: Count
    """How many updates were replayed."""
    bytes: Count
    donors: Mapping[str, Count]
    """The bytes that each donor has sent to rank 0."""
    seconds: Needed[Seconds]
    following: NotRequired[Checked[bool]]
    """Whether the group is left out, and only keeps up with the others. Such a heal is no incident."""


class HealFailed(GroupHeader):
    """A heal has failed."""

    kind: NotRequired[Literal["heal_failed"]]
    donors: MemberNames
    cause: str


class LeftOut(MemberHeader):
    """A group takes no part in the steps because of its links. Both that group and the leader report it."""

    kind: NotRequired[Literal["left_out"]]
    step: Needed[Count]
    member: Needed[str]
    host: Needed[str]
    reason: Needed[str]
    """A sentence that names the host, its measured link, what it would cost and the remedy."""
    send_rate: float
    """In bytes per second, or 0 if it is unknown."""
    receive_rate: float
    step_s: Seconds
    """The expected time of a step without the group, or 0 if it is unknown."""
    step_with_s: Seconds
    """The expected time of a step with the group, or 0 if it can't connect."""
    unreachable: Sequence[str]
    """The hosts to which it can't connect."""
    follows: Checked[bool]
    """Whether it replays the updates in the background, as a spare."""


class TakenBack(MemberHeader):
    """A group that was left out takes part again. Both that group and the leader report it."""

    kind: NotRequired[Literal["taken_back"]]
    step: Needed[Count]
    member: Needed[str]
    host: Needed[str]
    takes_over: bool


class Handover(GroupHeader):
    """The leader has left, and no other group has all that the main process had."""

    kind: NotRequired[Literal["handover"]]
    step: Needed[Count]
    """The step from which the run continues."""
    lacks: Needed[str]
    """The names of those values and files."""
    is_lost: Needed[bool]
    """Whether the run continues without them. Otherwise the group restarts from the checkpoint of that step."""


class Nondeterminism(GroupHeader):
    """A group has learned that the run isn't reproducible."""

    kind: NotRequired[Literal["nondeterminism"]]
    reason: str


ResumeResult = Literal["bitwise", "inexact", "unverified"]


class ResumeCheck(GroupHeader):
    """A script with its own loop has compared the steps after the checkpoint of `step` with their record, or can't."""

    kind: NotRequired[Literal["resume_check"]]
    step: Needed[Count]
    result: Needed[ResumeResult]
    reason: Needed[str]


class Batch(GroupHeader):
    """A script's batch size is known."""

    kind: NotRequired[Literal["batch"]]
    step: Count
    global_batch_size: Needed[Count]


class Shares(GroupHeader, ShareFields):
    """A group's shares have changed since its start, or can't be split."""

    kind: NotRequired[Literal["shares"]]


class Refused(GroupHeader):
    """A group was rejected."""

    kind: NotRequired[Literal["refused"]]
    reason: str


class Wrong(GroupHeader):
    """Silent data corruption was found."""

    kind: NotRequired[Literal["wrong"]]
    wrong: str
    """The faulty member."""
    machine: Needed[str]
    sound: Count
    """The last step that is kept."""


class Suspect(GroupHeader):
    """The weights contain a faulty host's unchecked work. It replaces the earlier event about that host."""

    kind: NotRequired[Literal["suspect"]]
    machine: Needed[str]
    steps: Needed[FirstAndLastStep | None]
    """None once no such work is left."""


# --- Semi-synchronous training ---------------------------------------------------------------------


class Fragment(GroupHeader):
    """A group has captured its update of a fragment for sending."""

    kind: NotRequired[Literal["fragment"]]
    step: Count
    round: Count
    fragment: Count
    tokens: Count
    """The targets since the fragment was last sent."""
    finite: bool


class Bucket(MemberHeader):
    """Requests to the bucket fail, or work again."""

    kind: NotRequired[Literal["bucket"]]
    step: Needed[Count]
    path: Needed[str]
    why: Needed[str]
    """Empty if they work."""


class Excluded(GroupHeader):
    """An update is left out of a round's mean."""

    kind: NotRequired[Literal["excluded"]]
    step: Count
    round: Needed[Count]
    member: Needed[str]
    machine: Needed[str]
    reason: Needed[str]


class Round(Committed):
    """The outer weights are about to be updated. Its `round` tells it from a `Commit`, which has the same kind."""

    round: Needed[Count]
    fragment: Needed[Count]
    work: Ranges
    """The round's microbatches, numbered across the run."""
    weights: Checked[Mapping[str, Count]]
    """The targets by which each member's update is weighted."""
    outer: str
    """A hash of the mean update."""
    seconds: Needed[Seconds]
    steps_seconds: Checked[Seconds]
    """The time spent in inner steps."""
    previous: NotRequired[str]
    """The lineage of the previous round."""
    sent_bytes: NotRequired[Checked[Count]]
    received_bytes: NotRequired[Count]
    excluded: NotRequired[JsonObject]
    """Why each excluded member is left out."""


# --- The launcher ----------------------------------------------------------------------------------


class LauncherProcess(TypedDict):
    """Where and since when a launcher's process has run."""

    host: Checked[str]
    started: Checked[Seconds]


class Launch(Header, LauncherProcess):
    """A launcher starts. One that has failed before it could start any group reports only the required fields."""

    kind: NotRequired[Literal["launch"]]
    first: NotRequired[Count]
    """The number of its first group."""
    groups: Count
    ranks: NotRequired[Count]
    run_dir: NotRequired[str]
    chaos: NotRequired[str]
    chaos_seed: NotRequired[int]
    lighthouse: NotRequired[str]
    store: NotRequired[str]
    """The bucket that has the events of all sites."""
    has_store: bool
    checkpoint_store: Checked[str]
    pid: NotRequired[int]


class Alive(Header):
    """The heartbeat of a launcher whose run has a store."""

    kind: NotRequired[Literal["alive"]]
    is_starting: NotRequired[bool]
    """Whether none of its groups has been ready to train yet."""


class Spawn(Header):
    """A group was started."""

    kind: NotRequired[Literal["spawn"]]
    group: Needed[Count]
    pid: int
    pids: NotRequired[Sequence[int]]
    """Those of all ranks, if there are several."""


class Died(Header):
    """A group has exited."""

    kind: NotRequired[Literal["died"]]
    group: Needed[Count]
    pid: Needed[int]
    code: Needed[int]
    """Negative for a signal."""
    restart_in: Needed[float | None]
    """The seconds until its restart, or None if it isn't restarted."""
    reason: Needed[str]
    rank: NotRequired[Count]
    """The rank that was the root cause, in a group of several."""


class Lost(Header):
    """A host has stopped responding."""

    kind: NotRequired[Literal["lost"]]
    launch: Needed[str]
    """The name of its launcher's event file, without the extension."""
    host: str


class Chaos(Header):
    """A fault is about to be injected."""

    kind: NotRequired[Literal["chaos"]]
    action: Needed[Literal["kill", "stop", "continue", "leave", "join"]]
    target: Needed[str]
    """A group such as `g0`, a rank such as `g0.1`, or `lighthouse`."""
    pid: int | None


class Lighthouse(Header):
    """The lighthouse has started or died."""

    kind: NotRequired[Literal["lighthouse"]]
    action: Needed[Literal["start", "died"]]
    pid: int | None
    address: str
    first: NotRequired[Count]
    """The first group of the launcher that has started it."""


class Join(Header):
    """Groups were added."""

    kind: NotRequired[Literal["join"]]
    groups: Needed[GroupNumbers]


class Leave(Header):
    """Groups were asked to leave."""

    kind: NotRequired[Literal["leave"]]
    groups: Needed[GroupNumbers]


class Stop(Header):
    """A signal, a preemption notice or `outlast stop` stops a launcher."""

    kind: NotRequired[Literal["stop"]]
    members: Needed[MemberNames]
    signal: str
    reason_code: ReasonCode


class End(Header):
    """A launcher ends."""

    kind: NotRequired[Literal["end"]]
    code: Needed[int]
    reason: Needed[str]
    reason_code: ReasonCode


class Branch(Header):
    """The run was branched from another, whose events up to `step` it has."""

    kind: NotRequired[Literal["branch"]]
    step: Count
    parent: str
    """The other run's directory."""
    skip: str
    """The parent's steps that are left out."""
    changes: SettingChanges


Event = (
    (Start | Unit | Commit | Digest | Validation | Evaluation | Times | Prompts)
    | (Change | Numerics | Range | Undo | Exit | Checkpoint)
    | (Quorum | Plan | Retry | Snapshot | Heal | HealFailed | Nondeterminism | ResumeCheck | Batch | Shares)
    | (LeftOut | TakenBack | Handover | Refused | Wrong | Suspect)
    | (Fragment | Bucket | Excluded | Round)
    | (Launch | Alive | Spawn | Died | Lost | Chaos | Lighthouse | Join | Leave | Stop | End | Branch)
)
"""An event that has passed an `EventChecker`. A reader must also expect kinds that a later release has added."""
