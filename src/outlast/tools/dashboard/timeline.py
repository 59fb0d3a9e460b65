"""The timeline of each group's state: training, slow, spare, healing, paused or gone."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise

import numpy as np

from outlast.core.events.launch_ends import LaunchEnd
from outlast.tools.dashboard.step_series import Column

STATES = ("", "training", "slow", "healing", "paused", "gone", "spare")
"""A group's possible states. If several occur in one time bin, the last is shown.

A spare is a group that is left out, or one that `mark_stragglers` finds without work.
"""
STRAGGLER_SHARE = 0.5
"""A group is a straggler if it computes less than this fraction of an equal share."""

Span = tuple[str, float, float]
"""One of `STATES`, and the Unix times at which it began and ended."""


@dataclass
class IncarnationSpan:
    """When one process of a group started, began to train and exited, as Unix times from its events."""

    group: int
    began: float
    last_event_at: float
    """The time of the incarnation's last event."""
    training_since: float = math.inf
    """The time of the first commit in which the incarnation took part."""
    exited_at: float = math.inf
    """The time of the incarnation's clean exit."""
    interruptions: list[tuple[str, float, float]] = field(default_factory=list)
    """The (state, start, end) intervals in which it was paused, gone or a spare. An open one ends at infinity."""
    host: str = ""
    """The name of its host, or "" if that is unknown."""
    ready_at: float = -math.inf
    """The time of its `start` event, by which it has been accepted as part of the run."""
    exit: LaunchEnd | None = None
    """How it has exited, if it has reported that."""

    @property
    def has_died(self) -> bool:
        """Whether the process has crashed, was killed or was lost for good."""
        return any(state == "gone" and end == math.inf for state, _, end in self.interruptions)

    @property
    def ended_at(self) -> float:
        """The time at which the process exited, died or was lost, or infinity."""
        return min([self.exited_at, *(a for state, a, b in self.interruptions if state == "gone" and b == math.inf)])


@dataclass
class GroupTimeline:
    """The starts, exits and pauses of a run's groups. Events may be added in any order."""

    incarnations: dict[str, IncarnationSpan] = field(default_factory=dict)
    """The incarnations, by the name of their event file."""
    spawns: dict[int, list[float]] = field(default_factory=dict)
    """The times at which the launcher started each group."""
    stops: dict[str, float] = field(default_factory=dict)
    """When its launcher asked an incarnation to stop, as at a preemption, by the name of its event file."""

    def has_survivor_after(self, t: float) -> bool:
        """Return whether a process wrote an event after a Unix time, and isn't known to have ended."""
        return any(x.last_event_at > t and x.ended_at == math.inf for x in self.incarnations.values())

    def groups(self) -> list[int]:
        """Return the numbers of all groups that ever took part."""
        return sorted({incarnation.group for incarnation in self.incarnations.values()} | self.spawns.keys())

    def hosts(self) -> dict[str, str]:
        """Return the host of each group's latest incarnation that has named one, by the group's name."""
        return {f"g{x.group}": x.host for x in sorted(self.incarnations.values(), key=lambda x: x.began) if x.host}

    def spans(self, group: int, now: float) -> Iterator[Span]:
        """Yield the intervals in which a group was in one of `STATES`, other than slow, until `now`."""
        gone_since = math.inf
        for incarnation, begin, end, spans in self._incarnations_of(group, now):
            if gone_since < begin:
                yield "gone", gone_since, begin
            yield from spans
            gone_since = math.inf if incarnation.exited_at < math.inf else end
        if gone_since < now:
            yield "gone", gone_since, now

    def rows(self, now: float) -> dict[str, dict[int, list[Span]]]:
        """Return the name of each row of the chart -> the spans of its groups, in the order of their first starts.

        A row is a host, or one of the groups that a host runs at once. It is empty while nothing runs there, apart
        from a mark at each death.
        """
        by_host = defaultdict[str, list[tuple[float, float, int, list[Span]]]](list)
        for group in self.groups():
            host = ""
            for incarnation, begin, end, spans in self._incarnations_of(group, now):
                host = incarnation.host or host
                if incarnation.has_died:
                    spans.append(("gone", end if incarnation.training_since < end else begin, end))
                by_host[host].append((begin, min(end, incarnation.last_event_at), group, spans))
        rows = defaultdict[str, dict[int, list[Span]]](dict)
        for host, runs in sorted(by_host.items(), key=lambda item: min(begin for begin, *_ in item[1])):
            is_shared = any(later[0] < earlier[1] for earlier, later in pairwise(sorted(runs)))
            for _, _, group, spans in runs:
                name = host
                if is_shared or not host:
                    name = f"g{group} on {host}" if host and len(by_host) > 1 else f"g{group}"
                rows[name].setdefault(group, []).extend(spans)
        return rows

    def _incarnations_of(self, group: int, now: float) -> Iterator[tuple[IncarnationSpan, float, float, list[Span]]]:
        """Yield each of a group's incarnations, the times at which it began and ended, and its spans in between."""
        sources = sorted((name for name, x in self.incarnations.items() if x.group == group), key=self._began)
        incarnations = [self.incarnations[source] for source in sources]
        spawns = sorted(self.spawns.get(group, ()))
        for i, incarnation in enumerate(incarnations):
            before = incarnations[i - 1].last_event_at if i else -math.inf
            begin = max((t for t in spawns if before < t <= incarnation.began), default=incarnation.began)
            end = min(incarnation.ended_at, now, *(x.began for x in incarnations[i + 1 : i + 2]))
            spans: list[Span] = [("healing", begin, min(incarnation.training_since, end))]
            # A stopping group only saves, and its exit may never reach the store.
            if incarnation.training_since < (trained_until := min(end, self.stops.get(sources[i], end))):
                spans.append(("training", incarnation.training_since, trained_until))
            spans += [(state, a, min(b, end)) for state, a, b in incarnation.interruptions if a < end]
            yield incarnation, begin, end, spans

    def _began(self, source: str) -> float:
        return self.incarnations[source].began


def bin_states(spans: Iterable[tuple[str, float, float]], edges: Sequence[float]) -> list[int]:
    """Return a group's state in each time bin of the timeline chart, as an index into `STATES`.

    If several states fall into one bin, short faults take priority over long stretches of training.

    Args:
        spans: One group's (state, start, end) intervals.
        edges: The bin edges, ascending.
    """
    bins = np.zeros(len(edges) - 1, np.int8)
    for state, begin, end in spans:
        if end >= edges[0] and begin <= edges[-1]:
            first = int(np.searchsorted(edges, begin, "right")) - 1
            last = max(int(np.searchsorted(edges, end, "left")), first + 1)
            first = max(first, 0)
            bins[first:last] = np.maximum(bins[first:last], STATES.index(state))
    return bins.tolist()


def mark_stragglers(states: Mapping[str, list[int]], shares: Mapping[str, Column], max_groups: int = 0) -> None:
    """Mark a group as slow in the time bins where it computes much less than an equal share of the microbatches.

    A low share right after a pause counts as healing, and one right before the group leaves counts as training.
    If more groups train than can get work, those with the lowest shares are spares instead.

    Args:
        states: Each row's result of `bin_states`. Modified in place.
        shares: Each row's share of the work per bin, NaN where no step was in progress.
        max_groups: The number of groups that can get work in a step, or 0 if that is unknown.
    """
    training, slow, healing, paused, spare = map(STATES.index, ("training", "slow", "healing", "paused", "spare"))
    is_training = np.array([[s == training for s in states[group]] for group in states])
    share = np.array([shares.get(group, np.full(len(bins), math.nan)) for group, bins in states.items()])
    num_working = np.clip(is_training.sum(axis=0), 1, max_groups or len(states))
    is_low = is_training & (share < STRAGGLER_SHARE / num_working)
    place_by_share = np.where(is_training, -share, math.inf).argsort(axis=0).argsort(axis=0)
    low_state = np.where(place_by_share < num_working, slow, spare)
    for row, bins in enumerate(states.values()):
        marked = np.where(is_low[row], low_state[row], bins).tolist()
        for state, first, last in run_length_encode(marked):
            if state == spare:
                bins[first:last] = [spare] * (last - first)
            elif state == slow:
                before = marked[first - 1] if first else training
                after = marked[last] if last < len(marked) else training
                shown = healing if before == paused else slow if after == training else training
                bins[first:last] = [shown] * (last - first)


def run_length_encode(states: Sequence[int]) -> list[tuple[int, int, int]]:
    """Merge consecutive time bins with the same group state into (state, first bin, end bin), omitting empty bins."""
    runs = [[*run] for _, run in groupby(range(len(states)), states.__getitem__)]
    return [(states[run[0]], run[0], run[-1] + 1) for run in runs if states[run[0]]]
