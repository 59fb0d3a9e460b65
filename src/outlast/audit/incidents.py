"""Measures the cost of each incident in a run, for the audit's table and the dashboard.

No process records what a failure has cost. That follows from the events of several processes:

    the launcher                  died
    a survivor         commit      |          retry          plan      commit
                         |         |- detect_s -|- reform_s -|           |
                         |--------------------- gap_s -------------------|
    the restarted group                                                       start   heal (heal_s)

`incident_causes` has already found the *disruptions*, which are the faults, joins and leaves with a known cause.
`find_incidents` measures each of them, and notes the time span in which it explains that steps were retried. A step
that was retried outside all such spans is an incident of its own.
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

_Span = tuple[float, float]
"""The Unix times at which something began and ended."""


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
    timeline = Timeline(run)
    began = run.first_t
    _note_absences(timeline, disruptions)
    death_times = _death_times(disruptions)
    redone = RedoneWork(timeline)
    incidents: list[Incident] = []
    explained = [*_join_and_leave_spans(timeline)]

    for disruption in disruptions:
        if disruption.kind == "join":
            incident, until = _join_incident(timeline, disruption, began)
        else:
            incident, until = _failure_incident(timeline, disruption, death_times.get(disruption.group, ()), began)
        explained.append((disruption.since, until))
        if history:
            redone_units, never_sent = history.cost(disruption)
        else:
            redone_units = redone.count(disruption, incident.step)
            never_sent = None
        incidents.append(replace(incident, redone_units=redone_units, never_sent=never_sent))

    lighthouses = [record for record in run.launcher if isinstance(record, Lighthouse)]
    disrupted_steps = {d.step for d in disruptions}  # their times may be by another host's clock than the retries
    for step, retries in group_by(_unexplained_retries(timeline, explained), lambda retry: retry.step).items():
        if step not in disrupted_steps:
            incident = _retry_incident(run, retries, lighthouses, began)
            incidents.append(replace(incident, redone_units=0 if history else redone.count_step(step)))
    return tuple(sorted(incidents, key=lambda incident: incident.at_s))


def _note_absences(timeline: Timeline, disruptions: Iterable[Disruption]) -> None:
    """Record when each incarnation was paused, lost or left out, so that it isn't taken for a survivor."""
    for name, periods in timeline.run.left_out.periods.items():
        timeline.away.setdefault(timeline.run.by_name.get(name), []).extend(periods)
    for disruption in disruptions:
        if disruption.kind in ("stop", "lost"):
            timeline.away.setdefault(disruption.incarnation, []).append((disruption.t, disruption.ended_at))


def _death_times(disruptions: Iterable[Disruption]) -> dict[int | None, list[float]]:
    """Return the times at which each group was killed or crashed, ascending."""
    by_group = group_by((d for d in disruptions if d.kind in ("kill", "crash")), lambda d: d.group)
    return {group: sorted(death.t for death in deaths) for group, deaths in by_group.items()}


# --- Incidents with a known cause ------------------------------------------------------------------


def _join_incident(timeline: Timeline, disruption: Disruption, began: float) -> tuple[Incident, float]:
    """Measure how a new group has delayed the others. Return the incident, and the time until which it lasted."""
    incarnation = timeline.next_incarnation(disruption.group, disruption.t)
    begin = disruption.t
    until = disruption.t
    gap = None
    if incarnation is not None:
        begin, until = _joining_span(timeline.run, incarnation)
        gap, _ = _commit_gap(_others(timeline, disruption, begin, until), begin, until)
    step = _step_in_progress(timeline, disruption)
    heal_s = _heal_s(incarnation, begin, math.inf)
    return Incident("join", disruption.group, step, _round_s(disruption.t - began), heal_s=heal_s, gap_s=gap), until


def _failure_incident(
    timeline: Timeline, disruption: Disruption, deaths: Sequence[float], began: float
) -> tuple[Incident, float]:
    """Measure the cost of losing a group, the lighthouse or the bucket.

    Args:
        timeline: The run's timeline.
        disruption: The loss.
        deaths: The times at which the affected group was killed or crashed, ascending.
        began: The time of the run's first event.

    Returns:
        The incident, and the time until which step retries are attributed to it.
    """
    find_recovery = _lighthouse_recovery if disruption.kind == "lighthouse" else _group_recovery
    detection, new_plan = find_recovery(timeline, disruption)
    gap_s, continued_at = _stall(timeline, disruption, new_plan.t if new_plan else disruption.t)
    next_death = bisect_right(deaths, disruption.t)
    next_death_at = deaths[next_death] if next_death < len(deaths) else math.inf  # a later heal belongs to that death
    incident = Incident(
        disruption.kind,
        disruption.group,
        _step_in_progress(timeline, disruption),
        at_s=_round_s(disruption.t - began),
        detect_s=_round_s(max(0.0, detection.t - disruption.t)) if detection else None,
        reform_s=_round_s(new_plan.t - detection.t) if detection and new_plan else None,
        heal_s=_heal_s(_healing_incarnation(timeline, disruption), disruption.t, next_death_at),
        gap_s=gap_s,
        stopped_by=disruption.stopped_by,
    )
    return incident, max(continued_at, _rejoined_at(disruption))


def _stall(timeline: Timeline, disruption: Disruption, replanned_at: float) -> tuple[float | None, float]:
    """Return a failure's `gap_s`, and the time of the commit with which training had continued, or infinity."""
    survivors = _others(timeline, disruption, disruption.since, replanned_at)
    gap_s, continued_at = _commit_gap(survivors, disruption.since, replanned_at)
    if gap_s is None:  # no group survived, so the incident lasts until the next commit
        commit = timeline.earliest(disruption.t, lambda x: x.first_after(Committed, disruption.t))
        return _standstill_s(timeline, disruption), commit.t if commit else math.inf
    if disruption.ended_member:  # the survivors may have ended too, just after reporting one more commit
        gap_s = max(gap_s, _standstill_s(timeline, disruption) or 0.0)
    return gap_s, continued_at


def _healing_incarnation(timeline: Timeline, disruption: Disruption) -> Incarnation | None:
    """Return the incarnation that has to catch up after a failure: the same one after a pause, or else the next."""
    is_temporary = disruption.kind == "stop" or disruption.ended_at < math.inf
    if disruption.incarnation is not None and is_temporary:
        return disruption.incarnation
    if disruption.kind in ("leave", "bucket"):  # nothing restarts, so the next incarnation is unrelated
        return None
    return timeline.next_incarnation(disruption.group, disruption.t)


def _rejoined_at(disruption: Disruption) -> float:
    """Return when a process that was away for a time committed again or ended, or -infinity if none has come back."""
    incarnation = disruption.incarnation
    if incarnation is None or disruption.ended_at == math.inf:
        return -math.inf
    commit = incarnation.first_after(Committed, disruption.ended_at)
    return commit.t if commit else incarnation.last_t


# --- Retries without a known cause -----------------------------------------------------------------


def _joining_span(run: RecordedRun, incarnation: Incarnation) -> _Span:
    """Return the time span from an incarnation's first event until it has committed, was left out, or has ended."""
    joined_at = incarnation.commits[0].t if incarnation.commits else incarnation.last_t
    left_out_at = [since for since, _ in run.left_out.periods.get(incarnation.name, ())]
    return incarnation.first_t, min([joined_at, *left_out_at])


def _join_and_leave_spans(timeline: Timeline) -> Iterator[_Span]:
    """Yield the time spans in which step retries are expected, because a group is joining or leaving."""
    for incarnation in timeline.run.incarnations:
        yield _joining_span(timeline.run, incarnation)
        if (done := incarnation.first(Exit)) and incarnation.name not in timeline.run.left_out:
            leaving_since = incarnation.commits[-1].t if incarnation.commits else incarnation.first_t
            yield leaving_since, timeline.all_committed_at(done.t)


def _unexplained_retries(timeline: Timeline, explained: Iterable[_Span]) -> Iterator[Retry]:
    """Yield the retries of the run's steps that lie in none of some time spans, which may overlap."""
    last_step = timeline.run.reference.steps if timeline.run.reference else 0
    spans = sorted(explained)
    latest_ends = [-math.inf, *accumulate((end for _, end in spans), max)]  # entry n is of the first n spans
    for retry in timeline.retries:
        num_begun = bisect_right(spans, (retry.t, math.inf))
        if retry.step <= last_step and retry.t > latest_ends[num_begun]:
            yield retry


def _retry_incident(
    run: RecordedRun, retries: Sequence[Retry], lighthouses: Sequence[Lighthouse], began: float
) -> Incident:
    """Measure the unexplained retries of one step. A `lighthouse` event during that step shows a failover."""
    first = retries[0]
    incarnations = [run.by_name[name] for name in dict.fromkeys(retry.life for retry in retries)]
    first_to_retry = incarnations[0]
    new_plan = _next_plan(first_to_retry, first.t)
    step_began_at = (first_to_retry.latest(Committed, first.t) or first).t
    recovered_at = (new_plan or retries[-1]).t
    is_failover = count_until(lighthouses, step_began_at) < count_until(lighthouses, recovered_at)
    gap_s, _ = _commit_gap(incarnations, first.t, (new_plan or first).t)
    return Incident(
        "lighthouse" if is_failover else "failed attempt",
        None if is_failover else first_to_retry.group,
        first.step,
        at_s=_round_s(first.t - began),
        reform_s=_round_s(new_plan.t - first.t) if new_plan else None,
        gap_s=gap_s,
    )


# --- Cost components -------------------------------------------------------------------------------


def _step_in_progress(timeline: Timeline, disruption: Disruption) -> int:
    """Return the step that a disruption has interrupted: the affected group's, or else the run's."""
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


def _lighthouse_recovery(timeline: Timeline, disruption: Disruption) -> tuple[Record | None, Plan | None]:
    """Return the first retry that the loss of the lighthouse has caused, and the first plan after it was back."""
    retry = next(iter_from(timeline.retries, count_until(timeline.retries, disruption.since)), None)
    if retry is None or retry.t >= timeline.all_committed_at(disruption.ended_at):  # no group has noticed
        return None, None
    back_at = _just_before(max(retry.t, disruption.ended_at))
    return retry, timeline.earliest(back_at, lambda x: _next_plan(x, back_at))


def _group_recovery(timeline: Timeline, disruption: Disruption) -> tuple[Record | None, Plan | None]:
    """Return the earliest record in which a survivor misses a lost group, and the first plan without that group."""
    since = disruption.since
    lost = disruption.incarnation
    if lost is None:
        return None, None
    survivors = [x for x in _others(timeline, disruption, since, since) if _plan_includes(x, since, lost.name)]
    back = lost.first_after(Committed, disruption.ended_at)  # the group commits again if its pause went undetected
    detection = _first_detection(survivors, lost.name, since, back.t if back else math.inf)
    if detection is None:
        return None, None
    detected_at = _just_before(detection.t)  # the detecting record may be the plan itself
    plans = (plan for x in survivors if (plan := _next_plan(x, detected_at, without=lost.name)))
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


def _next_plan(incarnation: Incarnation, after: float, without: str | None = None) -> Plan | None:
    """Return a group's first work assignment after a time that all-reduces, and lacks the member `without`."""
    return next((plan for plan in incarnation.after(Plan, after) if plan.exchange and without not in plan.active), None)


def _standstill_s(timeline: Timeline, disruption: Disruption) -> float | None:
    """Return for how long no group had committed when training continued after a disruption, or None if it hasn't."""
    t = disruption.t
    ended = disruption.ended_member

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
    longest = None
    until = -math.inf
    for incarnation in incarnations:
        commits = incarnation.commits
        for previous, commit in pairwise(iter_from(commits, max(0, count_until(commits, begin) - 1))):
            if previous.t > begin and previous.t >= end:
                break
            longest = max(longest or 0.0, commit.t - previous.t)
            until = max(until, commit.t)
    return (None if longest is None else _round_s(longest)), until


def _heal_s(incarnation: Incarnation | None, after: float, before: float) -> float | None:
    """Return the duration of an incarnation's first heal between two times, or None if it had none."""
    healed = incarnation.first_after(Heal, after) if incarnation else None
    return _round_s(healed.seconds) if healed and healed.t <= before else None


def _just_before(t: float) -> float:
    """Return the time from which a search for later records also finds those at `t`."""
    return math.nextafter(t, -math.inf)


def _round_s(seconds: float) -> float:
    return round(seconds, 3)
