"""Finds the incarnations that ran at a given time, without scanning all of a run's restarts."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain
from operator import attrgetter

from outlast.audit.record_store import group_by
from outlast.audit.records import Committed, Heal, Record, Retry, Start
from outlast.audit.run_model import Incarnation, RecordedRun

_FIRST_T = attrgetter("first_t")


class Timeline:
    """An index of a run's incarnations by time. An incarnation runs from its first event to its last.

    Attributes:
        run: The run's records.
        retries: The retries of all groups, in time order.
        away: The times between which each incarnation was paused, lost or left out. The caller fills it.
    """

    def __init__(self, run: RecordedRun) -> None:
        self.run = run
        self.retries = sorted(run.all(Retry), key=attrgetter("t"))
        self.away: dict[Incarnation | None, list[tuple[float, float]]] = {}
        self._by_start = sorted(run.incarnations, key=_FIRST_T)
        self._by_group = group_by(self._by_start, lambda x: x.group)
        self._by_pid = group_by(self._by_start, lambda x: (x.group, x.start and x.start.pid))
        self._latest_ends = [[x.last_t for x in self._by_start]]
        """A binary tree: entry `i` of level `k` is the latest end among the `i`-th `2**k` incarnations."""
        while len(level := self._latest_ends[-1]) > 1:
            self._latest_ends.append([max(level[i : i + 2]) for i in range(0, len(level), 2)])
        self._by_end = sorted(run.incarnations, key=attrgetter("last_t"))
        self._reached = [0, *accumulate((_highest_step(x, math.inf) for x in self._by_end), max)]
        """Entry `i` is the highest step that the first `i` incarnations to end had reached."""
        self._final_commit_times = sorted(x.commits[-1].t for x in run.incarnations if x.commits)
        self._last_first_commit_t = max((x.commits[0].t for x in run.incarnations if x.commits), default=-math.inf)

    def running(self, begin: float, end: float = -math.inf) -> list[Incarnation]:
        """Return the incarnations that ran at time `begin`, or that started between then and `end`."""
        started = bisect_right(self._by_start, max(begin, end), key=_FIRST_T)
        nodes = [0]
        for depth, level in reversed(list(enumerate(self._latest_ends))):
            nodes = [i for i in nodes if i << depth < started and level[i] > begin]
            if depth:
                nodes = [child for i in nodes for child in (2 * i, 2 * i + 1)]
        return [self._by_start[i] for i in nodes]

    def earliest[R: Record](self, t: float, find: Callable[[Incarnation], R | None]) -> R | None:
        """Return the earliest record that `find` returns for any incarnation. `find` must only look after time `t`."""
        later = range(bisect_right(self._by_start, t, key=_FIRST_T), len(self._by_start))
        best: R | None = None
        for incarnation in chain(self.running(t), map(self._by_start.__getitem__, later)):
            if best is not None and incarnation.first_t > best.t:
                break
            if (found := find(incarnation)) and (best is None or found.t < best.t):
                best = found
        return best

    def all_committed_at(self, t: float) -> float:
        """Return the time by which all incarnations that train after time `t` have committed their next step."""
        times = [c.t for x in self.running(t) if (c := x.first_after(Committed, t))]
        return max((time for time in (*times, self._last_first_commit_t) if time > t), default=math.inf)

    def last_commit_before(self, t: float) -> float | None:
        """Return the time of any incarnation's last commit before time `t`, or None."""
        t = math.nextafter(t, -math.inf)
        times = [c.t for x in self.running(t) if (c := x.latest(Committed, t))]
        if num_ended := bisect_right(self._final_commit_times, t):
            times.append(self._final_commit_times[num_ended - 1])
        return max(times, default=None)

    def highest_step(self, t: float) -> int:
        """Return the highest step that any incarnation had committed or loaded at time `t`."""
        ended = bisect_right(self._by_end, t, key=attrgetter("last_t"))
        return max([self._reached[ended], *(_highest_step(x, t) for x in self.running(t))])

    def latest_incarnation(self, group: int, t: float, pid: int | None) -> Incarnation | None:
        """Return a group's last incarnation that had started at time `t`, preferring one with the process id `pid`."""
        of_pid = self._by_pid.get((group, pid), ()) if pid is not None else ()
        return _last_started(of_pid, t) or _last_started(self._by_group.get(group, ()), t)

    def next_incarnation(self, group: int | None, t: float) -> Incarnation | None:
        """Return a group's first incarnation that started at or after time `t`."""
        incarnations = self._by_group.get(group, ()) if group is not None else ()
        index = bisect_left(incarnations, t, key=_FIRST_T)
        return incarnations[index] if index < len(incarnations) else None


def progress_records(incarnation: Incarnation, t: float) -> Iterator[Start | Heal | Committed]:
    """Yield an incarnation's last start, heal and commit up to time `t`."""
    return (record for kind in (Start, Heal, Committed) if (record := incarnation.latest(kind, t)))


def _highest_step(incarnation: Incarnation, t: float) -> int:
    return max((record.step for record in progress_records(incarnation, t)), default=0)


def _last_started(incarnations: Sequence[Incarnation], t: float) -> Incarnation | None:
    count = bisect_right(incarnations, t, key=_FIRST_T)
    return incarnations[count - 1] if count else None
