"""Finds the causes of a run's incidents: injected faults, crashes, losses, outages, rollbacks, joins and leaves."""

import math
import signal
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from outlast.audit.absences import Absence, Attendance
from outlast.audit.record_store import BlockCache
from outlast.audit.records import (
    Branch,
    Bucket,
    Chaos,
    Checkpoint,
    Died,
    Exit,
    Handover,
    Join,
    Leave,
    Lighthouse,
    Record,
    Stop,
    Undo,
)
from outlast.audit.run_model import Incarnation, RecordedRun, run_changes
from outlast.audit.timeline import Timeline
from outlast.core.events.checks import group_number
from outlast.core.events.reason_codes import ReasonCode
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

Kind = Literal["kill", "stop", "crash", "lost", "rollback", "lighthouse", "bucket", "join", "leave"]
_EXIT_S = 3.0
"""How long after leaving its peers a crashing group may write its last event."""


@dataclass
class Disruption:
    """An interruption of training with a known cause: a fault, or a group joining or leaving.

    Attributes:
        kind: See `Incident`.
        t: The Unix time at which it happened.
        group: The affected group.
        incarnation: The affected incarnation, if any event names it.
        since: The earliest time at which it can have an effect. Peers may detect a crash before the launcher does.
        ended_at: The time at which the group, the lighthouse or the bucket was back, or infinity.
        step: The step in progress, if only the group's peers know it. Otherwise 0.
        stopped_by: See `Incident`.
    """

    kind: Kind
    t: float
    group: int | None = None
    incarnation: Incarnation | None = None
    since: float = math.inf
    ended_at: float = math.inf
    step: int = 0
    stopped_by: str = ""

    def __post_init__(self) -> None:
        self.since = min(self.since, self.t)

    @property
    def ended_member(self) -> str:
        """The name of the incarnation that the disruption has ended for good, or ""."""
        is_final = self.kind != "stop" and self.ended_at == math.inf
        return self.incarnation.name if self.incarnation is not None and is_final else ""


def find_disruptions(run: RecordedRun) -> list[Disruption]:
    """Return a run's faults, joins and leaves, in time order."""
    recorded = _RecordedDisruptions(run)
    for record in run.launcher:
        recorded.add_launcher_record(record)
    recorded.add_early_exits()
    last_by_incarnation = {d.incarnation.name: d for d in recorded.found if d.incarnation}
    losses = [*_losses(run, last_by_incarnation, recorded.exit_codes)]
    disruptions = _without_deliberate_exits(run, recorded.found, losses)
    disruptions += [*losses, *_outages(run, losses)]
    for disruption in disruptions:
        disruption.stopped_by = recorded.stopped_by.get(disruption.ended_member, "")
    return sorted(disruptions, key=lambda d: d.t)


class _RecordedDisruptions:
    """Collects the disruptions that a launcher or the affected group has recorded, beginning with the rollbacks.

    Attributes:
        found: The disruptions so far.
        exit_codes: The exit code of each incarnation, as far as it is known.
        stopped_by: The `Stop.trigger` of each incarnation whose launcher was stopped.
    """

    def __init__(self, run: RecordedRun) -> None:
        self._run = run
        self.found = [Disruption("rollback", change.t) for change in run_changes(run) if isinstance(change, Undo)]
        self.exit_codes = {x.name: done.code for x in run.incarnations if (done := x.first(Exit))}
        self.stopped_by: dict[str, str] = {}
        self._killed: set[int] = set()
        """The groups that were killed on purpose, until the launcher reports their death."""
        self._leaving: set[int] = set()
        """The groups that were asked to leave, until the launcher reports their death or they join again."""
        self._gone: set[str] = set()
        """The incarnations that a kill, a crash or a leave has ended."""
        self._ongoing: dict[int | None, list[Disruption]] = {}
        """Each group's pauses, and under None the lighthouse's outage."""
        self._timeline = Timeline(run)

    def add_launcher_record(self, r: Record) -> None:
        """Begin or end the disruptions that a launcher's record reports. Records must come in time order."""
        match r:
            case Chaos(action="kill", group=int(group)):
                self._add("kill", r.t, group, r.pid)
                self._killed.add(group)
            case Chaos(action="stop", group=int(group)):
                pause = self._add("stop", r.t, group, r.pid)
                self._ongoing.setdefault(group, []).append(pause)
            case Chaos(action="continue", group=int(group)):
                _mark_ended(self._ongoing.pop(group, ()), r.t)
            case Chaos(action="kill" | "stop") | Lighthouse(action="died"):
                if None not in self._ongoing:
                    outage = Disruption("lighthouse", r.t)
                    self.found.append(outage)
                    self._ongoing[None] = [outage]
            case Chaos(action="continue") | Lighthouse(action="start"):
                _mark_ended(self._ongoing.pop(None, ()), r.t)
            case Died():
                self._add_death(r)
            case Stop():
                self.stopped_by |= dict.fromkeys(r.members, r.trigger)
            case Join():
                self._leaving.difference_update(r.groups)
                self.found += [Disruption("join", r.t, group) for group in r.groups]
            case Leave():
                self._leaving.update(r.groups)
                for group in r.groups:
                    self._add("leave", r.t, group, None)

    def add_early_exits(self) -> None:
        """Add the groups that were preempted, or stopped or failed while the run went on, unless already added."""
        reached = self._timeline.highest_step(math.inf)
        branched = {r.step for r in self._run.launcher if isinstance(r, Branch)}
        for x in self._run.incarnations:
            code = self.exit_codes.get(x.name)
            if not code or x.name in self._gone or not x.commits:
                continue
            last = x.commits[-1]
            has_continued = last.step < reached and last.step not in branched  # `branch` writes exits too
            if has_continued or self.stopped_by.get(x.name) == ReasonCode.PREEMPTION:
                self.found.append(Disruption("leave" if code == EXIT_STOPPED else "crash", last.t, x.group, x))

    def _add_death(self, died: Died) -> None:
        """Count a process's exit as a crash, unless it was deliberate, or a rejection of the process at its start."""
        latest = self._timeline.latest_incarnation(died.group, died.t, died.pid)
        name = latest.name if latest and latest.start and latest.start.pid == died.pid else ""
        # A store lacks the events of a group whose host has only waited for another launch.
        has_left = name in self._gone if name else died.group in self._leaving
        self._leaving.discard(died.group)
        was_killed_on_leaving = has_left and -died.code in (signal.SIGKILL, signal.SIGTERM)
        was_rejected_at_start = not name and died.code == EXIT_REFUSED
        if died.group in self._killed:
            self._killed.discard(died.group)
        elif died.code in (EXIT_OK, EXIT_STOPPED):
            if name:
                self.exit_codes.setdefault(name, died.code)
        elif not (was_killed_on_leaving or was_rejected_at_start):
            self._add("crash", died.t, died.group, died.pid)

    def _add(self, kind: Kind, t: float, group: int, pid: int | None) -> Disruption:
        """Add and return a disruption of the incarnation that a group had at time `t`."""
        incarnation = self._timeline.latest_incarnation(group, t, pid)
        if incarnation is not None and self._had_ended(incarnation, kind, t):
            incarnation = None  # the affected incarnation had not written any event yet
        since = incarnation.last_t if incarnation and kind == "crash" else t
        disruption = Disruption(kind, t, group, incarnation, since)
        self.found.append(disruption)
        if incarnation is not None and kind != "stop":
            self._gone.add(incarnation.name)
        return disruption

    def _had_ended(self, incarnation: Incarnation, kind: Kind, t: float) -> bool:
        """Return whether an incarnation was over before a disruption. A crash is reported after its own exit."""
        return incarnation.name in self._gone or (kind != "crash" and _exited(incarnation, t))


def _without_deliberate_exits(run: RecordedRun, found: list[Disruption], losses: list[Disruption]) -> list[Disruption]:
    """Drop the crashes of groups that exited to be restarted: after a rollback or a handover, or far behind peers."""
    explained = {x for x in run.incarnations if x.start and x.first_after(Undo, x.start.t)}
    explained |= {x for x in run.incarnations if any(not handover.is_lost for handover in x.all(Handover))}
    explained |= {d.incarnation for d in losses if d.ended_at == math.inf}
    return [d for d in found if d.kind != "crash" or d.incarnation not in explained]


def incarnation_end_time(incarnation: Incarnation, disruptions: Iterable[Disruption]) -> float:
    """Return when a group's process ended: the time of its exit, else of its kill or crash, else of its last event."""
    if done := incarnation.first(Exit):
        return done.t
    deaths = (d.t for d in disruptions if d.incarnation is incarnation and d.kind in ("kill", "crash"))
    return next(deaths, incarnation.last_t)


def _exited(incarnation: Incarnation, t: float) -> bool:
    done = incarnation.first(Exit)
    return done is not None and done.t < t


def _mark_ended(disruptions: Iterable[Disruption], t: float) -> None:
    for disruption in disruptions:
        disruption.ended_at = t


def _losses(run: RecordedRun, recorded: dict[str, Disruption], exit_codes: dict[str, int]) -> Iterator[Disruption]:
    """Yield the groups' absences, except those that a member's last `recorded` disruption or its exit explains."""
    attendance = Attendance(run)
    ended = {*exit_codes, *(name for name, d in recorded.items() if d.kind != "stop")}
    for absence in attendance.absences():
        cause = recorded.get(absence.name)
        is_final = absence.ended_at == math.inf
        if cause and (cause.kind == "stop" or (is_final and not _outlived(cause, absence))):
            continue
        if is_final:
            ended.add(absence.name)
        yield _loss(run, absence)
    yield from (_loss(run, absence) for absence in attendance.silent_ends() if absence.name not in ended)


def _outlived(cause: Disruption, absence: Absence) -> bool:
    """Return whether a group crashed only after its peers had gone on, as a host does that wakes far behind them."""
    if cause.kind != "crash" or not (cause.incarnation and cause.incarnation.commits and absence.commit):
        return False
    lived_s = cause.incarnation.last_t - cause.incarnation.commits[-1].t  # durations, because the clocks differ
    return lived_s > absence.commit.t - absence.t + _EXIT_S


def _loss(run: RecordedRun, absence: Absence) -> Disruption:
    group = group_number(absence.name)
    incarnation = run.by_name.get(absence.name) or Incarnation(absence.name, group or 0, BlockCache())
    return Disruption("lost", absence.t, group, incarnation, ended_at=absence.ended_at, step=absence.step)


def _outages(run: RecordedRun, losses: list[Disruption]) -> list[Disruption]:
    """Return the periods in which groups couldn't use the bucket, merged if they overlap. Lost ones don't count."""
    periods: list[Disruption] = []
    for x in run.incarnations:
        current = None
        for r in x.select(Bucket, Checkpoint):
            if (isinstance(r, Bucket) and r.why) or (isinstance(r, Checkpoint) and r.store):
                if current is None and not any(d.incarnation is x and d.t <= r.t <= d.ended_at for d in losses):
                    periods.append(current := Disruption("bucket", r.t, x.group, ended_at=x.last_t))
            elif current and (isinstance(r, Bucket) or (isinstance(r, Checkpoint) and r.action == "store_recovered")):
                current.ended_at = r.t
                current = None
    merged: list[Disruption] = []
    for period in sorted(periods, key=lambda d: d.t):
        if merged and period.t < merged[-1].ended_at:
            merged[-1].ended_at = max(merged[-1].ended_at, period.ended_at)
            merged[-1].group = None
        else:
            merged.append(period)
    return merged
