"""Finds the causes of a run's incidents: injected faults, crashes, outages, joins and leaves."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

from outlast.audit.records import Bucket, Chaos, Died, Exit, Join, Leave, Lighthouse, Round
from outlast.audit.run_model import Incarnation, RecordedRun
from outlast.audit.timeline import Timeline
from outlast.errors import EXIT_OK, EXIT_STOPPED
from outlast.events.checks import group_number

Kind = Literal["kill", "stop", "crash", "lost", "lighthouse", "bucket", "join", "leave"]


@dataclass
class Disruption:
    """An interruption of training with a known cause: a fault, or a group joining or leaving.

    Attributes:
        kind: `kill` or `stop` (injected faults), `crash`, `lost`, `lighthouse`, `bucket`, `join` or `leave`.
        t: The Unix time at which it happened.
        group: The affected group.
        incarnation: The affected incarnation, if it had written any event.
        since: The earliest time at which it can have an effect. Peers may detect a crash before the launcher does.
        ended_at: The time at which the paused group continued or the lighthouse returned, or infinity.
    """

    kind: Kind
    t: float
    group: int | None = None
    incarnation: Incarnation | None = None
    since: float = math.inf
    ended_at: float = math.inf

    def __post_init__(self) -> None:
        self.since = min(self.since, self.t)


def find_disruptions(run: RecordedRun) -> list[Disruption]:
    """Return a run's injected faults, crashes, outages, joins and leaves, in time order."""
    out: list[Disruption] = []
    killed: set[int] = set()
    gone: set[str] = set()
    ongoing: dict[int | None, list[Disruption]] = {}  # each group's pauses; under None, the lighthouse's outage
    timeline = Timeline(run)

    def add(kind: Kind, t: float, group: int, pid: int | None) -> None:
        incarnation = timeline.latest_incarnation(group, t, pid)
        if incarnation is not None and (incarnation.name in gone or (kind != "crash" and _exited(incarnation, t))):
            incarnation = None  # the affected incarnation had not written any event yet
        since = incarnation.last_t if incarnation and kind == "crash" else t
        out.append(Disruption(kind, t, group, incarnation, since))
        if incarnation is not None and kind != "stop":
            gone.add(incarnation.name)

    for r in run.launcher:
        match r:
            case Chaos(action="kill", group=int(group)):
                add("kill", r.t, group, r.pid)
                killed.add(group)
            case Chaos(action="stop", group=int(group)):
                add("stop", r.t, group, r.pid)
                ongoing.setdefault(group, []).append(out[-1])
            case Chaos(action="continue", group=int(group)):
                _mark_ended(ongoing.pop(group, ()), r.t)
            case Chaos(action="kill" | "stop") | Lighthouse(action="died"):
                if None not in ongoing:
                    out.append(Disruption("lighthouse", r.t))
                    ongoing[None] = [out[-1]]
            case Chaos(action="continue") | Lighthouse(action="start"):
                _mark_ended(ongoing.pop(None, ()), r.t)
            case Died() if r.group in killed:
                killed.discard(r.group)
            case Died() if r.code not in (EXIT_OK, EXIT_STOPPED):
                add("crash", r.t, r.group, r.pid)
            case Join():
                out += [Disruption("join", r.t, group) for group in r.groups]
            case Leave():
                for group in r.groups:
                    add("leave", r.t, group, None)
    out += _unrecorded_crashes(run, gone)
    out += _lost_groups(run, {d.incarnation.name for d in out if d.incarnation})
    out += [Disruption("bucket", r.t, x.group) for x in run.incarnations for r in x.all(Bucket) if r.why]
    return sorted(out, key=lambda t: t.t)


def incarnation_end_time(incarnation: Incarnation, disruptions: Iterable[Disruption]) -> float:
    """Return when a group's process ended: the time of its exit, else of its kill or crash, else of its last event."""
    if done := incarnation.first(Exit):
        return done.t
    deaths = (d.t for d in disruptions if d.incarnation is incarnation and d.kind in ("kill", "crash"))
    return next(deaths, incarnation.last_t)


def _exited(incarnation: Incarnation, t: float) -> bool:
    done = incarnation.first(Exit)
    return done is not None and done.t <= t


def _mark_ended(disruptions: Iterable[Disruption], t: float) -> None:
    for disruption in disruptions:
        disruption.ended_at = t


def _unrecorded_crashes(run: RecordedRun, gone: set[str]) -> Iterator[Disruption]:
    """Yield the crashes that no launcher recorded, inferred from groups that restarted without an `exit` event."""
    last = {incarnation.group: incarnation for incarnation in run.incarnations}
    for incarnation in run.incarnations:
        followed = last[incarnation.group] is not incarnation
        if followed and incarnation.name not in gone and not incarnation.first(Exit):
            yield Disruption("crash", incarnation.last_t, incarnation.group, incarnation)


def _lost_groups(run: RecordedRun, explained: set[str]) -> list[Disruption]:
    """Return the groups that dropped out of the rounds without a recorded reason, as when their site has vanished."""
    explained = explained | {x.name for x in run.incarnations if x.first(Exit)}
    last_seen: dict[tuple[str, int], float] = {}
    for before, after in (pair for x in run.incarnations for pair in pairwise(x.all(Round))):
        for name in before.by.keys() - after.by.keys() - explained if after.round == before.round + 1 else ():
            last_seen[name, before.round] = max(before.t, last_seen.get((name, before.round), 0.0))
    return [Disruption("lost", t, group_number(name)) for (name, _), t in last_seen.items()]
