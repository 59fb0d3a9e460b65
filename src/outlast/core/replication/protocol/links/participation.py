"""The choice of the groups that take part in a step, as a pure function of what they report about their links.

A group takes part unless it can't reach one that does, or makes steps more than a tenth longer. It is then *left out*:
the others neither wait for it nor give it work, and it probes its paths until its return pays (`absence.py`).

*Participants* have taken part since their last probe, and report their real exchanges. *Candidates* have just arrived
or are left out. They never displace a participant before they have taken part themselves.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from outlast.core.replication.protocol.links.step_time import Path, StepModel, StepTime
from outlast.core.replication.protocol.member_info import BUCKET, MemberInfo, ProtocolRules

MAX_SLOWDOWN = 1.1
"""How many times as long a group may make the steps."""
MIN_COST_S = 0.05
"""A group may always make a step this much longer. TCP's delayed acknowledgments hide smaller differences."""
RETURN_FACTOR = 0.9
"""Multiplies `MAX_SLOWDOWN` for each time that a group was recently left out, because a probe can be optimistic."""
TRIAL_S = 15.0
"""If the others lose less time than this by it, a new group that could share their work is tried with real steps."""
TRUSTED_RATE = 5e7
"""Such a group is also tried if its probe reaches this many bytes per second, which a busy peer's CPU may limit."""
MAX_ESTIMATES = 4
"""For how many of the groups with the slowest links the effect of leaving them out is estimated at a time."""
MAX_REPLAY_LOAD = 0.7
"""The fraction of a step within which a lagging group must fetch an update in order to gain on its peers."""
FAILURES_BEFORE_TURNS = 3
"""The failed attempts in a row after which groups that use NCCL are left out in turn."""


@dataclass(frozen=True)
class Absence:
    """Why a group is left out.

    Attributes:
        name: The group's member name.
        broken_paths: The paths between it and the groups that take part that can't be used -> what has happened.
        send_rate: The bytes per second that its link sends, or 0 if that is unknown.
        receive_rate: The same for receiving.
        step_s: The expected duration of a step without it, or 0 if its speed isn't the reason.
        step_with_s: The same with it.
        follows: Whether it replays the updates in the background, so that it can take over.
    """

    name: str
    broken_paths: Mapping[Path, str] = field(default_factory=dict)
    send_rate: float = 0.0
    receive_rate: float = 0.0
    step_s: float = 0.0
    step_with_s: float = 0.0
    follows: bool = False


def find_absences(
    up_to_date: Sequence[MemberInfo], behind: Sequence[MemberInfo], model: StepModel | None, rules: ProtocolRules
) -> list[Absence]:
    """Return the groups that the next attempt leaves out. At least one that is up to date remains.

    Args:
        up_to_date: The groups that could take part now, sorted by name.
        behind: The groups that would have to catch up first, sorted by name.
        model: Estimates step times. Without it, only groups that can't connect are left out.
        rules: The protocol's settings.
    """
    min_groups = max(1, rules.min_groups)
    participants = [m for m in up_to_date if not m.is_candidate] or [up_to_date[0]]
    candidates = [m for m in (*up_to_date, *behind) if m.is_candidate and m is not participants[0]]
    unprobed = [m.name for m in behind if not m.is_candidate]
    broken = _broken_paths([*participants, *candidates])
    if len(participants) + len(candidates) + len(unprobed) <= min_groups or not (broken or model or rules.uses_nccl):
        return []

    chosen = _without_broken_paths(participants, broken, max(1, min_groups - len(candidates) - len(unprobed)))
    if rules.uses_nccl and len(chosen) == len(participants) > min_groups:
        chosen = _without_next_in_turn(participants)
    is_measured = model and len(chosen) == len(participants) > 1 and _have_measured_together(participants)
    if model and is_measured:
        model = model.calibrated(chosen, min(m.wait_us for m in participants) / 1e6)
        chosen = _without_slow_links(participants, model, min_groups)

    def preference(member: MemberInfo) -> tuple[bool, float]:
        return bool(_paths_between(member.name, chosen, broken)), -model.network.rate(member.name) if model else 0

    for member in sorted(candidates, key=preference):
        is_needed = len(chosen) + len(unprobed) < min_groups
        can_connect = not _paths_between(member.name, chosen, broken)
        if is_needed or (can_connect and (not model or _pays(member, chosen, model, bool(is_measured)))):
            chosen.append(member.name)
    return [_describe(m, chosen, broken, model) for m in (*participants, *candidates) if m.name not in chosen]


# Paths that can't be used --------------------------------------------------------------------------


def _broken_paths(members: Sequence[MemberInfo]) -> dict[Path, str]:
    """Return the paths between these members on which a connection has just failed, with what has happened."""
    names = {m.name for m in members}
    broken: dict[Path, str] = {}
    for m in members:
        if BUCKET in m.unreachable:  # which is its path to everybody
            broken |= {(other, m.name): m.unreachable[BUCKET] for other in names - {m.name}}
        broken |= {(m.name, peer): problem for peer, problem in m.unreachable.items() if peer in names}
        broken |= {(peer, m.name): problem for peer, problem in m.unreachable_from.items() if peer in names}
    return broken


def _paths_between(name: str, others: Collection[str], broken: Mapping[Path, str]) -> dict[Path, str]:
    """Return the broken paths that lead from a member to some others, or back."""
    return {path: problem for path, problem in broken.items() if name in path and not {*path}.isdisjoint(others)}


def _without_broken_paths(members: Sequence[MemberInfo], broken: Mapping[Path, str], min_groups: int) -> list[str]:
    """Return the members that remain once no broken path is left between them.

    The one with the most broken paths goes first. In a tie it is the one that also can't reach candidates, or else the
    one that was called, and not the leader.
    """
    all_ends = Counter(name for path in broken for name in path)
    remaining = [m.name for m in members]
    while len(remaining) > min_groups and (paths := [path for path in broken if {*path} <= {*remaining}]):
        ends = Counter(name for path in paths for name in path)
        called = Counter(receiver for _, receiver in paths)
        remaining.remove(max(remaining, key=lambda name: (ends[name], all_ends[name], called[name], name)))
    return remaining


def _without_next_in_turn(members: Sequence[MemberInfo]) -> list[str]:
    """Return the members without one, in turn, if their attempts keep failing. No probe can test NCCL's own paths."""
    has_just_returned = any(m.absences and m.catch_ups for m in members)
    allowed_failures = 1 if has_just_returned else FAILURES_BEFORE_TURNS
    turn = min(m.failures for m in members) - allowed_failures
    order = sorted(members, key=lambda m: (-m.absences, -m.failures, m.name))
    return [m.name for m in members if turn < 0 or m is not order[turn % len(order)]]


# Slow links ----------------------------------------------------------------------------------------


def _have_measured_together(members: Sequence[MemberInfo]) -> bool:
    """Return whether the members' measurements are from recent steps of exactly these members."""
    names = {m.name for m in members}
    return all(m.wait_us and not m.failures and m.send_rates.keys() <= names for m in members)


def _is_acceptable(step_s: float, shortest_s: float, slowdown: float = MAX_SLOWDOWN) -> bool:
    return step_s <= max(slowdown * shortest_s, shortest_s + MIN_COST_S)


def _without_slow_links(members: Sequence[MemberInfo], model: StepModel, min_groups: int) -> list[str]:
    """Return the most members whose steps take at most a tenth longer than those of the fastest subset."""
    names = [m.name for m in members]
    expected = model.estimate(names)
    current = replace(expected, exchange_s=min(expected.exchange_s, min(m.wait_us for m in members) / 1e6))
    if _is_acceptable(current.total_s, current.compute_s):  # fewer groups wouldn't compute faster
        return names
    order = _order_of_leaving(members, model)
    subsets = [(order, current), *_ever_smaller_subsets(order, current, model, min_groups)]
    shortest_s = min(time.total_s for _, time in subsets)
    return next(sorted(subset) for subset, time in subsets if _is_acceptable(time.total_s, shortest_s))


def _order_of_leaving(members: Sequence[MemberInfo], model: StepModel) -> list[str]:
    """Return the members' names, beginning with the slowest link. Of about equal ones, the leader's comes last.

    The path between two hosts doesn't show whose link is slow. A member's last probe may, if it has found faster
    paths to other hosts. Otherwise the member stays that was there first, and so has made no probe.
    """
    leader = next((m for m in members if not m.untried), members[0])
    network = model.network
    has_two_hosts = len({network.link(m.name) for m in members}) == 2

    def value(member: MemberInfo) -> tuple[float, ...]:
        is_beside_leader = network.link(member.name) == network.link(leader.name)
        if has_two_hosts:
            is_faster = member.probed_rate > 2 * network.rate(leader.name)
            return is_faster, not member.probed_rate, is_beside_leader, member is leader
        return network.rate(member.name) * (1.5 if is_beside_leader else 1), member is leader

    return [m.name for m in sorted(members, key=value)]


def _ever_smaller_subsets(
    names: Sequence[str], time: StepTime, model: StepModel, min_groups: int
) -> list[tuple[list[str], StepTime]]:
    """Leave out one group after another, each time the one without which a step is shortest, and return the subsets.

    Args:
        names: The groups, in the order in which they should leave if it makes no difference.
        time: The duration of a step with all of them.
        model: Estimates step times.
        min_groups: The size of the smallest subset.
    """
    subsets = list[tuple[list[str], StepTime]]()
    shortest_s = time.total_s
    while len(names) > min_groups and time.compute_s < shortest_s:
        on_slow_path = {name for path in model.network.slow_paths for name in path if {*path} <= {*names}}
        suspects = [name for name in names if name in on_slow_path][:MAX_ESTIMATES]
        leaving = [name for i, name in enumerate(names) if i < MAX_ESTIMATES or name in suspects]
        options = [[name for name in names if name != other] for other in leaving]
        times = [model.estimate(option) for option in options]
        fastest_s = min(each.total_s for each in times)
        names, time = next(pair for pair in zip(options, times, strict=True) if pair[1].total_s <= 1.05 * fastest_s)
        subsets.append((names, time))
        shortest_s = min(shortest_s, time.total_s)
    return subsets


def _pays(member: MemberInfo, chosen: Sequence[str], model: StepModel, is_calibrated: bool) -> bool:
    """Return whether a candidate should join the chosen ones."""
    if not (is_calibrated or member.was_slow):  # what is unknown counts in a new group's favor
        model = replace(model, overlap_s=model.backward_s * (1 - 1 / model.sizes.num_chunks))
    slowdown = MAX_SLOWDOWN * RETURN_FACTOR**member.absences
    without = model.estimate(chosen)
    joined = min(
        model.estimate([*chosen, member.name]), _with_neighbors(member, chosen, model), key=lambda t: t.total_s
    )
    if _is_acceptable(joined.total_s, without.total_s, slowdown):
        return True
    copy_s = model.sizes.state_bytes / model.network.download_rate(member.name, chosen)
    trial_s = copy_s + 3 * (joined.total_s - without.total_s)
    is_worth_trying = trial_s < TRIAL_S or model.network.rate(member.name) > TRUSTED_RATE
    if is_worth_trying and not member.was_slow and joined.compute_s < 0.95 * without.compute_s:
        return True
    return _shortest_with_waiting_s(member, chosen, model) < 0.75 * slowdown * without.total_s


def _with_neighbors(member: MemberInfo, chosen: Sequence[str], model: StepModel) -> StepTime:
    """Return the duration of a step that a group joins together with the other groups on its host."""
    network = model.network
    link = network.link(member.name)
    in_quorum = [name for name in model.paces if network.link(name) == link]
    joining = sorted({*in_quorum, *member.waiting_neighbors} - {*chosen})
    network = replace(network, links={**network.links, **dict.fromkeys(joining, link)})
    paces = {**dict.fromkeys(joining, model.paces[member.name]), **model.paces}
    return replace(model, network=network, paces=paces).estimate([*chosen, *joining])


def _shortest_with_waiting_s(member: MemberInfo, chosen: Sequence[str], model: StepModel) -> float:
    """Return the shortest step that includes a group, if the other groups that are left out joined too.

    A group may pay only together with others, or in place of a slow one that happens to have the state. The others
    aren't in the quorum, but this one has probed them. Those with the fastest paths are assumed to be like it.
    """
    fastest = max(member.waiting_rates.values(), default=0)
    others = [name for name, rate in member.waiting_rates.items() if rate > fastest / 2 and name not in chosen]
    if not others:
        return math.inf
    network = model.network
    joining = [member.name, *others]
    rates = dict.fromkeys(map(network.link, joining), sum(member.waiting_rates.values()))
    network = replace(
        network, send_rates={**network.send_rates, **rates}, receive_rates={**network.receive_rates, **rates}
    )
    model = replace(model, network=network, paces={**model.paces, **dict.fromkeys(others, model.paces[member.name])})
    staying = sorted(chosen, key=network.rate)
    return min(model.estimate([*staying[i:], *joining]).total_s for i in range(len(staying) + 1))


# Groups that lag -----------------------------------------------------------------------------------


def can_catch_up(
    member: MemberInfo, active: Sequence[MemberInfo], model: StepModel, copies_state: bool, donor: str = ""
) -> bool:
    """Return whether a lagging group would gain on the active groups, if it fetches from all or from one `donor`.

    It must fetch updates faster than they are made. And if it `copies_state`, its donors must still have the updates
    that it misses meanwhile.
    """
    sizes = model.sizes
    step_bytes = _bytes_per_step(member, active, model, donor)
    if sizes.update_bytes > MAX_REPLAY_LOAD * step_bytes:
        return False
    return not copies_state or sizes.state_bytes < sizes.num_cached * step_bytes


def can_replay_within_step(member: MemberInfo, active: Sequence[MemberInfo], model: StepModel) -> bool:
    """Return whether a lagging group fetches all the updates that it has missed in less time than a step takes."""
    num_missed = active[0].step - member.step
    return num_missed * model.sizes.update_bytes < _bytes_per_step(member, active, model)


def _bytes_per_step(member: MemberInfo, active: Sequence[MemberInfo], model: StepModel, donor: str = "") -> float:
    """Return what a lagging group can download while the active groups make one step."""
    names = [m.name for m in active]
    step_s = model.estimate(names).total_s
    if member.is_candidate:  # otherwise the measured steps include the time that it has cost
        step_s = max(step_s, min(m.step_us for m in active) / 1e6)
    return step_s * model.network.download_rate(member.name, [donor] if donor else names)


def _describe(
    member: MemberInfo, chosen: Sequence[str], broken: Mapping[Path, str], model: StepModel | None
) -> Absence:
    name = member.name
    if (paths := _paths_between(name, chosen, broken)) or model is None:
        return Absence(name, paths)
    network = model.network
    link = network.link(name)
    send_rate, receive_rate = network.send_rates.get(link, 0.0), network.receive_rates.get(link, 0.0)
    step_s, step_with_s = model.estimate(chosen).total_s, model.estimate([*chosen, name]).total_s
    return Absence(name, {}, send_rate, receive_rate, step_s, step_with_s)
