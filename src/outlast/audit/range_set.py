"""A set of integers stored as ranges, for the millions of mostly consecutive microbatch indices of a long run."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Set
from itertools import chain
from typing import Any


class RangeSet(Set[int]):
    """An immutable set of integers whose size in memory depends on the number of gaps. Iterates in ascending order."""

    __slots__ = ("_bounds",)

    def __init__(self, numbers: Iterable[int] = ()) -> None:
        members = set(numbers)
        firsts = (n for n in members if n - 1 not in members)
        ends = (n + 1 for n in members if n + 1 not in members)
        self._bounds = tuple(sorted([*firsts, *ends]))
        """The first value and the exclusive end of each range, ascending. Ranges don't touch."""

    @classmethod
    def from_spans(cls, spans: Iterable[tuple[int, int]]) -> "RangeSet":
        """Return the union of half-open ranges `(first, end)`, which may overlap and be in any order."""
        bounds: list[int] = []
        for first, end in sorted(spans):
            if bounds and first <= bounds[-1]:
                bounds[-1] = max(bounds[-1], end)
            elif first < end:
                bounds += first, end
        out = cls.__new__(cls)
        out._bounds = tuple(bounds)
        return out

    def spans(self) -> Iterator[tuple[int, int]]:
        """Iterate over the half-open ranges `(first, end)`, ascending."""
        return zip(self._bounds[::2], self._bounds[1::2], strict=True)

    def without(self, other: "RangeSet") -> "RangeSet":
        """Return the difference of two sets, without expanding their ranges."""
        spans: list[tuple[int, int]] = []
        for first, end in self.spans():
            low = bisect_right(other._bounds, first)
            high = bisect_right(other._bounds, end - 1)
            cuts = [first, *other._bounds[low:high], end][low % 2 :]  # `first` is in `other` if `low` is odd
            spans += zip(cuts[::2], cuts[1::2], strict=False)
        return RangeSet.from_spans(spans)

    def __getattr__(self, name: str) -> Any:
        """Provide the named methods of `frozenset`, such as `union`, which users of an audit's rounds may call."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(frozenset(self), name)

    def __contains__(self, number: Any) -> bool:
        return bisect_right(self._bounds, number) % 2 == 1

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(map(range, self._bounds[::2], self._bounds[1::2]))

    def __len__(self) -> int:
        return sum(self._bounds[1::2]) - sum(self._bounds[::2])

    def __bool__(self) -> bool:
        return bool(self._bounds)

    def __eq__(self, other: object) -> bool:
        return self._bounds == other._bounds if isinstance(other, RangeSet) else super().__eq__(other)

    def __hash__(self) -> int:
        return hash(frozenset(self))

    def __str__(self) -> str:
        """Format the set as `outlast.core.events.to_ranges` does."""
        return ",".join(f"{first}-{end - 1}" if end > first + 1 else f"{first}" for first, end in self.spans())

    def __repr__(self) -> str:
        return f"RangeSet({self})"


def union(sets: Iterable[RangeSet]) -> RangeSet:
    """Return the integers that are in at least one of the sets."""
    return RangeSet.from_spans(span for numbers in sets for span in numbers.spans())


def overlap(sets: Iterable[RangeSet]) -> RangeSet:
    """Return the integers that are in at least two of the sets."""
    spans = sorted(span for numbers in sets for span in numbers.spans())
    shared: list[tuple[int, int]] = []
    covered = spans[0][0] if spans else 0
    for first, end in spans:
        if first < covered:
            shared.append((first, min(end, covered)))
        covered = max(covered, end)
    return RangeSet.from_spans(shared)
