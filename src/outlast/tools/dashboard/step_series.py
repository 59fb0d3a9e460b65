"""Per-step metrics in NumPy columns, so that a million steps take tens of megabytes and downsample quickly."""

import math
from collections.abc import Collection, Mapping
from typing import Any, cast

import numpy as np

from outlast.core.events import kinds
from outlast.launch.console.lost_time import StepCommit, members_of
from outlast.launch.console.throughput import STALL_FACTOR

Column = np.ndarray[Any, np.dtype[Any]]

NO_TIME = math.inf
MAX_STEPS = 50_000_000
"""The highest step that is shown, because the columns have a row for every step up to the highest."""
MIN_STALL_S = 10.0
"""The shortest time without a commit that counts as a stall."""
_MAX_FLOAT32 = float(np.finfo(np.float32).max)
_METRICS = ("loss", "lr", "grad_norm", "tokens", "seconds")
_COLUMNS = {
    "t": (np.float64, NO_TIME),
    "attempt": (np.int64, 0),
    "first_t": (np.float64, NO_TIME),
    "first_members": (np.int32, 0),
    **dict.fromkeys(_METRICS, (np.float32, math.nan)),
}


class StepSeries:
    """The metrics of each committed step, independent of which group reports them and of the order of the files."""

    def __init__(self) -> None:
        self.last = 0
        """The highest committed step."""
        self.last_commit_at = 0.0
        """The Unix time of the latest commit."""
        self._columns = {name: np.full(1024, fill, dtype) for name, (dtype, fill) in _COLUMNS.items()}
        self._counts: dict[int, Column] = {}
        """The number of microbatches that each group computed in each step."""
        self._member_sets: dict[frozenset[str], int] = {}
        """The number by which the column `first_members` refers to each set of member names, in ascending order."""

    def is_known(self, step: int, attempt: int, t: float) -> bool:
        """Return whether a commit event can be skipped: another group reported it, or it is neither first nor last."""
        if not 0 <= step <= self.last:
            return False
        times = self._columns["t"]
        first_times = self._columns["first_t"]
        if self._columns["attempt"][step] == attempt:
            if t < times[step]:  # keep the earliest time, because a paused group reports late
                times[step] = t
                first_times[step] = min(first_times[step], t)
            return True
        return first_times[step] <= t < times[step] < NO_TIME

    def put(self, step: int, attempt: int, t: float, metrics: Mapping[str, Any], counts: Mapping[int, int]) -> None:
        """Store a committed step's metrics. A missing one is stored as NaN, and a huge one as infinity."""
        size = len(self._columns["t"])
        if step >= size:
            extra = max(step + 1, min(2 * size, MAX_STEPS + 1)) - size
            self._columns = {
                name: np.pad(column, (0, extra), constant_values=_COLUMNS[name][1])
                for name, column in self._columns.items()
            }
            self._counts = {group: np.pad(column, (0, extra)) for group, column in self._counts.items()}
        if t < self._columns["first_t"][step]:
            self._columns["first_t"][step] = t
            members = members_of(cast("kinds.Committed", metrics))
            self._columns["first_members"][step] = self._member_sets.setdefault(members, len(self._member_sets))
        if t < self._columns["t"][step] < NO_TIME:  # the step was redone later
            return
        self._columns["t"][step] = t
        self._columns["attempt"][step] = attempt
        for name in _METRICS:
            self._columns[name][step] = _as_float32(metrics.get(name))
        for column in self._counts.values():
            column[step] = 0  # an earlier attempt at this step may have had other groups
        for group, count in counts.items():
            if group not in self._counts:
                self._counts[group] = np.zeros(len(self._columns["t"]), np.uint16)
            self._counts[group][step] = min(count, 0xFFFF)
        self.last = max(self.last, step)
        self.last_commit_at = max(self.last_commit_at, t)

    @property
    def is_repeating(self) -> bool:
        """Whether an earlier step has been committed again since the highest one was first reached."""
        steps = self.between(self.last - 10_000, self.last)
        is_redone = self.column("t", steps) > self.column("first_t", steps)
        return bool((self.column("t", steps)[is_redone] > self._columns["first_t"][self.last]).any())

    def between(self, first: int, last: int) -> Column:
        """Return the committed steps from `first` to `last`, inclusive. Semi-synchronous runs may skip numbers."""
        first = max(first, 1)
        return first + np.flatnonzero(self._columns["t"][first : last + 1] < NO_TIME)

    def column(self, name: str, steps: Column) -> Column:
        """Return the values of the metric `name` at the given steps."""
        return self._columns[name][steps]

    def times(self, steps: Column) -> Column:
        """Return the steps' commit times, made monotonic because host clocks differ and steps can be redone."""
        return np.maximum.accumulate(self._columns["t"][steps])

    def time_before(self, t: float, count: int) -> float:
        """Return a Unix time `count` committed steps before time `t`, or 0 if there are fewer steps.

        The result is slightly earlier than that step's commit.
        """
        times = self.times(self.between(1, self.last))
        index = int(np.searchsorted(times, t)) - count
        return float(times[index]) - 0.001 if index >= 0 else 0.0

    def time_after(self, t: float, first_step: int = 1) -> float:
        """Return the Unix time of the first commit after time `t`, of `first_step` or a later one, or infinity."""
        times = self.times(self.between(first_step, self.last))
        return float(times[times > t].min(initial=math.inf))

    def stalls(self) -> list[tuple[int, float, float]]:
        """Return each step that took far longer than its neighbors, with the Unix times of its start and end."""
        steps = self.between(1, self.last)
        times = self.times(steps)
        if len(seconds := np.diff(times)) < 2:
            return []
        padded = np.pad(seconds, 1)
        is_stall = (seconds >= MIN_STALL_S) & (seconds > STALL_FACTOR * np.maximum(padded[:-2], padded[2:]))
        is_stall &= self.column("seconds", steps[1:]) >= MIN_STALL_S  # or else only two hosts' clocks differ
        return [(int(steps[i + 1]), float(times[i]), float(times[i + 1])) for i in np.flatnonzero(is_stall)]

    def with_loss(self, steps: Column) -> Column:
        """Return those of some steps that have a loss, which may be NaN. A step without targets has none."""
        return steps[(self.column("tokens", steps) > 0) | np.isfinite(self.column("loss", steps))]

    def nonfinite_spans(self, last_step: int) -> list[tuple[int, int]]:
        """Return the first and the last step of each stretch whose losses are NaN or infinite, up to a step."""
        steps = self.with_loss(self.between(1, last_step))
        is_nonfinite = np.pad(~np.isfinite(self.column("loss", steps)), 1)
        edges = np.flatnonzero(is_nonfinite[1:] != is_nonfinite[:-1])
        return list(zip(steps[edges[::2]].tolist(), steps[edges[1::2] - 1].tolist(), strict=True))

    def commits_around_changes(self, retried_steps: Collection[int]) -> list[StepCommit]:
        """Return the first commits of the first and last step, and of those around a retry or a change of members."""
        steps = self._steps_with_first_commit()
        members = self.column("first_members", steps)
        times = np.maximum.accumulate(self.column("first_t", steps))
        follows_change = (members[1:] != members[:-1]) | np.isin(steps[1:], list(retried_steps))
        is_needed = np.ones(len(steps), bool)
        is_needed[1:-1] = follows_change[:-1] | follows_change[1:]
        member_sets = list(self._member_sets)
        return [StepCommit(int(steps[i]), float(times[i]), member_sets[members[i]]) for i in np.flatnonzero(is_needed)]

    def _steps_with_first_commit(self) -> Column:
        """Return the committed steps, except those of which an excerpt of the events has only a repetition.

        Such a step lies between two commits of the same members, but has a later time than both. The times alone
        wouldn't tell it from a change to a host whose clock is behind.
        """
        steps = self.between(1, self.last)
        members = self.column("first_members", steps)
        times = self.column("first_t", steps)
        _, firsts = np.unique(members, return_index=True)
        _, lasts_from_end = np.unique(members[::-1], return_index=True)
        is_repetition = np.zeros(len(steps), bool)
        for first, last in zip(firsts, len(steps) - 1 - lasts_from_end, strict=True):
            span = slice(first, last)
            is_repetition[span] |= (members[span] != members[last]) & (times[span] > times[last])
        return steps[~is_repetition]

    def idle_groups(self, step: int) -> list[int]:
        """Return the groups that computed no microbatch of a step, whether or not they took part in it."""
        return [group for group, counts in sorted(self._counts.items()) if not counts[step]]

    def shares(self, steps: Column, edges: Column) -> dict[int, Column]:
        """Return each group's share of the microbatches in each time bin.

        Args:
            steps: The steps to include, ascending.
            edges: The bin edges as Unix times, ascending.

        Returns:
            An array for each group with one share per bin, NaN where no step was in progress.
        """
        times = self.times(steps)
        first = np.searchsorted(times, edges[:-1])
        last = np.minimum(np.maximum(np.searchsorted(times, edges[1:]), first + 1), len(steps))
        done = {g: np.append(0, np.cumsum(n[steps], dtype=np.int64)) for g, n in sorted(self._counts.items())}
        counts = {group: (sums[last] - sums[np.minimum(first, last)]).astype(float) for group, sums in done.items()}
        total = sum(counts.values(), np.zeros(len(first)))
        total[total == 0] = math.nan
        return {group: count / total for group, count in counts.items()}


def _as_float32(value: float | None) -> float:
    if value is None:
        return math.nan
    return math.copysign(math.inf, value) if abs(value) > _MAX_FLOAT32 else value


def downsample(steps: Column, values: Column, max_points: int, weights: Column | None = None) -> list[list[float]]:
    """Downsample a curve into buckets, keeping each bucket's minimum and maximum so that spikes stay visible.

    Args:
        steps: The steps, ascending.
        values: One value per step. Non-finite values are dropped.
        max_points: The maximum number of buckets.
        weights: The weight of each value in its bucket's mean.

    Returns:
        Four lists: the buckets' middle steps, means, minima and maxima.
    """
    finite = np.isfinite(values)
    steps = steps[finite]
    values = values[finite].astype(np.float64)
    if not len(steps):
        return [[], [], [], []]
    edges = np.unique(np.linspace(0, len(steps), min(max_points, len(steps)), endpoint=False).astype(np.int64))
    weights = np.ones(len(steps)) if weights is None else np.maximum(np.nan_to_num(weights[finite]), 1e-9)
    means = np.add.reduceat(values * weights, edges) / np.add.reduceat(weights, edges)
    middles = (edges + np.append(edges[1:], len(steps)) - 1) // 2
    low = np.minimum.reduceat(values, edges)
    high = np.maximum.reduceat(values, edges)
    return [steps[middles].tolist(), *([float(f"{v:.6g}") for v in x] for x in (means, low, high))]
