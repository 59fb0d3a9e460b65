"""What a group does while it is left out, and how that is reported. Like the rest of the protocol, it does no I/O.

The group is away at the lighthouse, so no quorum waits for it. From time to time it probes its paths and requests one
quorum, in which `participation.py` decides again. In between it either replays the updates (`Replica.catch_up`), or
waits. It asks sooner if one of the groups that take part has left, because it may then be needed.
"""

from collections.abc import Generator, Mapping, Sequence
from typing import Any

from outlast.core.events import kinds
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.decisions import Attempt, SitOut
from outlast.core.replication.protocol.links.measurements import WINDOW_S, ProbeResult
from outlast.core.replication.protocol.links.participation import Absence
from outlast.core.replication.protocol.member_info import BUCKET, MemberInfo
from outlast.utils.messages.formatting import join_some

MAX_PAUSE_S = 60.0
"""The longest time between two quorum requests of a group that is left out."""
MIN_PAUSE_S = 1.0
TAKEOVER_WAIT_S = 15.0
"""How long a group without the newest state waits for the return of all that have it, before it takes over."""
POLL_INTERVAL_S = 0.25

Effects = Generator[effects.Effect, Any, Any]


def pause_before_probe_s(absence: Absence, absent_s: float, num_absences: int) -> float:
    """Return how long a group waits before its next probe.

    That is a quarter of the time for which it has been left out. A group that keeps being left out although its probes
    succeed waits longer each time.
    """
    shortest_s = WINDOW_S if absence.step_s and not absence.follows else MIN_PAUSE_S
    return min(max(absent_s / 4, shortest_s * 4 ** min(num_absences - 1, 3)), MAX_PAUSE_S)


def probe(action: SitOut) -> Effects:
    """Probe the paths to the groups that take part, and to the others that are left out. Return both results."""
    to_active: ProbeResult = yield effects.ProbePaths(action.active, action.probe_bytes)
    if not (action.waiting and action.absence.step_s):
        return to_active, ProbeResult()
    return to_active, (yield effects.ProbePaths(action.waiting, action.probe_bytes))


def wait_and_probe(action: SitOut, left_out_at: float, num_absences: int) -> Effects:
    """Wait until another quorum may bring this group back. Return as `probe` does, or None if it must exit."""
    status: effects.Status = yield effects.PollStatus()
    began_at = status.now
    while True:
        until = status.now + pause_before_probe_s(action.absence, status.now - left_out_at, num_absences)
        departed: Sequence[str] = ()
        deserted_at = None
        while status.now < until or deserted_at is not None:
            yield effects.Sleep(POLL_INTERVAL_S)
            status = yield effects.PollStatus()
            if status.stopping or status.done:
                return None
            departed = yield effects.FindDeparted(tuple(action.active))
            if len(departed) < len(action.active):
                until = status.now if departed else until
            elif deserted_at is None:
                deserted_at = status.now
            elif status.now > deserted_at + TAKEOVER_WAIT_S:
                break
        to_active, to_waiting = yield from probe(action)
        status = yield effects.PollStatus()
        is_broken = to_active.unreachable or to_active.unreachable_from
        if departed or not is_broken or status.now > began_at + MAX_PAUSE_S:
            return to_active, to_waiting


class AbsenceReporter:
    """Emits an event when a group is left out or taken back. That group does so, and the leader."""

    def __init__(self) -> None:
        self._reported: dict[str, bool] = {}
        """Each group that is known to be left out -> whether it is too slow, as opposed to unreachable."""

    def on_left_out(self, absence: Absence, members: Mapping[str, MemberInfo]) -> Effects:
        """Report that a group is left out, unless that is known for the same kind of reason."""
        is_slow = bool(absence.step_s)
        if self._reported.get(absence.name) != is_slow:
            self._reported[absence.name] = is_slow
            yield effects.Emit("left_out", describe_absence(absence, members))

    def on_attempt(self, plan: Attempt, me: str, members: Mapping[str, MemberInfo]) -> Effects:
        """Report the changes that an attempt brings, as far as this group is concerned or leads."""
        for name in self._reported.keys() & set(plan.active):
            del self._reported[name]
            if me in (name, plan.leader):
                takes_over = all(members[other].is_candidate for other in plan.active)
                yield effects.Emit("taken_back", {"member": name, "host": members[name].host, "takes_over": takes_over})
        for absence in plan.left_out if me == plan.leader else ():
            yield from self.on_left_out(absence, members)


def describe_absence(absence: Absence, members: Mapping[str, MemberInfo]) -> kinds.LeftOut:
    """Return the fields of the event which says why a group is left out, and what the user can do about it."""
    member = members[absence.name]
    peers = [members[name] for name in sorted({name for path in absence.broken_paths for name in path} - {member.name})]
    if absence.broken_paths:
        explanation = _explain_broken_paths(absence, members, peers)
    elif absence.step_s:
        explanation = _explain_slow_link(absence)
    else:
        explanation = "the all-reduce keeps failing, so the others try without it. It returns by itself"
    return {
        "step": max(m.step for m in members.values()) + 1,
        "member": member.name,
        "host": member.host,
        "reason": f"{_label(member)} is left out: {explanation}",
        "send_rate": absence.send_rate,
        "receive_rate": absence.receive_rate,
        "step_s": absence.step_s,
        "step_with_s": absence.step_with_s,
        "unreachable": sorted({peer.host for peer in peers}),
        "follows": absence.follows,
    }


def _explain_slow_link(absence: Absence) -> str:
    rates = {"sends": absence.send_rate, "receives": absence.receive_rate}
    link = " and ".join(f"{verb} {_format_rate(rate)}" for verb, rate in rates.items() if rate)
    cost = f"a step would take {absence.step_with_s:.3g} s with it, instead of {absence.step_s:.3g} s"
    if absence.follows:
        remedy = "It follows in the background as a spare; give it back unless you want one"
    else:
        remedy = "It waits, and returns by itself if that pays; give it back, unless you can get it a faster link"
    return f"it {link}, so {cost}. {remedy}" if link else f"{cost}. {remedy}"


def _explain_broken_paths(absence: Absence, members: Mapping[str, MemberInfo], peers: Sequence[MemberInfo]) -> str:
    member = members[absence.name]
    if BUCKET in member.unreachable:
        return f"it can't reach the bucket ({member.unreachable[BUCKET]}). It returns by itself once it can"
    (caller, called), problem = min(absence.broken_paths.items(), key=lambda item: item[0][1] != member.name)
    ends = ["it" if name == member.name else _label(members[name]) for name in (caller, called)]
    failure = f"{ends[0]} can't connect to {ends[1]} at {problem}"
    if neighbors := [_label(peer) for peer in peers if member.public_host and peer.public_host == member.public_host]:
        remedy = (
            f"It shares the public address {member.public_host} with {join_some(neighbors)}, and hosts behind one "
            "address often can't reach each other's ports: use the provider's private network, or give it back"
        )
    else:
        remedy = (
            "It returns by itself once that works; if no other host reaches that TCP port either, open it in the "
            f"firewall or map it, and otherwise give back {_label(member)}"
        )
    return f"{failure}. {remedy}"


def _label(member: MemberInfo) -> str:
    group = member.name.partition(":")[0]
    return f"{member.host} ({group})" if member.host else group


def _format_rate(bytes_per_s: float) -> str:
    megabits = 8 * bytes_per_s / 1e6
    return f"{megabits:.2g} Mbit/s" if megabits < 10 else f"{megabits:,.0f} Mbit/s"
