"""Effects that the step protocol requests, and their results.

`Replica.run` yields an effect and is sent its result. `replication/effect_handler.py` and the drivers execute effects
in a real run, and `tests/support/sim/replica.py` in the simulator. All ranks of a group must send the same result. An
effect has no result unless its docstring names one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from outlast.core.events.suspect_steps import Suspects
from outlast.core.gradients.float.shares import Transfer
from outlast.core.replication.protocol.links.measurements import ExchangeTraffic

if TYPE_CHECKING:
    from outlast.core.replication.protocol.leases import LeaseTable


@dataclass(frozen=True)
class Failed:
    """The result of a protocol operation, such as an all-reduce or a state transfer, that failed.

    Attributes:
        reason: A human-readable description.
        permanent: Whether retrying soon is pointless.
        unreachable: Each group to which a connection has failed or stalled -> what has happened at which address.
    """

    reason: str
    permanent: bool = False
    unreachable: Mapping[str, str] = field(default_factory=dict)


# Local environment ----------------------------------------------------------------------------------


@dataclass(frozen=True)
class PollStatus:
    """Read the clock, and check whether this group should stop training. Result: `Status`.

    Attributes:
        max_age_s: How old `Status.done` may be. It comes from the run directory, which may be on a slow file system.
    """

    max_age_s: float = 0.0


@dataclass(frozen=True)
class Status:
    """The current time and any reasons to stop training, agreed on by all ranks of a replica group.

    Attributes:
        now: Monotonic time in seconds.
        stopping: Whether this group was asked to stop.
        out_of_time: Whether the grace period leaves no time to finish the current step.
        done: Whether any group has finished the run's last step.
        checkpoint: The step of the newest checkpoint that this group wrote or loaded.
        is_overtaken: Whether the store was last seen with a checkpoint that is ahead of this group's state.
        digest: The digest of this group's state, if one was computed at this step.
    """

    now: float
    stopping: bool = False
    out_of_time: bool = False
    done: bool = False
    checkpoint: int = 0
    is_overtaken: bool = False
    digest: str = ""


@dataclass(frozen=True)
class ScanCheckpoints:
    """Look on disk and in the store for a checkpoint newer than this group's state. Result: `CheckpointScan`."""


@dataclass(frozen=True)
class CheckpointScan:
    """The result of `ScanCheckpoints`.

    Attributes:
        newest: The step of the newest checkpoint that is ahead of this group's state, or 0 if there is none.
        in_progress: Whether a checkpoint is being written.
    """

    newest: int
    in_progress: bool


@dataclass(frozen=True)
class FindCheckpoints:
    """Find the newest checkpoint at or before each of `steps`, locally or in the store. Result: a tuple of their steps.

    The result is only sent to peers, so ranks needn't agree on it.
    """

    steps: tuple[int, ...]


@dataclass(frozen=True)
class FindCompleteCheckpoint:
    """Find the newest checkpoint for which the store also has the models that the program saved before it.

    Result: `CompleteCheckpoint`. `leader` is the absent group that may have written it.
    """

    leader: str


@dataclass(frozen=True)
class CompleteCheckpoint:
    """The result of `FindCompleteCheckpoint`.

    Attributes:
        step: Its step, 0 for the beginning, or `OUT_OF_REACH` if this group can't get at the leader's checkpoints.
            None if the store doesn't answer.
        has_notice: Whether the leader is known to have left in order, and so may still be storing a newer one. It only
            affects the quorum request, so ranks may differ in it.
    """

    step: int | None
    has_notice: bool = False


@dataclass(frozen=True)
class HandOver:
    """Store the program's files for the next leader. Result: whether the next leader needs this one's last report.

    If `is_left_out` is set, there is no such report. A checkpoint is then started if the previous one named anything.
    """

    is_left_out: bool = False


@dataclass(frozen=True)
class HashState:
    """Hash the training state, for comparison with peers, if a checkpoint is due or `always` is set.

    Result: the hash, or an empty string if none was computed.
    """

    always: bool


@dataclass(frozen=True)
class SaveCheckpoint:
    """Start a checkpoint if one is due. Requested once all up-to-date groups are known to have the same state."""


@dataclass(frozen=True)
class SharesRunDir:
    """Check whether any replica group in `members` uses this group's run directory. Result: a bool."""

    members: tuple[str, ...]


@dataclass(frozen=True)
class Sleep:
    """Sleep for the given time."""

    seconds: float


# Peers -----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SetAway:
    """Ask the lighthouse to form quorums without waiting for this group. An empty `reason` cancels that.

    A group that `is_left_out` also gives up the lead, and no longer counts as one that has the run's state.
    """

    reason: str = ""
    is_left_out: bool = False


@dataclass(frozen=True)
class FindDeparted:
    """Find those of `members` that have left since this group's last quorum request. Result: a tuple of them."""

    members: tuple[str, ...]


@dataclass(frozen=True)
class ProbePaths:
    """Transfer about `num_bytes` to and from each of `members`, given by name and address. Result: `ProbeResult`."""

    members: Mapping[str, str]
    num_bytes: int


@dataclass(frozen=True)
class Participant:
    """A replica group's description of itself, which it sends to the lighthouse and peers see in the quorum."""

    name: str
    step: int
    address: str
    store: str
    data: Mapping[str, Any]


@dataclass(frozen=True)
class RequestQuorum:
    """Request a quorum from the lighthouse. Result: `QuorumResult` or `Failed`.

    Attributes:
        request: This group's description of itself.
        holds_work: Whether this group holds part of the step. If so, a stop request cancels the call only when the
            grace period runs out.
        optional: Whether this group can exit without a reply. If so, the call times out after a few heartbeats.
        local_key: If this is set, the lighthouse isn't asked. The result has this key, and only this group.
        is_detailed: Whether this group is among those that send details; see `state_machine.MAX_DETAILED`.
    """

    request: Participant
    holds_work: bool
    optional: bool = False
    local_key: str = ""
    is_detailed: bool = True


@dataclass(frozen=True)
class QuorumResult:
    """A quorum from the lighthouse: its unique key, its participants (not yet validated) and its creation time."""

    key: str
    participants: Sequence[Participant]
    created_ns: int = field(default=0, kw_only=True)


@dataclass(frozen=True)
class Connect:
    """Create a new process group between the replica groups in `active`. Result: None or `Failed`."""

    key: str
    store: str
    rank: int
    active: tuple[str, ...]
    addresses: Mapping[str, str]


@dataclass(frozen=True)
class Barrier:
    """Wait until all members of the process group arrive, or one of them leaves."""


@dataclass(frozen=True)
class Disconnect:
    """Leave the process group immediately, aborting pending operations."""


# Training step ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class DropGradients:
    """Clear this group's accumulated gradients, because other groups will compute those microbatches."""


@dataclass(frozen=True)
class ExchangeSummaries:
    """Read the batches of `microbatches`, and exchange their summaries with the connected groups.

    Result: a tuple with the size of each of the step's training microbatches, or `Failed`.
    """

    microbatches: tuple[int, ...]


@dataclass(frozen=True)
class Compute:
    """Run forward and backward on microbatches, and accumulate their gradients.

    Result: `Computed`, or `Failed` with the accumulated gradients cleared.

    Attributes:
        microbatches: The microbatches to accumulate, in this order.
        hashed: The subset of `microbatches` whose gradient is hashed for comparison with another group's.
        rechecks: Microbatches that are computed only for comparison, and not accumulated.
        overlaps: Whether the all-reduce may start during the last training microbatch's backward pass. If so,
            `AllReduce` is the next effect, and completes it.
        checks_order: Whether to check that a share's second microbatch doesn't depend on its first.
        transfers: The pieces that the groups send while they compute. If there are any, `AllReduce` is the next effect.
    """

    microbatches: tuple[int, ...]
    hashed: frozenset[int] = frozenset()
    rechecks: tuple[int, ...] = ()
    overlaps: bool = False
    checks_order: bool = False
    transfers: tuple[Transfer, ...] = ()


@dataclass(frozen=True)
class Computed:
    """The result of `Compute`: which microbatches were computed, and how long they took.

    Attributes:
        microbatches: The microbatches that were completely accumulated.
        took_us: The microseconds of each training microbatch. Only the quorum request uses them, so ranks may differ.
        hashes: Microbatch -> gradient hash, for the microbatches that are compared.
        sizes: The size of the batch for each of `took_us`, as far as known.
    """

    microbatches: tuple[int, ...]
    took_us: tuple[float, ...] = ()
    hashes: Mapping[int, int] = field(default_factory=dict)
    sizes: tuple[int, ...] = ()


@dataclass(frozen=True)
class AllReduce:
    """Sum the accumulated gradients over the `active` groups. Result: `AllReduced`, `CannotSplit` or `Failed`.

    `seal` is a checksum that identifies the attempt. It is summed along with the gradients.
    """

    seal: int
    active: tuple[str, ...]


@dataclass(frozen=True)
class AllReduced:
    """The result of `AllReduce`, with checksums that show whether all groups summed the same data.

    Attributes:
        seal: The sum of the groups' `AllReduce.seal` values.
        gradient_hash: A hash of the summed gradient, which must be equal on all groups.
        outliers: The members whose updates were excluded from a round's mean.
        took_us: The duration to report in the next quorum, or 0. It is only sent to peers, so ranks may differ in it.
        traffic: What this rank has sent to other hosts, if the run measures its links. Likewise.
    """

    seal: int
    gradient_hash: str
    outliers: tuple[str, ...] = ()
    took_us: int = 0
    traffic: ExchangeTraffic | None = None


@dataclass(frozen=True)
class CannotSplit:
    """The result of `AllReduce`, on all groups, if a share's pieces wouldn't add up to one group's sum."""


@dataclass(frozen=True)
class ApplyUpdate:
    """Update the weights with the gradient that was all-reduced or fetched from a peer. Result: `UpdateApplied`.

    Attributes:
        lineage: The lineage of the step.
        key: The key of the quorum.
        assignment: Member -> microbatches that it contributed. Empty when a missed update is replayed.
    """

    lineage: str
    key: str = ""
    assignment: Mapping[str, frozenset[int]] = field(default_factory=dict)


@dataclass(frozen=True)
class UpdateApplied:
    """The result of `ApplyUpdate`, reported after the optimizer has updated the weights.

    Attributes:
        took_s: The duration of the step from its first microbatch, on rank 0's clock, because decisions depend on it.
        cached_from: The first step whose update is cached, or None.
        work: The work of the next step, if it varies by step.
        update_hash: For a replayed update, the hash of its local outcome, if the lineage includes that.
        values: Readable values from that outcome, for error messages.
    """

    took_s: float = 0.0
    cached_from: int | None = None
    work: "LeaseTable | None" = None
    update_hash: str = ""
    values: Mapping[str, str] = field(default_factory=dict)


# Recovery --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ServeState:
    """Offer this group's training state and recent updates to peers that have fallen behind.

    Result: the first step whose update this group has cached, or None.

    Attributes:
        active: The groups that need nothing, because they are at the same step as this one, or are left out and
            fetch nothing from it.
        behind: The groups that need a snapshot of the current state.
        unsharded: Whether they need full tensors, because they have a different number of ranks.
        replaying: The groups that need the cached updates instead.
    """

    active: tuple[str, ...]
    behind: tuple[str, ...]
    unsharded: bool = False
    replaying: tuple[str, ...] = ()


@dataclass(frozen=True)
class FetchState:
    """Fetch the training state at `step` from peers, and load it.

    Result: `FetchResult`, or `Failed` with the state unchanged.

    `donors` maps names to addresses. If `unsharded` is set, donors serve full tensors; otherwise each rank fetches its
    shard from the donors' rank of the same number.
    """

    donors: Mapping[str, str]
    step: int
    lineage: str
    unsharded: bool = False


@dataclass(frozen=True)
class FetchUpdate:
    """Fetch from peers the summed gradient of step `step + 1`, which this group missed.

    Result: `FetchResult` or `Failed`.
    """

    donors: Mapping[str, str]
    step: int
    lineage: str


@dataclass(frozen=True)
class ReplayRound:
    """Fetch from peers the outer update of the semi-synchronous round after `step`, and apply it.

    Result: `FetchResult`, or `Failed` with the state unchanged. It fails at once if the peers don't have that update.
    `target` is the lineage that the updates must lead to, if the peers are known to have committed it.
    """

    donors: Mapping[str, str]
    step: int
    lineage: str
    unsharded: bool = False
    target: str = ""


@dataclass(frozen=True)
class FetchResult:
    """The result of successfully fetching a peer's state (`FetchState`) or a missed update (`FetchUpdate`).

    Attributes:
        window: Step -> lineage for the recent commits, as the donors had them after this state or update.
        gradient_hash: For an update, as in `AllReduced`.
        took_s: The duration on rank 0's clock, so that all ranks base decisions on the same value.
        bytes_by_donor: Donor -> bytes received, summed over all ranks.
        work: The work that follows the state.
        update_hash: For an update, the hash of its outcome on the donor, if the lineage includes that.
        values: Readable values from that outcome, for error messages.
    """

    window: Mapping[int, str]
    gradient_hash: str = ""
    took_s: float = 0.0
    bytes_by_donor: Mapping[str, int] = field(default_factory=dict)
    work: "LeaseTable | None" = None
    update_hash: str = ""
    values: Mapping[str, str] = field(default_factory=dict)


# Reporting -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Emit:
    """Write an event about this group's current step to the run's event log. `events/kinds.py` declares its fields."""

    kind: str
    fields: Mapping[str, object]


@dataclass(frozen=True)
class ReportWaiting:
    """Log what this group is waiting for, at most once per step."""

    reason: str


@dataclass(frozen=True)
class ReportSuspects:
    """Report the steps to which faulty machines contributed unchecked work, unless they were reported before."""

    suspects: Suspects


@dataclass(frozen=True)
class LogRollback:
    """Record that the run rolls back to `step`, and discard later progress. `machine` is the record's key."""

    machine: str
    step: int


CheckpointEffect = ScanCheckpoints | FindCheckpoints | FindCompleteCheckpoint | SaveCheckpoint | HandOver
LocalEffect = PollStatus | CheckpointEffect | HashState | SharesRunDir | Sleep
PeerEffect = SetAway | FindDeparted | ProbePaths | RequestQuorum | Connect | Barrier | Disconnect
StepEffect = DropGradients | ExchangeSummaries | Compute | AllReduce | ApplyUpdate
RecoveryEffect = ServeState | FetchState | FetchUpdate | ReplayRound
ReportEffect = Emit | ReportWaiting | ReportSuspects | LogRollback
Effect = LocalEffect | PeerEffect | StepEffect | RecoveryEffect | ReportEffect
