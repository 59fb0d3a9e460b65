"""What a replica group can decide to do after a quorum. `quorum.decide` returns one of these values."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from outlast.core.events.suspect_steps import Suspects, UncheckedWork
from outlast.core.replication.protocol.division.pace import SizeModel
from outlast.core.replication.protocol.division.splitting import SplitLimit
from outlast.core.replication.protocol.links.participation import Absence
from outlast.core.replication.protocol.recheck import Recheck


@dataclass(frozen=True)
class Heal:
    """The decision that this group is behind, and must copy the training state from up-to-date peers (donors).

    The group leaves the process group, fetches the state, then drops its accumulated gradients.

    Attributes:
        donors: Name -> address. Each donor has the complete state.
        step: The number of committed steps in that state.
        lineage: The lineage of its last commit.
        away: Whether the peers keep training meanwhile, so that the lighthouse needn't wait for this group.
        reason: A human-readable explanation.
        microbatches: This group's share of the next step. The peers compute theirs meanwhile.
        worthwhile_s: If the heal takes longer than this, the peers finish the step sooner without this group.
        unsharded: Whether to transfer full tensors, because the groups have different numbers of ranks.
        active: All groups that have that state.
        must_probe: Whether this group must first probe its paths to those, which decides whether it takes part.
        probe_bytes: The bytes that such a probe transfers on each path.
        leads: Whether this group is the leader of the one step that it replays, and stays that.
    """

    donors: Mapping[str, str]
    step: int
    lineage: str
    away: bool
    reason: str
    microbatches: frozenset[int] = frozenset()
    worthwhile_s: float = 0.0
    unsharded: bool = False
    active: tuple[str, ...] = ()
    must_probe: bool = False
    probe_bytes: int = 0
    leads: bool = False


@dataclass(frozen=True)
class Replay(Heal):
    """The decision that this group catches up by applying the updates that it missed, which peers have cached."""


@dataclass(frozen=True)
class SitOut:
    """The decision that the other groups train without this one, because of its links.

    Attributes:
        absence: The reason.
        active: The groups that take part -> their addresses.
        waiting: The other groups that are left out -> their addresses.
        probe_bytes: The bytes that a probe transfers on each path.
        catch_up: How this group follows the others in the background. None if it doesn't, or is up to date.
    """

    absence: Absence
    active: Mapping[str, str]
    waiting: Mapping[str, str]
    probe_bytes: int
    catch_up: Heal | None


@dataclass(frozen=True)
class RollBack:
    """The decision to roll the run back to a checkpoint at `step` or earlier.

    `keys` maps group names to the keys under which the rollback is logged; see `events.rollback_log`. `suspects` are
    the steps up to `step` that contain unchecked work of the machines that it quarantines.
    """

    step: int
    keys: Mapping[str, str]
    detail: str = ""  # for the message only; it may differ between members
    suspects: Suspects = field(default_factory=dict)


@dataclass(frozen=True)
class AwaitLeader:
    """The decision to wait for an absent leader, and to look meanwhile for a checkpoint that has what only it has."""

    reason: str


@dataclass(frozen=True)
class Reload:
    """The decision that all groups restart from a checkpoint, because none of them can replace the leader otherwise.

    Attributes:
        step: The checkpoint's step, or 0 for the beginning.
        lacks: What only the leader had.
        key: The key of the rollback, or "" if no step is discarded.
    """

    step: int
    lacks: str
    key: str = ""


@dataclass(frozen=True)
class Finish:
    """The decision to end training, because every live group is at the last step or this group is stopping.

    Attributes:
        is_leader: Whether this group is the leader.
        reason: A human-readable explanation.
        active: The groups that finish together, beginning with the leader.
    """

    is_leader: bool
    reason: str
    active: tuple[str, ...] = ()


@dataclass(frozen=True)
class Leave:
    """The decision that this group exits with an error. `retryable` is set if a restart may succeed."""

    reason: str
    retryable: bool


@dataclass(frozen=True)
class Faulty(Leave):
    """The decision that this group exits because its machine was just found to be faulty."""


@dataclass(frozen=True)
class Undecidable(Leave):
    """The decision that all groups exit after `step`, because an unknown one of the hosts in `suspects` is faulty."""

    step: int
    suspects: Suspects


@dataclass(frozen=True)
class Wait:
    """The decision to wait for another quorum."""

    reason: str


@dataclass(frozen=True)
class Verify:
    """The decision to request another quorum, so that a group can compare state hashes or hand over before it leaves.

    Attributes:
        hashes: Whether this group must hash its own state first.
        is_leader_leaving: Whether the group that leaves is the leader.
        left_out: What that leader's successor has to report, because the next quorum lacks those groups.
    """

    hashes: bool = False
    is_leader_leaving: bool = False
    left_out: tuple[Absence, ...] = ()


@dataclass(frozen=True)
class Attempt:
    """The decision to compute the next step: which groups take part, and which microbatches each gets.

    Attributes:
        active: The participating groups.
        assignment: Member -> its microbatches.
        drop: Whether this group must drop its accumulated gradients.
        connect: Whether a new process group is needed.
        exchange: Whether the attempt ends in an all-reduce. If not, the groups compute and request another quorum.
        joiners: The groups that fetch this group's state.
        store: The address of NCCL's rendezvous store, if there is one.
        leader: The group that logs and writes checkpoints for the run. It is active if the attempt has an `exchange`.
        reason: A human-readable explanation.
        lanes: The number of ranks per group that all-reduce with their counterparts: all of them, or only rank 0 if the
            groups differ in size.
        unsharded: Whether joiners need the state as full tensors.
        longest_s: The time that the slowest of heterogeneous groups needs for its microbatches. 0 if the groups are
            homogeneous, infinite if unknown.
        checks: The microbatches that are computed twice.
        disputed: Microbatches whose gradients differed between two groups. All recompute them and skip the all-reduce.
        faulty: Member -> machine, for members that were just found to be faulty. They don't take part.
        machines: Member -> machine, for the active members.
        replaying: Members that catch up through updates that active groups have cached.
        verified: Whether all active groups are known to have the same complete state.
        checkpoint: Whether the leader may start a checkpoint now. That can be slow, so all groups request another
            quorum before the all-reduce.
        hash_next: Whether all groups hash their state after this step, because only some knew that a checkpoint is due.
        rollbacks: The rollbacks that any active group knows of; see `MemberInfo.rollbacks`.
        unchecked: The unchecked work of this attempt, and any that the groups have reported.
        step_us: The groups' typical microseconds per step, or 0 if unknown.
        exchange_us: How long the last all-reduce went on after the slowest group had computed, or 0 if unknown.
        pace: The fastest group's microseconds per microbatch, or 0 if unknown.
        is_split: Whether several groups compute parts of one share.
        checks_order: See `Division`.
        only_checks: Whether a group may stop after that check, so that the next attempt can split its share.
        split_obstacle: As `Division.obstacle`.
        split_limit: See `Division`.
        size_model: How the times of microbatches depend on their sizes, if they do.
        summarizes: Whether the groups exchange the summaries of their batches before they compute. If the attempt has
            no `exchange`, they leave both to the next one.
        moved: The microbatches that those summaries have moved to another group.
        left_out: The members that don't take part because of their links.
        part_weights: The relative size of each active group's part of the all-reduce. Empty if they are equal.
    """

    active: tuple[str, ...]
    assignment: Mapping[str, frozenset[int]]
    drop: bool
    connect: bool
    exchange: bool
    joiners: tuple[str, ...]
    store: str
    leader: str
    reason: str
    lanes: int = 1
    unsharded: bool = False
    longest_s: float = 0.0
    checks: tuple[Recheck, ...] = ()
    disputed: frozenset[int] = frozenset()
    faulty: Mapping[str, str] = field(default_factory=dict)
    machines: Mapping[str, str] = field(default_factory=dict)
    replaying: tuple[str, ...] = ()
    verified: bool = False
    checkpoint: bool = False
    hash_next: bool = False
    rollbacks: Mapping[str, int] = field(default_factory=dict)
    unchecked: UncheckedWork = field(default_factory=dict)
    step_us: int = 0
    exchange_us: int = 0
    pace: int = 0
    is_split: bool = False
    checks_order: bool = False
    only_checks: bool = False
    split_obstacle: str = ""
    split_limit: SplitLimit | None = None
    size_model: SizeModel | None = None
    summarizes: bool = False
    moved: frozenset[int] = frozenset()
    left_out: tuple[Absence, ...] = ()
    part_weights: tuple[int, ...] = ()


Decision = Wait | Verify | Attempt | Heal | SitOut | AwaitLeader | Reload | RollBack | Finish | Leave


def process_group_id(key: str, active: Sequence[str]) -> str:
    """Return the ID of a process group, from the key of the quorum that created it and its members."""
    return f"{key}/{hashlib.sha256(' '.join(active).encode()).hexdigest()[:12]}"
