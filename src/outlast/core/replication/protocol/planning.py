"""The last stage of `quorum.decide`: what each of the remaining groups does in the next step."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_high
from typing import TYPE_CHECKING

from outlast.core.events.suspect_steps import UncheckedWork, merge
from outlast.core.gradients.float.shares import Transfer
from outlast.core.replication.protocol.decisions import Attempt, Finish, Heal, Replay, SitOut, process_group_id
from outlast.core.replication.protocol.division.assignment import accept_held
from outlast.core.replication.protocol.division.balancing import balance, computing_order, may_balance
from outlast.core.replication.protocol.division.pace import SizeModel, common_model
from outlast.core.replication.protocol.division.piece_costs import max_early_pieces
from outlast.core.replication.protocol.division.piece_ranges import early_pieces, pieces_in_order
from outlast.core.replication.protocol.division.splitting import Division, divide_step
from outlast.core.replication.protocol.leadership import choose_leader, has_missed_own_update
from outlast.core.replication.protocol.links.participation import (
    Absence,
    can_catch_up,
    can_replay_within_step,
    find_absences,
)
from outlast.core.replication.protocol.links.step_time import StepModel
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.core.replication.protocol.quarantine import new_unchecked_work, typical_step_us
from outlast.core.replication.protocol.recheck import GroupLoad, Recheck, heal_checks, plan_rechecks

if TYPE_CHECKING:
    from outlast.core.replication.protocol.leases import LeaseTable

MAX_HEALS = 3  # failed heals after which a group gives up, and the others stop waiting for it
MAX_DONORS = 4  # maximum number of groups that serve their state to lagging peers
MAX_CATCH_UPS = 3  # catch-up passes in the background, after which the peers wait for the lagging group


@dataclass(frozen=True)
class RemainingGroups:
    """The groups that remain after the exclusions, and what the exclusions have found.

    Attributes:
        active: The groups that have the chosen history, sorted by name. There is at least one.
        behind: The groups that must catch up with them, sorted by name.
        disputed: See `Attempt`.
        faulty: See `Attempt`.
        unchecked: The unchecked work that the groups have reported, including those that were just excluded.
        left_out: The groups that are neither active nor behind because of their links, each with the reason.
        model: Estimates step times, if links have been measured.
        lagging_leader: The leader, if it is among the groups that are behind and can replay the update that it missed.
    """

    active: Sequence[MemberInfo]
    behind: Sequence[MemberInfo]
    disputed: frozenset[int]
    faulty: Mapping[str, str]
    unchecked: Sequence[UncheckedWork]
    left_out: Sequence[tuple[MemberInfo, Absence]] = ()
    model: StepModel | None = None
    lagging_leader: str = ""

    @property
    def step(self) -> int:
        """The number of steps that the active groups have committed."""
        return self.active[0].step

    @property
    def active_names(self) -> tuple[str, ...]:
        """The names of the active groups."""
        return tuple(m.name for m in self.active)

    @property
    def joiners(self) -> list[MemberInfo]:
        """The groups that are behind, without those that have failed to heal too often."""
        return [m for m in self.behind if m.heals < MAX_HEALS]

    @property
    def followers(self) -> list[MemberInfo]:
        """The groups that are left out, and have updates to fetch in the background."""
        state = self.step, self.active[0].lineage
        return [m for m, absence in self.left_out if absence.follows and (m.step, m.lineage) != state]

    @property
    def leader(self) -> str:
        """The group that logs and writes checkpoints in the next attempt."""
        return self.lagging_leader or choose_leader(self.active).name

    @property
    def differ_in_size(self) -> bool:
        """Whether the groups have different numbers of ranks, so that a heal must transfer full tensors."""
        return len({m.ranks for m in (*self.active, *self.behind)}) > 1

    def are_done(self, rules: ProtocolRules, work: "LeaseTable | None") -> bool:
        """Return whether the active groups have committed the run's last step or round."""
        return work.done if work else self.step == rules.steps


def plan_next_step(
    me: MemberInfo, groups: RemainingGroups, rules: ProtocolRules, work: "LeaseTable | None"
) -> Attempt | Heal | SitOut | Finish:
    """Return whether `me` is left out, catches up, finishes the run, or computes its part of the next step."""
    if absence := next((absence for m, absence in groups.left_out if m is me), None):
        return _plan_absence(me, absence, groups, rules, work)
    if me not in groups.active:
        return _plan_catch_up(me, groups, rules, work)
    if groups.are_done(rules, work) and not groups.joiners:
        reason = f"all {len(groups.active)} live groups are at the last step"
        leader = groups.leader
        names = tuple(m.name for m in sorted(groups.active, key=lambda m: (m.name != leader, m.is_candidate)))
        return Finish(is_leader=leader == me.name, reason=reason, active=names)
    return _plan_attempt(me, groups, rules, work)


def keep_lagging_leader(groups: RemainingGroups, rules: ProtocolRules) -> RemainingGroups:
    """Return the groups of a synchronous step, with a leader that stays one although it has missed an update."""
    for m in groups.joiners:
        if has_missed_own_update(m, groups.active) and _replay_donors(m, groups.active, rules):
            return replace(groups, lagging_leader=m.name)
    return groups


# --- Groups that are left out ----------------------------------------------------------------------


def leave_out(groups: RemainingGroups, rules: ProtocolRules, work: "LeaseTable | None") -> RemainingGroups:
    """Return the groups once those with bad links are left out; see `links/participation.py`."""
    model = StepModel.from_reports(groups.active, groups.behind, rules)
    absences = {absence.name: absence for absence in find_absences(groups.active, groups.behind, model, rules)}
    if groups.are_done(rules, work):  # so no exchange is left that the active groups could delay
        absences = {m.name: absences[m.name] for m in groups.behind if m.name in absences}
    members = [m for m in (*groups.active, *groups.behind) if m.name in absences]
    groups = replace(
        groups,
        active=[m for m in groups.active if m.name not in absences],
        behind=[m for m in groups.behind if m.name not in absences],
        model=model,
    )
    left_out = [
        (m, replace(absences[m.name], follows=_can_follow(m, absences[m.name], groups, rules))) for m in members
    ]
    return replace(groups, left_out=left_out)


def _can_follow(member: MemberInfo, absence: Absence, groups: RemainingGroups, rules: ProtocolRules) -> bool:
    """Return whether a group that is left out can keep up by replaying the updates, and still has a reason to."""
    if absence.broken_paths or not groups.model or rules.mixed_hardware or member.catch_ups >= MAX_CATCH_UPS:
        return False
    copies_state = not _replay_donors(member, groups.active, rules)
    can_keep_up = can_catch_up(member, groups.active, groups.model, copies_state, donor=groups.leader)
    return can_keep_up and groups.step < rules.steps - 1


def _plan_absence(
    me: MemberInfo, absence: Absence, groups: RemainingGroups, rules: ProtocolRules, work: "LeaseTable | None"
) -> SitOut:
    """Return what a group does until its next quorum, if it is left out."""
    active = {m.name: m.address for m in groups.active}
    waiting = {name: address for name, address in groups.active[0].waiting.items() if name not in (me.name, *active)}
    catch_up = None
    if me in groups.followers:
        catch_up = _plan_catch_up(me, groups, rules, work)
        if isinstance(catch_up, Replay):
            catch_up = replace(catch_up, donors={m.name: m.address for m in _donors_of_follower(me, groups, rules)})
    return SitOut(absence, active, waiting, _probe_bytes(groups.active), catch_up)


def _donors_of_follower(member: MemberInfo, groups: RemainingGroups, rules: ProtocolRules) -> list[MemberInfo]:
    """Return whose updates a group that is left out replays. Only the leader's have the main process's values."""
    donors = _replay_donors(member, groups.active, rules)
    return [m for m in donors if m.name == groups.leader] or donors


def _probe_bytes(active: Sequence[MemberInfo]) -> int:
    """Return about what an all-reduce would send on each path if one more group took part."""
    sizes = active[0].sizes
    return sizes.term_bytes // (len(active) + 1) if sizes else 0


# --- Groups that are behind ------------------------------------------------------------------------


def _plan_catch_up(me: MemberInfo, groups: RemainingGroups, rules: ProtocolRules, work: "LeaseTable | None") -> Heal:
    """Return how a lagging group catches up: by replaying cached updates if it can, or else by copying the state."""
    active = groups.active
    assignment = _divide(groups, rules, work).assignment
    replay_donors = _replay_donors(me, active, rules)
    peers_wait = _must_peers_wait(me, groups, rules, work, copies_state=not replay_donors)
    has_only_missed_updates = me.ran and replay_donors
    own_microbatches = assignment.get(me.name, frozenset())
    decision_type = Replay if replay_donors else Heal
    return decision_type(
        donors={m.name: m.address for m in replay_donors or active[:MAX_DONORS]},
        step=groups.step,
        lineage=active[0].lineage,
        away=not peers_wait,
        reason=f"{active[0].name} is at step {groups.step}, this group at {me.step}",
        microbatches=own_microbatches,
        worthwhile_s=_worthwhile_heal_s(len(own_microbatches), active, assignment),
        unsharded=groups.differ_in_size,
        active=groups.active_names,
        must_probe=bool(me.heals) or not (me.is_candidate or has_only_missed_updates),
        probe_bytes=_probe_bytes(active),
        leads=me.name == groups.lagging_leader,
    )


def _must_peers_wait(
    me: MemberInfo, groups: RemainingGroups, rules: ProtocolRules, work: "LeaseTable | None", copies_state: bool
) -> bool:
    """Return whether the active groups wait for a lagging group's next pass, instead of training on meanwhile."""
    max_catch_ups = 1 if work else MAX_CATCH_UPS  # one semi-synchronous pass follows the peers to the newest round
    if me.catch_ups >= max_catch_ups or rules.mixed_hardware or me.name == groups.lagging_leader:
        return True
    if len(groups.active) < rules.min_groups or groups.are_done(rules, work):
        return True
    if groups.model is None or not (me.is_candidate and me.receive_rates):
        return False
    # If the peers go on, the group is a step behind again after even the shortest pass.
    is_last_pass = not copies_state and can_replay_within_step(me, groups.active, groups.model)
    return is_last_pass or not can_catch_up(me, groups.active, groups.model, copies_state)


def _worthwhile_heal_s(
    num_microbatches: int, active: Sequence[MemberInfo], assignment: Mapping[str, frozenset[int]]
) -> float:
    """Return the longest heal after which a joiner computes its `num_microbatches` before its peers would."""
    own_work_s = max(len(assignment[m.name] - m.held) * m.pace for m in active) / 1e6
    microbatch_s = max(m.pace for m in active) / 1e6
    can_split = all(m.split and m.split.pays_at(m.pace) for m in active)
    num_indivisible = 1 if can_split else active[0].term_size
    num_per_peer = math.ceil(num_microbatches / num_indivisible / len(active)) * num_indivisible
    return own_work_s + (num_per_peer - num_microbatches) * microbatch_s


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


# --- Groups that are up to date --------------------------------------------------------------------


def _plan_attempt(me: MemberInfo, groups: RemainingGroups, rules: ProtocolRules, work: "LeaseTable | None") -> Attempt:
    """Return the next attempt at a step, as the active group `me` takes part in it."""
    active = groups.active
    joiners = groups.joiners
    division = _divide(groups, rules, work)
    recheck_fraction = 0.0 if groups.disputed else rules.recheck
    checks = _rechecks(active, division.assignment, division.accepted, groups.step, rules, recheck_fraction)

    # Groups hash their state when a checkpoint is due. Equal hashes have just verified it.
    all_have_hashed = all(m.state_hash for m in active)
    is_verified = len(active) == 1 or all_have_hashed
    # Idle groups needn't wait for a whole share while a peer finds out that they may help with it.
    only_checks = division.checks_order and not all(division.assignment.values()) and not any(m.held for m in active)
    exchanges = not joiners and not groups.disputed and not all_have_hashed and not only_checks
    unchecked = list(groups.unchecked)
    if exchanges and not work:
        unchecked.append(new_unchecked_work(active, division.assignment, checks, rules.num_microbatches))

    replaying = (
        *(m.name for m in joiners if _replay_donors(m, active, rules)),
        *(m.name for m in groups.followers if me in _donors_of_follower(m, groups, rules)),
    )
    fetching = tuple(m.name for m in (*joiners, *groups.followers) if not _replay_donors(m, active, rules))
    size_model = common_model(m.size_model for m in active)
    is_complete_step = not (only_checks or groups.are_done(rules, work))
    return Attempt(
        active=groups.active_names,
        assignment=division.assignment,
        drop=bool(me.held) and me.name not in division.accepted,
        connect=not _share_process_group(active),
        exchange=exchanges,
        joiners=fetching if me in active[:MAX_DONORS] else (),
        store=active[0].store,
        leader=groups.leader,
        reason=_describe_attempt(groups, division),
        lanes=me.ranks if len({m.ranks for m in active}) == 1 else 1,
        unsharded=groups.differ_in_size,
        longest_s=_longest_work_s(_paces_by_kind(groups, work), division.assignment),
        checks=checks,
        disputed=groups.disputed,
        faulty=groups.faulty,
        machines={m.name: m.machine for m in active},
        replaying=replaying,
        verified=is_verified,
        checkpoint=all_have_hashed,
        hash_next=any(m.state_hash for m in active) and not is_verified,
        rollbacks={key: step for m in active for key, step in m.rollbacks.items()},
        unchecked=merge(*unchecked),
        step_us=typical_step_us(active),
        exchange_us=min(m.exchange_us for m in active) if len(active) > 1 and not work else 0,
        pace=min((m.pace for m in active if m.pace), default=0),
        is_split=division.is_split,
        checks_order=division.checks_order,
        only_checks=only_checks,
        split_obstacle=division.obstacle,
        split_limit=division.split_limit,
        size_model=size_model,
        summarizes=is_complete_step and _summarizes(groups, division, size_model, rules),
        left_out=tuple(absence for _, absence in groups.left_out),
        part_weights=_part_weights(groups, division) if exchanges else (),
    )


def _part_weights(groups: RemainingGroups, division: Division) -> tuple[int, ...]:
    """Return the relative parts of the all-reduce. Pieces need equal ones, which bound their memory."""
    if groups.model is None or division.is_split:
        return ()
    weights = groups.model.choose_weights(division.assignment)
    return tuple(weights[name] for name in groups.active_names) if len(set(weights.values())) > 1 else ()


def _summarizes(groups: RemainingGroups, division: Division, model: SizeModel | None, rules: ProtocolRules) -> bool:
    """Return whether the groups exchange the summaries of their batches, for which they wait for each other.

    They don't while they recover, so that a failing exchange can't hold up the run. A group then reads what it needs.
    """
    active = groups.active
    if groups.joiners or groups.disputed or any(m.held or m.failures or m.untried for m in active):
        return False
    shares_targets = any(m.needs_targets for m in active) and sum(m.ranks for m in active) > 1
    return shares_targets or may_balance(active, division, model, rules)


def balance_attempt(plan: Attempt, active: Sequence[MemberInfo], sizes: Sequence[int], rules: ProtocolRules) -> Attempt:
    """Return the plan for an attempt whose groups have exchanged the sizes of its batches."""
    usual = Division({}, plan.assignment, plan.is_split, plan.checks_order)
    if plan.size_model is None or not may_balance(active, usual, plan.size_model, rules):
        return plan
    division = balance(active, usual, sizes, plan.size_model, rules)
    assignment = division.assignment
    checks = _rechecks(active, assignment, {}, active[0].step, rules, rules.recheck)
    return replace(
        plan,
        assignment=assignment,
        checks=checks,
        unchecked=merge(plan.unchecked, new_unchecked_work(active, assignment, checks, rules.num_microbatches)),
        is_split=division.is_split,
        checks_order=division.checks_order,
        moved=frozenset(microbatch for name, own in assignment.items() for microbatch in own - plan.assignment[name]),
        part_weights=() if division.is_split else plan.part_weights,
    )


def plan_transfers(plan: Attempt, active: Sequence[MemberInfo], rules: ProtocolRules) -> tuple[Transfer, ...]:
    """Return the swaps in which the groups send pieces while they compute the next ones.

    A group can't receive in a swap before it has what it sends in it. So a swap has the pieces that will be complete at
    about the same time, given that all groups finish together. If a group holds microbatches of an earlier attempt,
    there are no such swaps, because its peers don't know which pieces those form.
    """
    if not (plan.is_split and plan.exchange) or any(m.held for m in active):
        return ()
    limit = max_early_pieces(
        plan.assignment, rules.num_microbatches, rules.term_size, [m.split for m in active if m.split]
    )
    max_microbatches = max(map(len, plan.assignment.values()))
    by_time = defaultdict[int, dict[int, range]](dict)
    for rank, name in enumerate(plan.active):
        order = computing_order(plan.assignment[name], plan.moved, rules)
        pieces = pieces_in_order(order, rules.num_microbatches, rules.term_size)
        for piece in early_pieces(pieces, rules.term_size)[:limit]:
            num_computed = order.index(piece[-1]) + 1
            by_time[num_computed * max_microbatches // len(order)][rank] = piece
    return tuple(by_time[time] for time in sorted(by_time))


def _share_process_group(active: Sequence[MemberInfo]) -> bool:
    """Return whether exactly these groups are still connected in one process group."""
    process_groups = {m.process_group or "" for m in active}
    members_suffix = process_group_id("", [m.name for m in active])
    return len(process_groups) == 1 and process_groups.pop().endswith(members_suffix)


def _describe_attempt(groups: RemainingGroups, division: Division) -> str:
    parts = [f"{len(groups.active)} at step {groups.step}"]
    if groups.joiners:
        parts.append(f"{len(groups.joiners)} healing")
    if division.accepted:
        parts.append(f"{sum(map(len, division.accepted.values()))} microbatches kept")
    return ", ".join(parts)


def _longest_work_s(paces: Mapping[str, int], assignment: Mapping[str, frozenset[int]]) -> float:
    """Return the seconds that the slowest group in `paces` needs for its microbatches. An unknown pace is infinite."""
    durations_s = [len(assignment[name]) * pace / 1e6 if pace else math.inf for name, pace in paces.items()]
    return max(durations_s, default=0.0)


# --- Dividing the work -----------------------------------------------------------------------------


def _divide(groups: RemainingGroups, rules: ProtocolRules, work: "LeaseTable | None") -> Division:
    """Return which group computes which microbatches of the next step or round."""
    active = groups.active
    term_size = groups.active[0].term_size
    claims = {m.name: m.held for m in active if len(active) == 1 or _may_keep_held(m, rules)}
    if groups.are_done(rules, work):
        return Division(accept_held(claims), dict.fromkeys(groups.active_names, frozenset[int]()))
    if work:
        accepted = accept_held(claims)
        return Division(accepted, work.assign(accepted, groups.active_names, _paces_by_kind(groups, work)))
    # Joiners may catch up before the others finish, so they get a share unless that leaves a peer idle.
    num_spare_terms = max(0, rules.num_microbatches // term_size - len(active))
    paces = {m.name: m.pace for m in (*active, *groups.joiners[:num_spare_terms])}
    reports = [m.split for m in active]
    return divide_step(
        rules.num_microbatches, claims, paces, rules.num_validation_microbatches_after(groups.step), term_size, reports
    )


def _may_keep_held(member: MemberInfo, rules: ProtocolRules) -> bool:
    """Return False if every microbatch must be rechecked, but the member accumulated one without hashing it."""
    return rules.recheck < 1 or all(
        index in member.gradient_hashes for index in member.held if index < rules.num_microbatches
    )


def _paces_by_kind(groups: RemainingGroups, work: "LeaseTable | None") -> dict[str, int]:
    """Return for each group the median microseconds per microbatch among groups on the same type of hardware.

    The result is empty unless a semi-synchronous round follows on several types. Groups of one type get the same
    number of steps, which keeps the run reproducible.
    """
    active = groups.active
    if not work or work.done or len({m.kind for m in active}) == 1:
        return {}
    known_paces = {m.kind: [other.pace for other in active if other.kind == m.kind and other.pace] for m in active}
    return {m.name: median_high(known_paces[m.kind] or [0]) for m in active}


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
    unhashed = {index for m in active for index in accepted.get(m.name, ()) if index not in m.gradient_hashes}
    size = 1 if rules.recheck >= 1 else active[0].share_size  # then no microbatch is added to another in `p.grad`
    hashable = {m.name: {index for index in assignment[m.name] - unhashed if index % size == 0} for m in active}
    loads = {m.name: GroupLoad(len(assignment[m.name]), m.pace, _unverified_steps(m, active)) for m in active}
    scheduled = plan_rechecks(step, fraction, rules.num_microbatches, hashable, loads)
    if not rules.recheck_after_heal or step == rules.steps:
        return scheduled
    established = {m.name: (m.gradient_hashes, assignment[m.name] - m.held) for m in active if not m.untried}
    after_heal = heal_checks(rules.num_microbatches, [m.name for m in active if m.untried], established)
    return (*scheduled, *(check for check in after_heal if check not in scheduled))


def _unverified_steps(member: MemberInfo, active: Sequence[MemberInfo]) -> int:
    """Return the steps since a member's host was last verified. A group that replayed that step doesn't know of it."""
    known = (m.verified_steps[member.machine] for m in active if member.machine in m.verified_steps)
    return member.step - max(known, default=member.step)
