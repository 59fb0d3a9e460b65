"""A group's speed, and how the time of a microbatch depends on the size of its batch."""

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from statistics import fmean, median, median_high

from outlast.core.replication.protocol.division.assignment import smoothed_pace

MIN_TIMINGS = 6
"""The number of microbatches that a fit needs."""
MIN_SPREAD_US, MIN_RELATIVE_SPREAD = 2000, 0.05
"""By how much sizes must change the time of an average microbatch. A smaller effect isn't worth their exchange."""
MAX_UNEXPLAINED = 0.6
"""The fraction of the times' variation that a fit may leave unexplained."""


@dataclass(frozen=True)
class SizeModel:
    """The finding that a microbatch's time is a constant plus a multiple of its batch's size.

    Attributes:
        overhead: The constant, as the number of elements that take equally long.
        typical_size: The size to which the groups' paces refer.
    """

    overhead: int
    typical_size: int

    def relative_time(self, size: int) -> float:
        """Return the time of a batch with this size, divided by that of a typical one."""
        return (self.overhead + size) / (self.overhead + self.typical_size)


def common_model(reported: Iterable[SizeModel | None]) -> SizeModel | None:
    """Return the model with which all groups plan and measure their paces, given their own fits."""
    if not (models := [model for model in reported if model]):
        return None
    return SizeModel(median_high(m.overhead for m in models), median_high(m.typical_size for m in models))


class PaceMeter:
    """Keeps the sizes and the times of a group's recent microbatches."""

    def __init__(self) -> None:
        self._recent = deque[tuple[int, float]](maxlen=20)
        self._sized = deque[tuple[int, float]](maxlen=64)

    def record(self, took_us: Sequence[float], sizes: Sequence[int]) -> None:
        """Record the times of some microbatches. A size that is 0 or missing is unknown."""
        timings = [*zip_longest(sizes, took_us, fillvalue=0)]
        self._recent.extend(timings)
        self._sized.extend((size, us) for size, us in timings if size)

    def forget_pace(self) -> None:
        """Have the pace measured anew, because the group has been idle."""
        self._recent.clear()

    def pace(self, reported: int, model: SizeModel | None) -> int:
        """Return the microseconds per typical microbatch, so that long sequences don't make a group look slow."""
        durations = [us / model.relative_time(size) if model and size else us for size, us in self._recent]
        return smoothed_pace(reported, durations)

    def fit(self, common: SizeModel | None) -> SizeModel | None:
        """Return this group's own model, or None if sizes don't predict its times.

        It keeps the typical size of the `common` model while that is about right, since a new one changes every pace.
        """
        if len(self._sized) < MIN_TIMINGS or (overhead := _fit_overhead(self._sized)) is None:
            return None
        mean_size = round(fmean(size for size, _ in self._sized))
        if common and mean_size / 2 <= common.typical_size <= 2 * mean_size:
            return SizeModel(overhead, common.typical_size)
        return SizeModel(overhead, mean_size)


def _fit_overhead(timings: Collection[tuple[int, float]]) -> int | None:
    """Fit a line to sizes and times, and return its `SizeModel.overhead`, or None if it doesn't explain them.

    The fit uses medians, because a compilation or a pause makes single microbatches arbitrarily slow.
    """
    ordered = sorted(timings, key=lambda timing: timing[0])
    pairs = zip(ordered, ordered[len(ordered) // 2 :], strict=False)
    slopes = [(long_us - us) / (long - size) for (size, us), (long, long_us) in pairs if long > size]
    if not slopes:
        return None
    slope = median(slopes)
    mean_size = fmean(size for size, _ in timings)
    times_us = [us for _, us in timings]
    constants_us = [us - slope * size for size, us in timings]
    spread_us = slope * fmean(abs(size - mean_size) for size, _ in timings)
    if spread_us < max(MIN_SPREAD_US, MIN_RELATIVE_SPREAD * median(times_us)):
        return None
    if _variation(constants_us) > MAX_UNEXPLAINED * _variation(times_us):
        return None
    return max(0, round(median(constants_us) / slope))


def _variation(values: Sequence[float]) -> float:
    """Return the sum of the values' distances from their median, without the largest tenth."""
    center = median(values)
    return sum(sorted(abs(value - center) for value in values)[: len(values) * 9 // 10])
