"""Finds the groups that dropped out of a run although nothing recorded why, as when their host has vanished.

A store lacks the newest events of every host, and all events of some, and the hosts' clocks differ. So the age of one
group's events proves nothing. What counts is that other groups have trained without it, although it
wasn't left out.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from outlast.audit.record_store import count_until, group_by
from outlast.audit.records import Checkpoint, Committed, Exit, Heal, Lighthouse, Plan, Quorum, Round, Undo
from outlast.audit.run_model import Incarnation, RecordedRun
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.events import SILENCE_S
from outlast.errors import EXIT_STOPPED


@dataclass
class Absence:
    """A period in which a group that had been training took no part, by the clock of a peer if one saw it.

    Attributes:
        name: The group's member name.
        t: When it was last seen.
        step: The step in progress, or 0 if it never trained.
        commit: The first commit without the group, if its peers have uploaded that.
        ended_at: When the group was back, or infinity.
    """

    name: str
    t: float
    step: int
    commit: Committed | None = None
    ended_at: float = math.inf


class Attendance:
    """Which groups took part in a run's commits, according to any of them."""

    def __init__(self, run: RecordedRun) -> None:
        self._run = run
        self._lighthouses = [r for r in run.launcher if isinstance(r, Lighthouse)]
        self._absences: dict[tuple[str, str], Absence] = {}
        """The absences by the member's name and the attempt that was committed without it."""
        self._last_commits: dict[str, Committed] = {}
        """The highest commit that names each member."""
        running: list[Incarnation] = []
        for incarnation in run.incarnations:
            self._observe(incarnation)
            running = [x for x in running if x.last_t > incarnation.first_t]
            self._observe_start(incarnation, running)
            running.append(incarnation)

    def _observe_start(self, new: Incarnation, running: list[Incarnation]) -> None:
        """Record the groups that were paused or cut off before a new one made its first commit, without them."""
        if not (running and new.commits) or new.first(Undo):
            return
        quorum = new.latest(Quorum, (commit := new.commits[0]).t)
        known = {a.name for a in self._absences.values() if a.t <= commit.t <= a.ended_at}
        known |= {*commit.holders, *(quorum.members if quorum else ())}
        for x in (x for x in running if x.name not in known and x.last_t > commit.t):
            last = x.latest(Committed, commit.t)
            end = x.first(Exit)
            has_left = x.first(Undo) or (end and end.code == EXIT_STOPPED)  # and only its clock is ahead
            if last and last.holders and new.name not in last.holders and not has_left:
                back_at = next((c.t for c in x.after(Committed, commit.t) if len(c.holders) > 1), math.inf)
                self._absences[x.name, commit.attempt] = Absence(x.name, last.t, last.step + 1, commit, back_at)

    def _observe(self, observer: Incarnation) -> None:
        seen_at = dict[str, float]()
        absent = dict[str, Absence]()
        quorum = ()
        for r in observer.select(Heal, Quorum, Plan, Committed):
            match r:
                case Heal():  # the observer has missed steps itself
                    seen_at = {}
                case Quorum():
                    quorum = r.members
                case Plan():
                    seen_at = dict.fromkeys(r.active, r.t) | seen_at
                case Committed():
                    for name in seen_at.keys() - r.holders.keys() - {*quorum}:  # a member of the quorum is only behind
                        absence = Absence(name, seen_at[name], r.step, r)
                        absent[name] = self._absences.setdefault((name, r.attempt), absence)
                    for name in r.holders:
                        self._last_commits[name] = max(self._last_commits.get(name, r), r, key=_number)
                        if absence := absent.pop(name, None):
                            absence.ended_at = min(absence.ended_at, r.t)
                    seen_at = dict.fromkeys(r.holders, r.t)

    def absences(self) -> Iterator[Absence]:
        """Yield each time that peers committed without a group. In a partition, the smaller side counts as absent."""
        by_name = group_by(self._absences.values(), lambda a: a.name)
        by_number: dict[int, dict[str, Absence]] = {}
        for absence in self._absences.values():
            assert absence.commit
            name = absence.name
            number = _number(absence.commit)
            last = self._last_commits.get(name)
            own = self._run.by_name.get(name)
            if absence.ended_at == math.inf and last and _number(last) > number:  # back after these peers had left
                absence.ended_at = ((own.first_after(Committed, absence.commit.t) if own else None) or last).t
            if (left_out_at := self._next_left_out_at(absence)) <= absence.commit.t:
                continue
            absence.ended_at = min(absence.ended_at, left_out_at)  # a group must be back in order to be left out
            opposite = next((a for a in by_name.get(absence.commit.life, ()) if _is_rival(a, name, number)), None)
            if opposite is None or self._credibility(absence) > self._credibility(opposite):
                by_number.setdefault(number, {})[name] = absence
        for together in map(dict.values, by_number.values()):
            longest = max(together, key=lambda a: a.ended_at)
            moved = self._failovers(longest)
            # The first group to find a new lighthouse may commit alone, which is no fault of the other survivors.
            yield from (a for a in together if not moved or a is longest or a.ended_at == math.inf)

    def _next_left_out_at(self, absence: Absence) -> float:
        """Return since when a group was left out in the first such period that outlasts its disappearance."""
        periods = self._run.left_out.periods.get(absence.name, ())
        return next((since for since, until in periods if until > absence.t), math.inf)

    def _failovers(self, absence: Absence) -> list[Lighthouse]:
        """Return the lighthouses' events between a group's disappearance and its peers' next commit."""
        assert absence.commit
        return self._lighthouses[
            count_until(self._lighthouses, absence.t) : count_until(self._lighthouses, absence.commit.t)
        ]

    def _credibility(self, absence: Absence) -> tuple[int, bool, bool, float]:
        """Return how likely it is that the peers who missed a group are the side that kept its connections."""
        assert absence.commit
        later = self._run.by_name[absence.commit.life].after(Checkpoint, absence.t)
        kept_store = not any(c.store and c.t < absence.t + SILENCE_S for c in later)
        group = self._run.by_name[absence.commit.life].group
        took_over = any(r.first == group - group % REPLICA_IDS_PER_LAUNCHER for r in self._failovers(absence))
        delay_s = absence.commit.t - absence.t  # a frozen host commits late
        return len(absence.commit.holders), kept_store, took_over, -delay_s

    def silent_ends(self) -> Iterator[Absence]:
        """Yield each group process that the run has left behind, even if no peer saw it go."""
        run = self._run
        newest = next((x for x in reversed(run.incarnations) if x.commits), None)
        reached = _number(newest.commits[-1]) if newest else 0
        successors = {x.group: x for x in run.incarnations}
        for name in sorted(run.by_name.keys() | (self._last_commits.keys() if run.is_uploaded else set())):
            own = run.by_name.get(name)
            last = self._last_commits.get(name)
            t = max(own.last_t if own else 0.0, last.t if last else 0.0)
            is_replaced = own and (successor := successors[own.group]) is not own and successor.first_t >= own.last_t
            # If the group were still training, the commits of a group that started later would name it.
            is_resumed = last and newest and newest.first_t >= t and newest.name not in last.holders
            is_overtaken = last and _number(last) < reached
            is_missed = (is_resumed or is_overtaken) and not self._has_waited_since(name, last)
            if run.is_silent or is_replaced or is_missed:
                yield Absence(name, t, last.step + 1 if last else 0)

    def _has_waited_since(self, name: str, last: Committed | None) -> bool:
        """Return whether a group is left out, or hasn't committed since it was taken back."""
        periods = self._run.left_out.periods.get(name)
        return bool(periods and last and periods[-1][1] > last.t)


def _number(commit: Committed) -> int:
    return commit.round if isinstance(commit, Round) else commit.step


def _is_rival(absence: Absence, name: str, number: int) -> bool:
    """Return whether an absence's commit competes with the commit `number`, which lacks the group `name`."""
    assert absence.commit
    return abs(_number(absence.commit) - number) <= (1 if name in absence.commit.holders else 0)
