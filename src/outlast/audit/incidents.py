"""Measures the cost of each incident in a run.

A group's failure appears in three places: the launcher's events (the cause), the survivors' events (when they detected
it, when they continued and how long they committed nothing) and the next incarnation's events (its heal).
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise, takewhile

from outlast.audit.incident_causes import Disruption
from outlast.audit.record_store import count_until, group_by, iter_from
from outlast.audit.records import Committed, Exit, Heal, Lighthouse, Plan, Quorum, Record, Retry
from outlast.audit.redone_work import RedoneWork
from outlast.audit.run_model import Incarnation, RecordedRun
from outlast.audit.semisync_history import RoundHistory
from outlast.audit.timeline import Timeline, progress_records


@dataclass(frozen=True)
class Incident:
    """A fault or membership change, and its cost. Durations are in seconds; None means not applicable or not observed.

    Attributes:
        kind: `kill` or `stop` (injected faults), `crash`, `lost` (dropped out for no recorded reason, and may be
            back), `rollback`, `lighthouse`, `bucket`, `join`, `leave`, or `failed attempt` (a retry that none of
            these explains).
        group: The affected group, or None if there were several.
        step: The step in progress.
        at_s: The time since the run's first event.
        detect_s: The time until a survivor detected that the group was missing.
        reform_s: The time from detection until the work was reassigned without the group.
        heal_s: The time that the group took to load a peer's state after its restart or pause. None if it loaded a
            checkpoint.
        gap_s: The longest time between two commits of a survivor during the incident. If no group survived, the time
            from the last commit before the incident to the first one after it.
        redone_units: The microbatches that the group computed in vain, for the step in progress and for commits that no
            other group made.
        never_sent: In a semi-synchronous run, the number of microbatches per fragment whose update was lost because the
            group had not yet sent it.
        stopped_by: If the group's launcher was stopped, `preemption` after a notice, or else the signal's name.
    """

    kind: str
    group: int | None
    step: int
    at_s: float
    detect_s: float | None = None
    reform_s: float | None = None
    heal_s: float | None = None
    gap_s: float | None = None
    redone_units: int | None = None
    never_sent: Mapping[int, int] | None = None
    stopped_by: str = ""


def find_incidents(
    run: RecordedRun, disruptions: list[Disruption], history: RoundHistory | None = None
) -> tuple[Incident, ...]:
    """Return a run's faults, joins, leaves and unexplained retries, each with its cost, in time order.

    Pass `history` for a semi-synchronous run.
    """
    if not run.incarnations:
        return ()
    timeline, began = Timeline(run), run.first_t
    by_group = group_by((d for d in disruptions if d.kind in ("kill", "crash")), lambda d: d.group)
    deaths = {group: sorted(d.t for d in same) for group, same in by_group.items()}
    for d in (d for d in disruptions if d.kind in ("stop", "lost")):
        timeline.away.setdefault(d.incarnation, []).append((d.t, d.ended_at))
    out: list[Incident] = []
    redone = RedoneWork(timeline)
    explained = [*_join_and_leave_spans(timeline)]
    for disruption in disruptions:
        if disruption.kind == "join":
            incident, until = _join_incident(timeline, disruption, began)
        else:
            incident, until = _failure_incident(timeline, disruption, deaths.get(disruption.group, ()), began)
        explained.append((disruption.since, until))
        cost = history.cost(disruption) if history else (redone.count(disruption, incident.step), None)
        out.append(replace(incident, redone_units=cost[0], never_sent=cost[1]))
    steps_of_losses = {d.step for d in disruptions}  # their times may be by another host's clock than the retries
    failed = (i for i in _failed_attempts(timeline, explained, began) if i.step not in steps_of_losses)
    out += [replace(incident, redone_units=0 if history else redone.count_step(incident.step)) for incident in failed]
    return tuple(sorted(out, key=lambda incident: incident.at_s))


def _join_and_leave_spans(timeline: Timeline) -> Iterator[tuple[float, float]]:
    """Yield the time spans in which step retries are expected, because a group is joining or leaving."""
    for incarnation in timeline.run.incarnations:
        begin, end = incarnation.first_t, incarnation.last_t
        yield begin, incarnation.commits[0].t if incarnation.commits else end
        if done := incarnation.first(Exit):
            yield incarnation.commits[-1].t if incarnation.commits else begin, timeline.all_committed_at(done.t)


def _join_incident(timeline: Timeline, disruption: Disruption, began: float) -> tuple[Incident, float]:
    incarnation = timeline.next_incarnation(disruption.group, disruption.t)
    begin, until, gap = disruption.t, disruption.t, None
    if incarnation is not None:
        begin = incarnation.first_t
        until = incarnation.commits[0].t if incarnation.commits else incarnation.last_t
        gap, _ = _commit_gap(_others(timeline, disruption, begin, until), begin, until)
    step = _step_in_progress(timeline, disruption)
    heal_s = _heal_s(incarnation, begin, math.inf)
    return Incident("join", disruption.group, step, _round_s(disruption.t - began), heal_s=heal_s, gap_s=gap), until


def _failure_incident(
    timeline: Timeline, disruption: Disruption, deaths: Sequence[float], began: float
) -> tuple[Incident, float]:
    """Measure the cost of losing a group, the lighthouse or the bucket.

    `deaths` are the times at which the affected group was killed or crashed, ascending. Returns the incident, and the
    time until which step retries are attributed to it.
    """
    incarnation, step = disruption.incarnation, _step_in_progress(timeline, disruption)
    detection, new_plan = _recovery(timeline, disruption)
    end = new_plan.t if new_plan else disruption.t
    gap, until = _commit_gap(_others(timeline, disruption, disruption.since, end), disruption.since, end)
    if gap is None:  # no group survived, so the incident lasts until the next commit
        commit = timeline.earliest(disruption.t, lambda x: x.first_after(Committed, disruption.t))
        until = commit.t if commit else math.inf
    if gap is None or disruption.ended_member:
        gap = max((s for s in (gap, _standstill_s(timeline, disruption)) if s is not None), default=None)
    restarts = disruption.kind not in ("leave", "bucket")  # otherwise the next incarnation is unrelated
    recovering = timeline.next_incarnation(disruption.group, disruption.t) if restarts else None
    if incarnation is not None and (disruption.kind == "stop" or disruption.ended_at < math.inf):
        recovering = incarnation
        if disruption.ended_at < math.inf:
            back = incarnation.first_after(Committed, disruption.ended_at)
            until = max(until, back.t if back else incarnation.last_t)
    next_death = bisect_right(deaths, disruption.t)
    incident = Incident(
        disruption.kind,
        disruption.group,
        step,
        at_s=_round_s(disruption.t - began),
        detect_s=_round_s(max(0.0, detection.t - disruption.t)) if detection else None,
        reform_s=_round_s(new_plan.t - detection.t) if detection and new_plan else None,
        heal_s=_heal_s(recovering, disruption.t, deaths[next_death] if next_death < len(deaths) else math.inf),
        gap_s=gap,
        stopped_by=disruption.stopped_by,
    )
    return incident, until


def _failed_attempts(timeline: Timeline, explained: list[tuple[float, float]], began: float) -> Iterator[Incident]:
    """Yield an incident for each step that was retried outside the `explained` time spans, such as in a failover."""
    run = timeline.run
    steps = run.reference.steps if run.reference else 0
    spans, lighthouses = sorted(explained), [r for r in run.launcher if isinstance(r, Lighthouse)]
    ends = [-math.inf, *accumulate((end for _, end in spans), max)]
    unexplained = (r for r in timeline.retries if r.step <= steps and r.t > ends[bisect_right(spans, (r.t, math.inf))])
    for step, retries in group_by(unexplained, lambda r: r.step).items():
        first, incarnations = retries[0], [run.by_name[name] for name in dict.fromkeys(r.life for r in retries)]
        new_plan = next((p for p in incarnations[0].after(Plan, first.t) if p.exchange), None)
        before, until = incarnations[0].latest(Committed, first.t) or first, (new_plan or retries[-1]).t
        is_failover = count_until(lighthouses, before.t) < count_until(lighthouses, until)
        yield Incident(
            "lighthouse" if is_failover else "failed attempt",
            None if is_failover else incarnations[0].group,
            step,
            at_s=_round_s(first.t - began),
            reform_s=_round_s(new_plan.t - first.t) if new_plan else None,
            gap_s=_commit_gap(incarnations, first.t, new_plan.t if new_plan else first.t)[0],
        )


# --- Cost components -------------------------------------------------------------------------------


def _step_in_progress(timeline: Timeline, disruption: Disruption) -> int:
    if disruption.step:
        committed = disruption.step - 1
    elif disruption.incarnation is None:
        committed = timeline.highest_step(disruption.t)
    else:
        latest = max(progress_records(disruption.incarnation, disruption.t), key=lambda r: r.t, default=None)
        committed = latest.step if latest else 0
    reference = timeline.run.reference
    return min(committed + 1, reference.steps) if reference else committed + 1


def _others(timeline: Timeline, disruption: Disruption, begin: float, end: float) -> list[Incarnation]:
    """Return the incarnations that ran between two times, except absent ones and those of the affected group."""
    present = (x for x in timeline.running(begin, end) if not any(a < begin < b for a, b in timeline.away.get(x, ())))
    return [x for x in present if x.group != disruption.group or disruption.kind == "bucket"]


def _recovery(timeline: Timeline, disruption: Disruption) -> tuple[Record | None, Plan | None]:
    """Return the earliest record that shows a survivor noticing a fault, and the work assignment that follows it.

    The assignment is the first that all-reduces without the lost group, or after the lighthouse is back.
    """
    since, lost = disruption.since, disruption.incarnation
    if disruption.kind == "lighthouse":
        retry = next(iter_from(timeline.retries, count_until(timeline.retries, since)), None)
        if retry is None or retry.t >= timeline.all_committed_at(disruption.ended_at):
            return None, None
        back_at = math.nextafter(max(retry.t, disruption.ended_at), -math.inf)
        return retry, timeline.earliest(back_at, lambda x: _plan_without(x, back_at, ""))
    if lost is None:
        return None, None
    survivors = [x for x in _others(timeline, disruption, since, since) if _plan_includes(x, since, lost.name)]
    back = lost.first_after(Committed, disruption.ended_at)  # the group commits again if its pause went undetected
    detection = _first_detection(survivors, lost.name, since, back.t if back else math.inf)
    if detection is None:
        return None, None
    detected_at = math.nextafter(detection.t, -math.inf)  # the detecting record may be the plan itself
    plans = (plan for x in survivors if (plan := _plan_without(x, detected_at, lost.name)))
    return detection, min(plans, key=lambda p: p.t, default=None)


def _first_detection(survivors: Sequence[Incarnation], name: str, since: float, until: float) -> Record | None:
    """Return the earliest record between two times that shows a survivor missing the group `name`, or None."""
    first: Record | None = None
    for kind in (Retry, Quorum, Plan):
        for survivor in survivors:
            limit = first.t if first else until
            records = takewhile(lambda r, limit=limit: r.t < limit, survivor.after(kind, since))
            first = next((r for r in records if _shows_missing(r, name)), first)
    return first


def _plan_includes(incarnation: Incarnation, t: float, name: str) -> bool:
    """Return whether the last work assignment that a group logged up to time `t` includes the group `name`."""
    plan = incarnation.latest(Plan, t)
    return plan is not None and name in plan.active


def _shows_missing(r: Retry | Quorum | Plan, name: str) -> bool:
    return isinstance(r, Retry) or name not in (r.members if isinstance(r, Quorum) else r.active)


def _plan_without(incarnation: Incarnation, after: float, name: str) -> Plan | None:
    """Return a group's first work assignment after a time that all-reduces without the group `name`, or None."""
    return next((p for p in incarnation.after(Plan, after) if p.exchange and name not in p.active), None)


def _standstill_s(timeline: Timeline, disruption: Disruption) -> float | None:
    """Return for how long no group had committed when training continued after a disruption, or None if it hasn't."""
    t, ended = disruption.t, disruption.ended_member

    def first_commit(incarnation: Incarnation) -> Committed | None:
        # Groups that end together report their last step at slightly different times.
        return next((c for c in incarnation.after(Committed, t) if ended not in c.holders), None)

    after = timeline.earliest(t, first_commit)
    before_t = timeline.last_commit_before(after.t) if after else None
    return _round_s(after.t - before_t) if after and before_t is not None else None


def _commit_gap(incarnations: Iterable[Incarnation], begin: float, end: float) -> tuple[float | None, float]:
    """Measure how long training stalled during the time span from `begin` to `end`.

    Returns the longest interval between two commits of one group that overlaps the span (None if there is none), and
    the time at which the last overlapping interval ends.
    """
    longest, until = None, -math.inf
    for incarnation in incarnations:
        commits = incarnation.commits
        for previous, commit in pairwise(iter_from(commits, max(0, count_until(commits, begin) - 1))):
            if previous.t > begin and previous.t >= end:
                break
            longest = max(longest or 0.0, commit.t - previous.t)
            until = max(until, commit.t)
    return (None if longest is None else _round_s(longest)), until


def _heal_s(incarnation: Incarnation | None, after: float, before: float) -> float | None:
    healed = incarnation.first_after(Heal, after) if incarnation else None
    return _round_s(healed.seconds) if healed and healed.t <= before else None


def _round_s(seconds: float) -> float:
    return round(seconds, 3)
