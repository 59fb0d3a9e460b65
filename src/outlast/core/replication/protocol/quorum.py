"""The pure function `decide`, which maps a quorum to each member's next action.

All members derive the same plan from the same quorum. `docs/internals/protocol.md` lists the rules and the failure
that each one prevents.
"""

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from outlast.core.events.rollback_log import is_host_key
from outlast.core.events.suspect_steps import merge, unchecked_range
from outlast.core.gradients.numerics.mismatch_message import (
    ALL_REDUCE_PROBE,
    IMPURE_UPDATE_MESSAGE,
    describe_difference,
    difference_suffix,
)
from outlast.core.gradients.numerics.rounding import OTHER_ROUNDING, required_error_suffix
from outlast.core.replication.protocol.decisions import (
    AwaitLeader,
    Decision,
    Faulty,
    Finish,
    Leave,
    Reload,
    RollBack,
    Undecidable,
    Verify,
    Wait,
)
from outlast.core.replication.protocol.divergence import agreeing_members, find_divergence, name_diverged_tensor
from outlast.core.replication.protocol.leadership import check_successor
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.core.replication.protocol.planning import RemainingGroups, keep_lagging_leader, leave_out, plan_next_step
from outlast.core.replication.protocol.quarantine import plan_quarantine
from outlast.core.replication.protocol.recheck import (
    RecheckVerdict,
    compare_hashes,
    compare_summaries,
    failed_heal_checks,
)
from outlast.core.run_dir.run_identity import (
    BATCH_KEYS,
    HARDWARE_ENTRIES,
    INITIAL_STATE,
    MIXED_HARDWARE,
    PADDING,
    ROUNDED_BATCHES,
    STORED_SAMPLES,
)

if TYPE_CHECKING:
    from outlast.core.replication.protocol.leases import LeaseTable

START_WAIT_QUORUMS = 50  # quorums for which fresh groups wait for the remaining expected groups
LOST_STATE_WAIT_QUORUMS = 90  # quorums for which fresh groups wait for a peer that holds the committed steps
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

ReportedRollbacks = Mapping[str, Sequence[int]]
"""The key of each rollback, such as a quarantined machine -> its step, once for each member that reports it."""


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
    # Admit the members that train the same run, and have followed its rollbacks.
    compatible = _reference_members(members)
    rollbacks = _reported_rollbacks(compatible)
    if decision := _check_fingerprint(me, compatible[0]) or _check_rollbacks(me, rollbacks, work):
        return decision
    admitted = [m for m in compatible if not _check_rollbacks(m, rollbacks, work) and _is_in_range(m, rules, work)]

    # Verify that their histories and states agree.
    credible = agreeing_members(admitted) if rules.reproducible else admitted
    if decision := _check_divergence(me, admitted, credible, rollbacks, rules, tensor_hashes or {}):
        return decision
    if decision := _check_stopping(me, credible):
        return decision

    # Choose the history that the run continues.
    up_to_date, behind = _choose_history([m for m in credible if not m.stopping])

    # Exclude the groups that compute other results than their peers.
    groups = _exclude(me, up_to_date, behind, rules)
    if not isinstance(groups, RemainingGroups):
        return groups

    # Leave out the groups that can't reach the others, or whose links would make the step longer.
    groups = leave_out(groups, rules, work)

    # Make sure that the leader has what the main process had.
    groups = groups if work else keep_lagging_leader(groups, rules)
    if decision := _check_leader(me, groups, rules, rollbacks):
        return decision

    # Plan the next step, unless the run must wait for more groups.
    if decision := _check_lost_state(groups, admitted, work) or _check_attendance(groups, admitted, rules, work):
        return decision
    return plan_next_step(me, groups, rules, work)


# --- Admit -----------------------------------------------------------------------------------------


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


def _check_fingerprint(me: MemberInfo, reference: MemberInfo) -> Leave | None:
    """Return the rejection of a group whose fingerprint differs from the run's, else None."""
    if me.fingerprint == reference.fingerprint:
        return None
    mismatch = describe_difference(me.fingerprint, reference.fingerprint)
    hint = semi_sync_hint(me.fingerprint, reference.fingerprint)
    return Leave(f"rejected by the run: {mismatch}{hint}", retryable=False)


def semi_sync_hint(local: Mapping[str, str], peer: Mapping[str, str]) -> str:
    """Return an error message suffix that suggests mixed hardware or semi-synchronous training, or "".

    These help if the two groups' run fingerprints differ only in hardware, rank count or torch version.
    """
    differing = {key for key in local.keys() & peer.keys() if local[key] != peer[key]}
    if PADDING in differing:  # which changes the rounded batches too
        differing.discard(ROUNDED_BATCHES)
    if not differing.isdisjoint(BATCH_KEYS):  # the rounded batches tell whether that is only rounding
        differing.discard(STORED_SAMPLES)
    if differing <= {INITIAL_STATE} or differing - HARDWARE_KEYS:
        return ""
    if differing <= ROUNDING_KEYS:
        return f"; to train with different GPU or CPU types, restart all groups with --{MIXED_HARDWARE}"
    return "; heterogeneous hosts can train together in semi-synchronous mode: see `outlast docs semi-sync`"


def _reported_rollbacks(members: Sequence[MemberInfo]) -> ReportedRollbacks:
    rollbacks: dict[str, list[int]] = {}
    for member in members:
        for key, step in member.rollbacks.items():
            rollbacks.setdefault(key, []).append(step)
    return rollbacks


def _check_rollbacks(
    member: MemberInfo, rollbacks: ReportedRollbacks, work: "LeaseTable | None"
) -> Leave | RollBack | None:
    """Return the decision for a group whose machine is quarantined, or that has missed a rollback, else None."""
    own_reports = 1 if member.machine in member.rollbacks else 0
    if len(rollbacks.get(member.machine, ())) > own_reports:
        problem = f"{member.machine} is quarantined for silent data corruption in this run"
        return Leave(f"{problem}; {HARDWARE_HINT}", retryable=False)
    unknown = {key: steps[0] for key, steps in rollbacks.items() if key not in member.rollbacks}
    # Semi-synchronous members count rounds, which can't be compared with the step of a rollback.
    missed = {key: step for key, step in unknown.items() if member.step > (0 if work else step)}
    return RollBack(min(missed.values()), {key: key for key in missed}) if missed else None


def _is_in_range(member: MemberInfo, rules: ProtocolRules, work: "LeaseTable | None") -> bool:
    """Return whether the step and the microbatches that a member reports exist in this run."""
    if not work and member.step > rules.steps:
        return False
    num_microbatches = rules.num_microbatches + rules.num_validation_microbatches_after(member.step)
    return all(microbatch < num_microbatches for microbatch in member.held)


# --- Verify ----------------------------------------------------------------------------------------


def _check_divergence(
    me: MemberInfo,
    admitted: Sequence[MemberInfo],
    credible: Sequence[MemberInfo],
    rollbacks: ReportedRollbacks,
    rules: ProtocolRules,
    tensor_hashes: Mapping[str, str],
) -> Leave | RollBack | None:
    """Return whether `me` must roll back or exit because a group's state differs from the majority's, else None."""
    tensor_suffix = name_diverged_tensor(me, admitted, tensor_hashes) if len(credible) < len(admitted) else ""
    if rules.verifies and (divergence := find_divergence(admitted, credible, rollbacks)):
        if divergence.keys.get(me.name) == me.machine:
            problem = f"{me.machine} diverged from its peers twice{tensor_suffix}"
            return Faulty(f"{problem}; {HARDWARE_HINT}", retryable=False)
        hosts = {key for key in divergence.keys.values() if is_host_key(key)}
        quarantine = plan_quarantine(hosts, max(m.step for m in admitted), admitted, rules, divergence.step)
        return RollBack(quarantine.step, divergence.keys, tensor_suffix + quarantine.detail, quarantine.suspects)
    if me in credible:
        return None
    value_suffixes = (difference_suffix(me.values, m.values) for m in admitted if m.step == me.step)
    suffix = next(filter(None, value_suffixes), tensor_suffix)
    if me.first_update:
        return Leave(f"step {me.step}: {IMPURE_UPDATE_MESSAGE}{suffix}", retryable=False)
    return Leave(f"{me.name} diverged from its peers at step {me.step}{suffix}", retryable=True)


def _check_stopping(me: MemberInfo, credible: Sequence[MemberInfo]) -> Verify | Finish | None:
    """Let a stopping group finish once all groups at its step have compared their state hashes with it.

    If it is the leader, the others request another quorum, in which they say what they lack after its last report.
    """
    stopping_steps = {m.step for m in credible if m.stopping and m.state_hash}
    if unhashed := [m for m in credible if m.step in stopping_steps and not m.state_hash]:
        return Verify(hashes=me in unhashed)
    if me.stopping:
        return Finish(is_leader=False, reason="no peer contradicts this group's state")
    return Verify(is_leader_leaving=True) if any(m.stopping and m.leads for m in credible) else None


# --- Choose a history ------------------------------------------------------------------------------


def _choose_history(members: Sequence[MemberInfo]) -> tuple[list[MemberInfo], list[MemberInfo]]:
    """Return the groups whose history the run continues, and those that are behind, each sorted by name.

    The history with the most work wins, then the one that most groups have, then that of the first name.
    """
    members = sorted(members, key=lambda m: m.name)
    most_work = max((m.trained, m.step) for m in members)
    candidates = [m for m in members if (m.trained, m.step) == most_work]
    candidates = [m for m in candidates if not m.needs_snapshot] or candidates
    votes = Counter(m.lineage for m in candidates)
    lineage = min(candidates, key=lambda m: (-votes[m.lineage], m.name)).lineage
    up_to_date = {m.name: m for m in candidates if m.lineage == lineage}
    return list(up_to_date.values()), [m for m in members if m.name not in up_to_date]


# --- Exclude ---------------------------------------------------------------------------------------


def _exclude(
    me: MemberInfo, active: Sequence[MemberInfo], behind: Sequence[MemberInfo], rules: ProtocolRules
) -> RemainingGroups | Wait | Leave | RollBack:
    """Return the groups that may take part in the next attempt, or the decision for `me` if it can't continue."""
    step = active[0].step

    outvoted = _with_other_items(active)
    if me in outvoted:
        return Leave(f"step {step + 1}: {OTHER_ITEMS}", retryable=bool(rules.nondeterminism))
    active = [m for m in active if m not in outvoted]

    # If two computations of a microbatch have different hashes, their summaries may explain that.
    verdict = None if rules.nondeterminism else compare_summaries([(m.gradient_hashes, m.summaries) for m in active])
    if verdict and verdict.is_rounding:
        return Wait(OTHER_ROUNDING)

    if rules.recheck_after_heal and not verdict:
        badly_healed = _with_failed_heal_check(active)
        if me.name in badly_healed:
            return _reject_healed_group(me, badly_healed[me.name])
        active = [m for m in active if m.name not in badly_healed]

    verdict = verdict or compare_hashes({} if rules.nondeterminism else {m.name: m.gradient_hashes for m in active})
    faulty_machines = {m.machine for m in active if m.name in verdict.faulty}  # other groups may share one
    faulty = {m.name: m.machine for m in active if m.machine in faulty_machines}
    if decision := _check_corruption(me, active, behind, verdict, faulty, rules):
        return decision
    unchecked = [m.unchecked for m in active if m.unchecked]
    active = [m for m in active if m.name not in faulty]
    if not active:
        machines = " and ".join(sorted(faulty.values()))
        return Wait(f"silent data corruption on {machines}, and no other group is at step {step}")

    return RemainingGroups(active, behind, verdict.disputed, faulty, unchecked)


def _with_other_items(active: Sequence[MemberInfo]) -> list[MemberInfo]:
    """Return the members whose items had other results than most. In a tie, one that has just healed loses."""
    begun = [m for m in active if m.items_hash is not None]
    votes = Counter(m.items_hash for m in begun)
    best = min(begun, key=lambda m: (-votes[m.items_hash], m.untried, m.name), default=None)
    return [m for m in begun if best and m.items_hash != best.items_hash]


def _with_failed_heal_check(active: Sequence[MemberInfo]) -> Mapping[str, int]:
    """Return name -> microbatch for the groups that have just healed, and don't reproduce a peer's gradient."""
    healed = {m.name: m.gradient_hashes for m in active if m.untried}
    return failed_heal_checks(healed, [m.gradient_hashes for m in active if not m.untried])


def _reject_healed_group(me: MemberInfo, microbatch: int) -> Leave:
    problem = f"step {me.step + 1}: after healing, microbatch {microbatch} of the step {UNREGISTERED_STATE}"
    return Leave(problem if me.summaries else problem + required_error_suffix(), retryable=False)


def _check_corruption(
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


# --- Change the leader -----------------------------------------------------------------------------


def _check_leader(
    me: MemberInfo, groups: RemainingGroups, rules: ProtocolRules, rollbacks: ReportedRollbacks
) -> Verify | AwaitLeader | Reload | None:
    """Return what `me` does before the lead can move, or None if it goes on."""
    left_out = [m for m, _ in groups.left_out]
    if me in left_out or groups.lagging_leader or any(m.leads for m in groups.active):
        return None
    if any(m.leads for m in left_out):  # the next quorum waits until it has stored its files
        absences = tuple(absence for _, absence in groups.left_out)
        return Verify(is_leader_leaving=True, left_out=absences if me.name == groups.leader else ())
    return check_successor(groups.active, rules, rollbacks)


# --- Wait for more groups --------------------------------------------------------------------------


def _check_lost_state(
    groups: RemainingGroups, admitted: Sequence[MemberInfo], work: "LeaseTable | None"
) -> Wait | Leave | None:
    """Keep fresh groups from starting at step 0 if the run is known to have committed steps, else return None."""
    num_committed = max(m.floor for m in admitted)
    may_have_missed = 1 if any(m.ran for m in admitted) else 0  # a group that has run may have missed the first commit
    if groups.step > 0 or num_committed <= may_have_missed:
        return None
    noun = "rounds" if work else "steps"
    problem = f"{noun} 1 to {num_committed} of this run were committed, but no live group has that state"
    if max(m.num_quorums for m in admitted) > LOST_STATE_WAIT_QUORUMS:
        remedy = "unless the run has finished elsewhere, bring back a group that has it, or use a new run directory"
        return Leave(f"{problem}; {remedy}", retryable=False)
    return Wait(problem)


def _check_attendance(
    groups: RemainingGroups, admitted: Sequence[MemberInfo], rules: ProtocolRules, work: "LeaseTable | None"
) -> Wait | None:
    """Wait if fewer groups than the minimum are present, or if more are expected at the start, else return None.

    Joiners wait too, because a waiting group serves no state.
    """
    is_done = groups.are_done(rules, work)
    num_present = len(groups.active) + len(groups.joiners)
    if is_done and not groups.joiners:
        return None
    if not is_done and num_present < rules.min_groups:
        return Wait(f"{num_present} of at least {rules.min_groups} groups are present")
    is_starting = not any(m.ran or m.absences or m.num_quorums > START_WAIT_QUORUMS for m in admitted)
    if is_starting and num_present < rules.num_groups:
        return Wait(f"{num_present} of {rules.num_groups} groups have started; waiting briefly for the rest")
    return None
