"""Measures the cost of each incident in a run.

A group's failure appears in three places: the launcher's events (the cause), the survivors' events (when they detected
it, when they continued and how long they committed nothing) and the next incarnation's events (its heal).
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from outlast.audit.incident_causes import Disruption
from outlast.audit.records import Committed, Exit, Heal, Plan, Quorum, R, Record, Retry, Start
from outlast.audit.run_model import Incarnation, RecordedRun
from outlast.audit.semisync_history import RoundHistory


@dataclass(frozen=True)
class Incident:
    """A fault or membership change, and its cost. Durations are in seconds; None means not applicable or not observed.

    Attributes:
        kind: `kill` or `stop` (injected faults), `crash`, `lighthouse`, `join`, `leave`, or `failed attempt` (a retry
            that none of these explains).
        group: The affected group.
        step: The step in progress.
        at_s: The time since the run's first event.
        detect_s: The time until a survivor detected that the group was missing.
        reform_s: The time from detection until the work was reassigned without the group.
        heal_s: The time that the group took to load a peer's state after its restart or pause. None if it loaded a
            checkpoint.
        gap_s: The longest time between two commits of a survivor during the incident.
        redone_units: The microbatches that the group computed in vain, for the step in progress and for commits that no
            other group made.
        never_sent: In a semi-synchronous run, the number of microbatches per fragment whose update was lost because the
            group had not yet sent it.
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


def find_incidents(
    run: RecordedRun, disruptions: list[Disruption], history: RoundHistory | None = None
) -> tuple[Incident, ...]:
    """Return a run's faults, joins, leaves and unexplained retries, each with its cost, in time order.

    Pass `history` for a semi-synchronous run.
    """
    if not run.incarnations:
        return ()
    began = run.records[0].t
    out: list[Incident] = []
    explained = [*_join_and_leave_spans(run)]
    for disruption in disruptions:
        incident, until = (_join_incident if disruption.kind == "join" else _failure_incident)(
            run, disruption, disruptions, began
        )
        explained.append((disruption.since, until))
        cost = history.cost(disruption) if history else (_wasted_units(run, disruption, incident.step), None)
        out.append(replace(incident, redone_units=cost[0], never_sent=cost[1]))
    failed = _failed_attempts(run, explained, began)
    out += [replace(incident, redone_units=0) for incident in failed] if history else failed
    return tuple(sorted(out, key=lambda incident: incident.at_s))


def _join_and_leave_spans(run: RecordedRun) -> Iterator[tuple[float, float]]:
    """Yield the time spans in which step retries are expected, because a group is joining or leaving."""
    for incarnation in run.incarnations:
        begin, end = incarnation.records[0].t, incarnation.records[-1].t
        yield begin, incarnation.commits[0].t if incarnation.commits else end
        done = incarnation.first(Exit)
        if done is not None:
            yield (
                incarnation.commits[-1].t if incarnation.commits else begin,
                _all_committed_at(run.incarnations, done.t),
            )


def _join_incident(
    run: RecordedRun, disruption: Disruption, disruptions: list[Disruption], began: float
) -> tuple[Incident, float]:
    incarnation = _next_incarnation(run, disruption)
    others = [x for x in run.incarnations if x.group != disruption.group]
    begin, until, gap = disruption.t, disruption.t, None
    if incarnation is not None:
        begin = incarnation.records[0].t
        until = incarnation.commits[0].t if incarnation.commits else incarnation.records[-1].t
        gap, _ = _commit_gap(others, begin, until)
    step = _step_in_progress(run, disruption)
    heal_s = _heal_s(incarnation, begin, math.inf)
    return Incident("join", disruption.group, step, _round_s(disruption.t - began), heal_s=heal_s, gap_s=gap), until


def _failure_incident(
    run: RecordedRun, disruption: Disruption, disruptions: list[Disruption], began: float
) -> tuple[Incident, float]:
    """Measure the cost of losing a group or the lighthouse.

    Returns the incident, and the time until which step retries are attributed to it.
    """
    incarnation, step = disruption.incarnation, _step_in_progress(run, disruption)
    others = [x for x in run.incarnations if disruption.group is None or x.group != disruption.group]
    survivors = [x for x in others if incarnation is None or _plan_includes(x, disruption.since, incarnation.name)]
    detection = _first_detection(disruption, survivors)
    new_plan = _recovery_plan(disruption, survivors, detection) if detection else None
    gap, until = _commit_gap(others, disruption.since, new_plan.t if new_plan else disruption.t)
    if gap is None:  # no group survived, so the incident lasts until the next commit
        until = min(
            (c.t for x in run.incarnations if (c := _first_after(x, Committed, disruption.t))), default=math.inf
        )
    recovering = None if disruption.kind == "leave" else _next_incarnation(run, disruption)  # that would be a join
    if disruption.kind == "stop" and incarnation is not None:
        recovering = incarnation
        if disruption.ended_at < math.inf:
            back = _first_after(incarnation, Committed, disruption.ended_at)
            until = max(until, back.t if back else incarnation.records[-1].t)
    next_death = (
        x.t for x in disruptions if x.group == disruption.group and x.t > disruption.t and x.kind in ("kill", "crash")
    )
    incident = Incident(
        disruption.kind,
        disruption.group,
        step,
        at_s=_round_s(disruption.t - began),
        detect_s=_round_s(max(0.0, detection.t - disruption.t)) if detection else None,
        reform_s=_round_s(new_plan.t - detection.t) if detection and new_plan else None,
        heal_s=_heal_s(recovering, disruption.t, min(next_death, default=math.inf)),
        gap_s=gap,
    )
    return incident, until


def _failed_attempts(run: RecordedRun, explained: list[tuple[float, float]], began: float) -> Iterator[Incident]:
    """Yield a `failed attempt` incident for each step that was retried outside the `explained` time spans."""
    steps = run.reference.steps if run.reference else 0
    found: dict[int, list[Retry]] = {}
    for r in run.records:
        if isinstance(r, Retry) and r.step <= steps and not any(a <= r.t <= b for a, b in explained):
            found.setdefault(r.step, []).append(r)
    for step, retries in found.items():
        first, incarnations = retries[0], [run.by_name[name] for name in dict.fromkeys(r.life for r in retries)]
        new_plan = next((p for p in incarnations[0].after(Plan, first.t) if p.exchange), None)
        yield Incident(
            "failed attempt",
            incarnations[0].group,
            step,
            at_s=_round_s(first.t - began),
            reform_s=_round_s(new_plan.t - first.t) if new_plan else None,
            gap_s=_commit_gap(incarnations, first.t, new_plan.t if new_plan else first.t)[0],
            redone_units=sum(lost_units(run, incarnation, step) for incarnation in incarnations),
        )


# --- Cost components -------------------------------------------------------------------------------


def lost_units(run: RecordedRun, incarnation: Incarnation, step: int) -> int:
    """Return how many microbatches a group process computed for a step but didn't contribute to its commit."""
    computed = len(incarnation.units.get(step, ()))
    commit = run.final_commits.get(step)
    return max(0, computed - len(commit.holders.get(incarnation.name, ()))) if commit else computed


def _wasted_units(run: RecordedRun, disruption: Disruption, step: int) -> int | None:
    incarnation = disruption.incarnation
    if disruption.kind == "lighthouse":
        return sum(lost_units(run, x, step) for x in run.incarnations)
    if incarnation is None:
        return None
    lost, commits = lost_units(run, incarnation, step), {c.step: c for c in incarnation.commits if c.t <= disruption.t}
    while (step := step - 1) in commits and commits[step].attempt != run.final_commits[step].attempt:
        lost += lost_units(run, incarnation, step)
    return lost


def _step_in_progress(run: RecordedRun, disruption: Disruption) -> int:
    incarnations = run.incarnations if disruption.incarnation is None else (disruption.incarnation,)
    progress = [
        p
        for incarnation in incarnations
        for kind in (Start, Heal, Committed)
        if (p := incarnation.latest(kind, disruption.t))
    ]
    sort_key = (lambda p: p.step) if disruption.incarnation is None else (lambda p: p.t)
    committed = max(progress, key=sort_key).step if progress else 0
    return min(committed + 1, run.reference.steps) if run.reference else committed + 1


def _first_detection(disruption: Disruption, survivors: list[Incarnation]) -> Record | None:
    """Return the earliest event record that shows a surviving group noticing a fault, or None."""
    incarnation = disruption.incarnation
    if disruption.kind == "lighthouse":
        detects, until = (lambda r: isinstance(r, Retry)), _all_committed_at(survivors, disruption.ended_at)
    elif incarnation is not None:
        back = _first_after(
            incarnation, Committed, disruption.ended_at
        )  # the group resumes committing if its pause went undetected
        detects, until = (lambda r: _shows_missing(r, incarnation.name)), back.t if back else math.inf
    else:
        return None
    seen = (next((r for r in x.after(Record, disruption.since) if r.t >= until or detects(r)), None) for x in survivors)
    return min((r for r in seen if r and r.t < until), key=lambda r: r.t, default=None)


def _plan_includes(incarnation: Incarnation, t: float, name: str) -> bool:
    """Return whether the last work assignment that a group logged up to time `t` includes the group `name`."""
    plan = incarnation.latest(Plan, t)
    return plan is not None and name in plan.active


def _shows_missing(r: Record, name: str) -> bool:
    match r:
        case Retry():
            return True
        case Quorum():
            return name not in r.members
        case Plan():
            return name not in r.active
        case _:
            return False


def _recovery_plan(disruption: Disruption, survivors: list[Incarnation], detection: Record) -> Plan | None:
    """Return the first work assignment with which the surviving groups continue after a fault, or None.

    It is the first that all-reduces without the lost group, or after the lighthouse is back.
    """
    name = disruption.incarnation.name if disruption.incarnation else ""
    since = max(detection.t, disruption.ended_at) if disruption.kind == "lighthouse" else detection.t
    since = math.nextafter(since, -math.inf)  # the detecting record may be this plan itself
    plans = (next((p for p in x.after(Plan, since) if p.exchange and name not in p.active), None) for x in survivors)
    return min((p for p in plans if p), key=lambda p: p.t, default=None)


def _commit_gap(incarnations: Iterable[Incarnation], begin: float, end: float) -> tuple[float | None, float]:
    """Measure how long training stalled during the time span from `begin` to `end`.

    Returns the longest interval between two commits of one group that overlaps the span (None if there is none), and
    the time at which the last overlapping interval ends.
    """
    longest, until = None, -math.inf
    for incarnation in incarnations:
        times = incarnation.times(Committed)
        for i in range(max(1, bisect_right(times, begin)), len(times)):
            if times[i - 1] > begin and times[i - 1] >= end:
                break
            longest = max(longest or 0.0, times[i] - times[i - 1])
            until = max(until, times[i])
    return (None if longest is None else _round_s(longest)), until


def _all_committed_at(incarnations: Iterable[Incarnation], t: float) -> float:
    """Return the time by which all groups that keep training after time `t` have committed their next step."""
    return max(
        (c.t for incarnation in incarnations if (c := _first_after(incarnation, Committed, t))), default=math.inf
    )


def _next_incarnation(run: RecordedRun, disruption: Disruption) -> Incarnation | None:
    return next((x for x in run.incarnations if x.group == disruption.group and x.records[0].t >= disruption.t), None)


def _heal_s(incarnation: Incarnation | None, after: float, before: float) -> float | None:
    healed = _first_after(incarnation, Heal, after) if incarnation else None
    return _round_s(healed.seconds) if healed and healed.t <= before else None


def _first_after(incarnation: Incarnation, kind: type[R], after: float) -> R | None:
    return next(incarnation.after(kind, after), None)


def _round_s(seconds: float) -> float:
    return round(seconds, 3)
