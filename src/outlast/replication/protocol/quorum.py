"""The pure function `decide`, which maps a quorum to each member's next action.

All members derive the same plan from the same quorum. `docs/architecture.md` lists the rules and the failure that
each one prevents.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_high
from typing import TYPE_CHECKING

from outlast.events.rollback_log import is_host_key
from outlast.events.suspect_steps import Suspects, UncheckedWork, merge, unchecked_range
from outlast.gradients.numerics.mismatch_message import (
    ALL_REDUCE_PROBE,
    IMPURE_UPDATE_MESSAGE,
    describe_difference,
    difference_suffix,
)
from outlast.gradients.numerics.rounding import OTHER_ROUNDING, required_error_suffix
from outlast.replication.protocol.assignment import accept_held
from outlast.replication.protocol.divergence import agreeing_members, find_divergence, name_diverged_tensor
from outlast.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.replication.protocol.quarantine import new_unchecked_work, plan_quarantine, typical_step_us
from outlast.replication.protocol.recheck import (
    GroupLoad,
    Recheck,
    RecheckVerdict,
    compare_hashes,
    compare_summaries,
    failed_heal_checks,
    heal_checks,
    plan_rechecks,
)
from outlast.replication.protocol.splitting import Division, divide_step
from outlast.state.storage.run_identity import (
    BATCH_KEYS,
    HARDWARE_ENTRIES,
    INITIAL_STATE,
    MIXED_HARDWARE,
    PADDING,
    ROUNDED_BATCHES,
)

if TYPE_CHECKING:
    from outlast.replication.protocol.leases import LeaseTable

MAX_HEALS = 3  # failed heals after which a group gives up, and the others stop waiting for it
MAX_DONORS = 4  # maximum number of groups that serve their state to lagging peers
MAX_CATCH_UPS = 3  # catch-up passes in the background, after which the peers wait for the lagging group
FAILURES_BEFORE_EXCLUSION = 3  # consecutive failed attempts before a member is excluded; one if any was before
START_WAIT_QUORUMS = 50  # quorums for which fresh groups wait for the remaining expected groups
# The fingerprint keys that may differ with mixed hardware.
ROUNDING_KEYS = {"numerics probe", ALL_REDUCE_PROBE, *HARDWARE_ENTRIES, *BATCH_KEYS, PADDING}
HARDWARE_KEYS = {*ROUNDING_KEYS, "ranks per group", "device type", "torch"}  # those that may in semi-sync mode
UNREGISTERED_STATE = (
    "has a different loss or gradient here than on its peer. The likely cause is state that training changes but "
    "that outlast doesn't track, such as an iterator or a library's own variable: derive it from the step number, or "
    "keep it in a variable or attribute of the script"
)
OTHER_ITEMS = (
    "step.map returned other results here than on the peers: expected the same calls with the same items on all "
    "groups. With reproducible=False, a group that lost contact with its peers has this error once, and heals"
)
HARDWARE_HINT = "test the hardware with `outlast check`"
LOST_STATE_WAIT_QUORUMS = 90  # quorums for which fresh groups wait for a peer that holds the committed steps


# --- Decisions -------------------------------------------------------------------------------------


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
        units: This group's share of the next step. The peers compute theirs meanwhile.
        worthwhile_s: If the heal takes longer than this, the peers finish the step sooner without this group.
        unsharded: Whether to transfer full tensors, because the groups have different numbers of ranks.
        active: All groups that have that state.
    """

    donors: Mapping[str, str]
    step: int
    lineage: str
    away: bool
    reason: str
    units: frozenset[int] = frozenset()
    worthwhile_s: float = 0.0
    unsharded: bool = False
    active: tuple[str, ...] = ()


@dataclass(frozen=True)
class Replay(Heal):
    """The decision that this group catches up by applying the updates that it missed, which peers have cached."""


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
class Finish:
    """The decision to end training, because every live group is at the last step or this group is stopping.

    Attributes:
        is_leader: Whether this group is the leader.
        reason: A human-readable explanation.
        active: The groups that finish together.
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
    """The decision to wait for another quorum. `excluded` is set if the peers continue without this group."""

    reason: str
    excluded: bool = False


@dataclass(frozen=True)
class Verify:
    """The decision to request another quorum, so that a stopping group can compare state hashes with its peers.

    If `hashes` is set, this group must hash its own state first.
    """

    hashes: bool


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
        store: The address of the rendezvous store.
        leader: The group that logs and writes checkpoints for the run.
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
        split_obstacle: As `Division.obstacle`.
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
    split_obstacle: str = ""


Decision = Wait | Verify | Attempt | Heal | RollBack | Finish | Leave


def process_group_id(key: str, active: Sequence[str]) -> str:
    """Return the ID of a process group, from the key of the quorum that created it and its members."""
    return f"{key}/{hashlib.sha256(' '.join(active).encode()).hexdigest()[:12]}"


def next_lineage(previous: str, commit_hash: str) -> str:
    """Return the hash chain of committed steps (the lineage), extended by the hash of one more commit."""
    return hashlib.sha256(f"{previous} {commit_hash}".encode()).hexdigest()[:16]


def decide(
    me: MemberInfo,
    members: Sequence[MemberInfo],
    rules: ProtocolRules,
    work: "LeaseTable | None" = None,
    tensor_hashes: Mapping[str, str] | None = None,
) -> Decision:
    """Decide from a quorum what the replica group `me` does next: train, recover, wait, roll back or exit.

    Every group calls this with the same `members`, which include `me`, so their decisions are consistent. `work` is the
    work of the next step, if it varies by step. `tensor_hashes` are this group's, by name.
    """
    compatible = _reference_members(members)
    if me.fingerprint != compatible[0].fingerprint:
        mismatch = describe_difference(me.fingerprint, compatible[0].fingerprint)
        return Leave(
            f"rejected by the run: {mismatch}{semi_sync_hint(me.fingerprint, compatible[0].fingerprint)}",
            retryable=False,
        )
    rollbacks: dict[str, list[int]] = {}
    for m in compatible:
        for machine, step in m.rollbacks.items():
            rollbacks.setdefault(machine, []).append(step)
    if outdated := _check_rollbacks(me, rollbacks, bool(work)):
        return outdated
    compatible = [m for m in compatible if not _check_rollbacks(m, rollbacks, bool(work))]
    valid = [m for m in compatible if work or m.step <= rules.steps]
    valid = [m for m in valid if all(unit < rules.units + rules.validation_units_after(m.step) for unit in m.held)]

    credible = agreeing_members(valid) if rules.reproducible else valid
    tensor = name_diverged_tensor(me, valid, tensor_hashes or {}) if len(credible) < len(valid) else ""
    if rules.verifies and (divergence := find_divergence(valid, credible, rollbacks)):
        if divergence.keys.get(me.name) == me.machine:
            return Faulty(f"{me.machine} diverged from its peers twice{tensor}; {HARDWARE_HINT}", retryable=False)
        hosts = {key for key in divergence.keys.values() if is_host_key(key)}
        quarantine = plan_quarantine(hosts, max(m.step for m in valid), valid, rules, divergence.step)
        return RollBack(quarantine.step, divergence.keys, tensor + quarantine.detail, quarantine.suspects)
    if me not in credible:
        mismatch = next(
            (d for m in valid if m.step == me.step and (d := difference_suffix(me.values, m.values))), tensor
        )
        if me.first_update:
            return Leave(f"step {me.step}: {IMPURE_UPDATE_MESSAGE}{mismatch}", retryable=False)
        return Leave(f"{me.name} diverged from its peers at step {me.step}{mismatch}", retryable=True)
    stopping_at = {m.step for m in credible if m.stopping}
    if unhashed := [m for m in credible if m.step in stopping_at and not m.state_hash]:
        return Verify(me in unhashed)
    if me.stopping:
        return Finish(is_leader=False, reason="no peer contradicts this group's state")
    credible = [m for m in credible if not m.stopping]

    trained, latest = max((m.trained, m.step) for m in credible)  # the history with more work wins
    at_latest = [m for m in credible if (m.trained, m.step) == (trained, latest)]
    at_latest = [m for m in at_latest if not m.needs_snapshot] or at_latest
    lineage = min(
        {m.lineage for m in at_latest},
        key=lambda h: (-sum(m.lineage == h for m in at_latest), min(m.name for m in at_latest if m.lineage == h)),
    )
    active = sorted((m for m in at_latest if m.lineage == lineage), key=lambda m: m.name)
    current = {m.name for m in active}
    behind = sorted((m for m in credible if m.name not in current), key=lambda m: m.name)

    if me in (outvoted := _with_other_items(active)):
        return Leave(f"step {latest + 1}: {OTHER_ITEMS}", retryable=bool(rules.nondeterminism))
    active = [m for m in active if m not in outvoted]

    verdict = None if rules.nondeterminism else compare_summaries([(m.gradient_hashes, m.summaries) for m in active])
    if verdict and verdict.is_rounding:
        return Wait(OTHER_ROUNDING)
    if rules.recheck_after_heal and not verdict:
        healed = {m.name: m.gradient_hashes for m in active if m.untried}
        failed = failed_heal_checks(healed, [m.gradient_hashes for m in active if not m.untried])
        if me.name in failed:
            problem = f"step {latest + 1}: after healing, microbatch {failed[me.name]} of the step {UNREGISTERED_STATE}"
            return Leave(problem if me.summaries else problem + required_error_suffix(), retryable=False)
        active = [m for m in active if m.name not in failed]

    verdict = verdict or compare_hashes({} if rules.nondeterminism else {m.name: m.gradient_hashes for m in active})
    faulty_machines = {m.machine for m in active if m.name in verdict.faulty}  # other groups may share one
    faulty = {m.name: m.machine for m in active if m.machine in faulty_machines}
    if decision := _handle_corruption(me, active, behind, verdict, faulty, rules):
        return decision
    reported = [m.unchecked for m in active if m.unchecked]
    active = [m for m in active if m.name not in faulty]
    if not active:
        machines = " and ".join(sorted(faulty.values()))
        return Wait(f"silent data corruption on {machines}, and no other group is at step {latest}")

    if excluded := _member_to_exclude(active, rules.min_groups):
        if me is excluded:
            return Wait("the all-reduce keeps failing; the other groups retry without this group", excluded=True)
        active.remove(excluded)

    done = work.done if work else latest == rules.steps
    floor = max(m.floor for m in valid)
    # a group that has run may have missed the first commit, but no more
    if latest == 0 and floor > any(m.ran for m in valid):
        problem = (
            f"{'rounds' if work else 'steps'} 1 to {floor} of this run were committed, but no live group has that state"
        )
        if max(m.num_quorums for m in valid) > LOST_STATE_WAIT_QUORUMS:
            remedy = "unless the run has finished elsewhere, bring back a group that has it, or use a new run directory"
            return Leave(f"{problem}; {remedy}", retryable=False)
        return Wait(problem)
    joiners = [m for m in behind if m.heals < MAX_HEALS]
    names, term_size = tuple(m.name for m in active), active[0].term_size
    paces = _median_pace_by_kind(active) if work and not done else {}
    division = _divide(active, joiners, rules, work, paces, done)
    accepted, assignment = division.accepted, division.assignment

    present = len(active) + len(joiners)
    if joiners or not done:  # applies to joiners too, because a waiting group serves no state
        if not done and present < rules.min_groups:
            return Wait(f"{present} of at least {rules.min_groups} groups are present")
        if present < rules.num_groups and not any(m.ran or m.num_quorums > START_WAIT_QUORUMS for m in valid):
            return Wait(f"{present} of {rules.num_groups} groups have started; waiting briefly for the rest")
    unsharded = len({m.ranks for m in (*active, *behind)}) > 1
    if me not in active:
        replay_donors = _replay_donors(me, active, rules)
        max_catch_ups = 1 if work else MAX_CATCH_UPS  # one semi-synchronous pass follows the peers to the newest round
        can_catch_up = me.catch_ups < max_catch_ups and not rules.mixed_hardware
        away = not done and can_catch_up and len(active) >= rules.min_groups
        donors = {m.name: m.address for m in replay_donors or active[:MAX_DONORS]}
        reason = f"{active[0].name} is at step {latest}, this group at {me.step}"
        own_units = assignment.get(me.name, frozenset())
        without_s = max(len(assignment[m.name] - m.held) * m.pace for m in active) / 1e6
        unit_s = max(m.pace for m in active) / 1e6
        size = 1 if all(m.split and m.split.pays_at(m.pace) for m in active) else term_size
        soon_s = without_s + (math.ceil(len(own_units) / size / len(active)) * size - len(own_units)) * unit_s
        kind = Replay if replay_donors else Heal
        return kind(donors, latest, lineage, away, reason, own_units, soon_s, unsharded, names)

    served = tuple(m.name for m in joiners if me in active[:MAX_DONORS] and not _replay_donors(m, active, rules))
    if done and not joiners:
        return Finish(active[0] is me, f"all {len(active)} live groups are at the last step", names)
    recheck_fraction = 0.0 if verdict.disputed else rules.recheck
    hashed = [bool(m.state_hash) for m in active]
    verified = len(active) == 1 or all(hashed)
    process_groups = {m.process_group or "" for m in active}
    reuse = len(process_groups) == 1 and process_groups.pop().endswith(process_group_id("", names))
    checks = _rechecks(active, assignment, accepted, latest, rules, recheck_fraction)
    exchange = not joiners and not verdict.disputed and not all(hashed)
    if exchange and not work:
        reported.append(new_unchecked_work(active, assignment, checks, rules.units))
    return Attempt(
        active=names,
        assignment=assignment,
        drop=bool(me.held) and me.name not in accepted,
        connect=not reuse,
        exchange=exchange,
        joiners=served,
        store=active[0].store,
        leader=next((m.name for m in active if not m.untried), names[0]),
        reason=f"{len(active)} at step {latest}"
        + (f", {len(joiners)} healing" if joiners else "")
        + (f", {sum(map(len, accepted.values()))} microbatches kept" if accepted else ""),
        lanes=me.ranks if len({m.ranks for m in active}) == 1 else 1,
        unsharded=unsharded,
        checks=checks,
        disputed=verdict.disputed,
        faulty=faulty,
        machines={m.name: m.machine for m in active},
        replaying=tuple(m.name for m in joiners if _replay_donors(m, active, rules)),
        verified=verified,
        checkpoint=all(hashed),
        hash_next=any(hashed) and not verified,
        rollbacks={key: step for m in active for key, step in m.rollbacks.items()},
        unchecked=merge(*reported),
        pace=min((m.pace for m in active if m.pace), default=0),
        is_split=division.is_split,
        checks_order=division.checks_order,
        split_obstacle=division.obstacle,
        step_us=typical_step_us(active),
        exchange_us=min(m.exchange_us for m in active) if len(active) > 1 and not work else 0,
        longest_s=max(
            (len(assignment[name]) * pace / 1e6 if pace else math.inf for name, pace in paces.items()), default=0.0
        ),
    )


def _divide(
    active: Sequence[MemberInfo],
    joiners: Sequence[MemberInfo],
    rules: ProtocolRules,
    work: "LeaseTable | None",
    paces_by_kind: Mapping[str, int],
    is_done: bool,
) -> Division:
    """Return which group computes which microbatches of the next step or round."""
    claims = {m.name: m.held for m in active if len(active) == 1 or _may_keep_held(m, rules)}
    names, step, term_size = tuple(m.name for m in active), active[0].step, active[0].term_size
    if is_done:
        return Division(accept_held(claims), dict.fromkeys(names, frozenset[int]()))
    if work:
        accepted = accept_held(claims)
        return Division(accepted, work.assign(accepted, names, paces_by_kind))
    # Joiners may catch up before the others finish, so they get a share unless that leaves a peer idle.
    paces = {m.name: m.pace for m in (*active, *joiners[: max(0, rules.units // term_size - len(active))])}
    reports = [m.split for m in active]
    return divide_step(rules.units, claims, paces, rules.validation_units_after(step), term_size, reports)


def _with_other_items(active: Sequence[MemberInfo]) -> list[MemberInfo]:
    """Return the members whose items had other results than most. In a tie, one that has just healed loses."""
    begun = [m for m in active if m.items_hash is not None]
    votes = Counter(m.items_hash for m in begun)
    best = min(begun, key=lambda m: (-votes[m.items_hash], m.untried, m.name), default=None)
    return [m for m in begun if best and m.items_hash != best.items_hash]


def _rechecks(
    active: Sequence[MemberInfo],
    assignment: Mapping[str, frozenset[int]],
    accepted: Mapping[str, frozenset[int]],
    step: int,
    rules: ProtocolRules,
    fraction: float,
) -> tuple[Recheck, ...]:
    """Return the microbatches of step `step + 1` that a second group recomputes as a check.

    These are the regularly scheduled ones, and one for each group that has just loaded its state.
    """
    unhashed = {unit for m in active for unit in accepted.get(m.name, ()) if unit not in m.gradient_hashes}
    size = 1 if rules.recheck >= 1 else active[0].share_size  # then no microbatch is added to another in `p.grad`
    hashable = {m.name: {unit for unit in assignment[m.name] - unhashed if unit % size == 0} for m in active}
    loads = {m.name: GroupLoad(len(assignment[m.name]), m.pace, _unverified_steps(m, active)) for m in active}
    scheduled = plan_rechecks(step, fraction, rules.units, hashable, loads)
    if not rules.recheck_after_heal or step == rules.steps:
        return scheduled
    established = {m.name: (m.gradient_hashes, assignment[m.name] - m.held) for m in active if not m.untried}
    after_heal = heal_checks(rules.units, [m.name for m in active if m.untried], established)
    return (*scheduled, *(check for check in after_heal if check not in scheduled))


def _may_keep_held(member: MemberInfo, rules: ProtocolRules) -> bool:
    """Return False if every microbatch must be rechecked, but the member accumulated one without hashing it."""
    return rules.recheck < 1 or all(unit in member.gradient_hashes for unit in member.held if unit < rules.units)


def _unverified_steps(member: MemberInfo, active: Sequence[MemberInfo]) -> int:
    """Return the steps since a member's host was last verified. A group that replayed that step doesn't know of it."""
    known = (m.verified_steps[member.machine] for m in active if member.machine in m.verified_steps)
    return member.step - max(known, default=member.step)


def _check_rollbacks(
    me: MemberInfo, rollbacks: Mapping[str, Sequence[int]], semi_sync: bool
) -> Leave | RollBack | None:
    """Return the decision for a group whose machine is quarantined, or that has missed a rollback, else None.

    Args:
        me: The member to check.
        rollbacks: The key of each rollback, such as a quarantined machine -> its step, once per reporting member.
        semi_sync: Whether members count rounds, which can't be compared with those steps.
    """
    if len(rollbacks.get(me.machine, ())) > (me.machine in me.rollbacks):
        return Leave(
            f"{me.machine} is quarantined for silent data corruption in this run; {HARDWARE_HINT}", retryable=False
        )
    unknown = {key: step for key, (step, *_) in rollbacks.items() if key not in me.rollbacks}
    missed = {key: step for key, step in unknown.items() if me.step > (0 if semi_sync else step)}
    return RollBack(min(missed.values()), {machine: machine for machine in missed}) if missed else None


def _handle_corruption(
    me: MemberInfo,
    active: Sequence[MemberInfo],
    behind: Sequence[MemberInfo],
    verdict: RecheckVerdict,
    faulty: Mapping[str, str],
    rules: ProtocolRules,
) -> Leave | RollBack | None:
    """Return whether `me` must exit or roll back because groups computed different gradients for one microbatch.

    The result is that decision, or None if the group continues and at most recomputes some microbatches.
    """
    step = active[0].step
    if verdict.undecidable is not None:
        machines = " and ".join(m.machine for m in active)
        problem = (
            f"microbatch {verdict.undecidable} of step {step + 1} repeatedly gives different gradients on {machines}"
        )
        unchecked = merge(*(m.unchecked for m in active))
        suspects = {m.machine: unchecked_range(unchecked, m.machine, step) for m in active}
        return Undecidable(f"{problem}: one of them has silent data corruption; {HARDWARE_HINT}", False, step, suspects)
    if me.name in faulty:
        return Faulty(f"other groups detected silent data corruption on {me.machine}; {HARDWARE_HINT}", retryable=False)
    if not faulty:
        return None
    quarantine = plan_quarantine({*faulty.values()}, step, [*active, *behind], rules, diverged_after=None)
    is_unrecorded = len(faulty) == len(active) and any(quarantine.suspects.values())  # no attempt would record them
    if quarantine.step < step or is_unrecorded:
        return RollBack(quarantine.step, faulty, quarantine.detail, quarantine.suspects)
    return None


def semi_sync_hint(local: Mapping[str, str], peer: Mapping[str, str]) -> str:
    """Return an error message suffix that suggests mixed hardware or semi-synchronous training, or "".

    These help if the two groups' run fingerprints differ only in hardware, rank count or torch version.
    """
    differing = {key for key in local.keys() & peer.keys() if local[key] != peer[key]}
    if PADDING in differing:  # which changes the rounded batches too
        differing.discard(ROUNDED_BATCHES)
    if differing <= {INITIAL_STATE} or differing - HARDWARE_KEYS:
        return ""
    if differing <= ROUNDING_KEYS:
        return f"; to train with different GPU or CPU types, restart all groups with --{MIXED_HARDWARE}"
    return "; heterogeneous hosts can train together in semi-synchronous mode: see `outlast docs semi-sync`"


def _median_pace_by_kind(active: Sequence[MemberInfo]) -> dict[str, int]:
    """Return for each group the median microseconds per microbatch among groups on the same type of hardware.

    The result is empty if there is only one type. Groups of one type get the same number of steps, which keeps the run
    reproducible.
    """
    kinds = {m.kind: [other.pace for other in active if other.kind == m.kind and other.pace] for m in active}
    if len(kinds) == 1:
        return {}
    return {m.name: median_high(kinds[m.kind] or [0]) for m in active}


def _reference_members(members: Sequence[MemberInfo]) -> Sequence[MemberInfo]:
    """Return the groups whose fingerprint (settings, data and versions) all other groups must match.

    Fingerprints are ranked by whether a member has already run, then by highest step, member count and name.
    """
    by_fingerprint: dict[frozenset[tuple[str, str]], list[MemberInfo]] = {}
    for m in members:
        by_fingerprint.setdefault(frozenset(m.fingerprint.items()), []).append(m)

    def rank(same: Sequence[MemberInfo]) -> tuple[bool, int, int, str]:
        return (not any(m.ran for m in same), -max(m.step for m in same), -len(same), min(m.name for m in same))

    return min(by_fingerprint.values(), key=rank)


def _member_to_exclude(active: Sequence[MemberInfo], min_groups: int) -> MemberInfo | None:
    """Return the group to leave out of the next attempt when all-reduces keep failing, or None.

    This handles groups that reach the lighthouse but not each other.

    If the same members have just failed with unresponsive connections, the member that reported the most is excluded.
    Otherwise, after several joint failures, each member is excluded in turn, starting with the least successful.
    """
    if len(active) <= max(1, min_groups):
        return None
    attempt_id = process_group_id("", [m.name for m in active])
    order = sorted(active, key=lambda m: (-m.unresponsive.get(attempt_id, 0), -m.exclusions, -m.failures, m.name))
    if order[0].unresponsive.get(attempt_id):
        return order[0]
    allowed_failures = 1 if any(m.exclusions for m in active) else FAILURES_BEFORE_EXCLUSION
    excess_failures = min(m.failures for m in active) - allowed_failures
    return order[excess_failures % len(active)] if excess_failures >= 0 else None


def _replay_donors(m: MemberInfo, active: Sequence[MemberInfo], rules: ProtocolRules) -> list[MemberInfo]:
    """Return the up-to-date groups that have cached every update that the lagging group `m` missed.

    Only the lagging group can tell how far back a bucket's log reaches, so it tries that once.
    """
    if rules.has_log:
        is_worth_trying = m.step < active[0].step and not m.needs_snapshot
        return [a for a in active if a.cached_from is not None][:MAX_DONORS] if is_worth_trying else []
    if rules.mixed_hardware or m.needs_snapshot or active[0].window.get(m.step) != m.lineage:
        return []  # it would round differently, or its state is corrupt or isn't part of their recent history
    return [a for a in active if a.cached_from is not None and a.cached_from <= m.step + 1][:MAX_DONORS]
