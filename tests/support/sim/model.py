"""A simulated training state and gradients: integers that any wrong sum, order or state would change."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import reduce
from itertools import groupby
from typing import Any

from outlast.core.gradients.exact.chunk_plan import ChunkReport
from outlast.core.gradients.float.shares import Shares
from outlast.core.replication.protocol.effects import FetchUpdate, ReplayRound
from outlast.core.replication.protocol.history import History

_MASK = (1 << 61) - 1
INITIAL = 1
"""The state that represents the initial weights."""


def mix(*numbers: int) -> int:
    """Return a hash of the numbers that is the same in every process."""
    return hash(numbers) & _MASK


def gradient(state: int, step: int, microbatch: int) -> int:
    """Return the integer that stands for a microbatch's gradient, which depends on the simulated weights `state`."""
    return mix(state, step, microbatch, 1)


def is_bad(state: int, step: int, microbatch: int) -> bool:
    """Return whether a simulated microbatch has a non-finite gradient, so that all groups skip the update."""
    return mix(state, step, microbatch, 2) % 97 == 0


def expected_sum(state: int, step: int, num_microbatches: int) -> int:
    """Return the correct gradient of a simulated step: the sum over its microbatches with finite gradients."""
    return sum(gradient(state, step, index) for index in range(num_microbatches) if not is_bad(state, step, index))


def split(total: int, chunks: int) -> tuple[int, ...]:
    """Split a gradient into one number per chunk, which add up to it."""
    first = [mix(total, chunk) for chunk in range(chunks - 1)]
    return (*first, total - sum(first))


@dataclass(frozen=True)
class Gradient:
    """One training microbatch's gradient.

    Attributes:
        parts: Its value in each chunk.
        is_bad: Whether it isn't finite.
        peak: The smallest fixed-point range that it fits. Each step begins with range 0.
        changes_late: Whether it changes after the hook that would fold it has run.
    """

    parts: tuple[int, ...]
    is_bad: bool = False
    peak: int = 0
    changes_late: bool = False

    def as_folded(self) -> "Gradient":
        """Return what a post-accumulate hook sees. Before a late change, even the flag and the peak may differ."""
        if not self.changes_late:
            return self
        noise = mix(*self.parts)
        parts = tuple(part // 2 for part in self.parts)
        return Gradient(parts, is_bad=noise % 5 == 0, peak=2 * (noise % 3 == 0), changes_late=True)


@dataclass(frozen=True, order=True)
class SimTerm:
    """Some microbatches of a float sum. `rounding` changes with the grouping and the order of their additions."""

    microbatches: tuple[int, ...]
    rounding: int = 0

    def __add__(self, other: "SimTerm") -> "SimTerm":
        return SimTerm(self.microbatches + other.microbatches, mix(hash(self), hash(other)))

    def with_piece(self, piece: "SimTerm") -> "SimTerm":
        """Return a share with a later piece added. Only one microbatch that adds once rounds as in autograd."""
        if piece == SimTerm(piece.microbatches[:1]):
            return SimTerm(self.microbatches + piece.microbatches, self.rounding)
        return self + piece


ADDS_TWICE = 1
"""The `rounding` of a later piece whose microbatch has two backward passes."""


def add_pieces(pieces: Iterable[SimTerm]) -> SimTerm:
    """Add the pieces of one share, which are given in their order."""
    return reduce(SimTerm.with_piece, pieces)


def add_terms(terms: Iterable[SimTerm], size: int) -> SimTerm:
    """Add the terms of all groups in their order, after the pieces of each. A term has `size` microbatches."""
    by_term = groupby(sorted(terms), lambda term: term.microbatches[0] // size)
    return reduce(SimTerm.__add__, (add_pieces(pieces) for _, pieces in by_term))


@dataclass(frozen=True)
class StepCounters:
    """The message that opens or closes a simulated all-reduce. It shows whether each microbatch was computed once.

    Attributes:
        counts: How often each microbatch was accumulated.
        flags: Nonzero for each microbatch with a non-finite gradient.
        seal: The checksum that identifies the attempt at the step.
        peak: The smallest fixed-point range that all gradients fit.
        limits: The fixed-point ranges of the groups that hold training microbatches.
        is_complete: Whether all microbatches have ended, so that the other fields can't change any more.
        reports: Each group's report on its chunks.
        terms: The terms of a float sum, by group.
    """

    counts: tuple[int, ...]
    flags: tuple[int, ...]
    seal: int
    peak: int = 0
    limits: frozenset[int] = frozenset()
    is_complete: bool = True
    reports: tuple[ChunkReport, ...] = ()
    terms: tuple[SimTerm, ...] = ()

    @property
    def basis(self) -> int:
        """A positive number that identifies the fixed-point range, provided that all groups use the same."""
        return 1 + min(self.limits)


@dataclass(frozen=True)
class PartialSum:
    """The contents of one chunk: a group's gradient sum, or the mean over all groups.

    Attributes:
        total: The exact value.
        machines: The machines that contributed. Only the simulator's checks read this.
        rounding: Of a float mean, how its terms were added.
    """

    total: int
    machines: frozenset[str] = frozenset()
    rounding: int = 0


class SimAccumulator:
    """One group's gradient accumulator, modeled with integers.

    Attributes:
        limit: The fixed-point range in which gradients are added.
        chunks: The memory that holds the sums and, for the chunks in `final`, the means.
        terms: With float accumulation, the complete terms and pieces. The microbatches in `running` form the next one.
        is_retry: Whether an all-reduce has failed since the sums were cleared.
        own_totals: What each chunk would hold if no mean had replaced it. Only the simulator's checks read this.
    """

    def __init__(self, num_microbatches: int, num_validation_microbatches: int, num_chunks: int = 1) -> None:
        self.num_microbatches = num_microbatches
        self.num_slots = num_microbatches + num_validation_microbatches
        self.num_chunks = num_chunks
        self.limit = 0
        self.clear()

    def clear(self) -> None:
        """Drop the accumulated gradients of all microbatches, and the final chunks."""
        self.counts = [0] * self.num_slots
        self.flags = [0] * self.num_slots
        self.chunks = [PartialSum(0)] * self.num_chunks
        self.terms = list[SimTerm]()
        self.running = list[int]()
        self.own_totals = [0] * self.num_chunks
        self.final = set[int]()
        self.peak = self.basis = 0
        self.is_invalid = self.has_unfolded = self.is_speculative = self.is_retry = False

    @property
    def held(self) -> list[int]:
        """The accumulated microbatches, each as often as it was added."""
        return [microbatch for microbatch, count in enumerate(self.counts) for _ in range(count)]

    def add_chunk(self, chunk: int, microbatch: int, grad: Gradient, machine: str) -> None:
        """Add one chunk of a microbatch's gradient, unless that chunk is final. An overflow gives a wrong value."""
        value = 0 if grad.is_bad else (grad.parts[chunk] + (grad.peak > self.limit)) << self.limit
        self.flags[microbatch] = int(grad.is_bad)
        self.peak = max(self.peak, grad.peak)
        self.own_totals[chunk] += value
        if self.is_open(chunk):
            old = self.chunks[chunk]
            self.chunks[chunk] = PartialSum(old.total + value, old.machines | {machine})

    def is_open(self, chunk: int) -> bool:
        """Return whether microbatches are still added to a chunk."""
        return chunk not in self.final

    def add_half(self, state: int, step: int, microbatch: int) -> None:
        """Accumulate half of a microbatch's gradient, as an exception during the backward pass would."""
        self.chunks[-1] = PartialSum(self.chunks[-1].total + gradient(state, step, microbatch) // 2)

    def end_term(self, size: int) -> None:
        """Keep the running term, if there is one. Like `TermReduction.store_terms`, add the step's first ones.

        A piece, which has fewer than `size` microbatches, is never added here.
        """
        self.terms = self.all_terms
        self.running = []
        while len(self.terms) > 1 and min(len(term.microbatches) for term in self.terms[:2]) >= size:
            if (first := self.terms[0] + self.terms[1]).microbatches != tuple(range(len(first.microbatches))):
                break
            self.terms[:2] = [first]

    @property
    def all_terms(self) -> list[SimTerm]:
        """The complete terms and the running one, in order."""
        return sorted([*self.terms, SimTerm(tuple(self.running))]) if self.running else self.terms

    def store_final(self, chunk: int, mean: PartialSum) -> None:
        """Replace a chunk's sum with the mean over all groups."""
        self.chunks[chunk] = mean
        self.final.add(chunk)

    def report(self) -> ChunkReport:
        """Return what the peers need to know about the chunks."""
        return ChunkReport(frozenset(self.final), self.basis, self.is_invalid, self.has_unfolded, self.is_speculative)

    def counters(self, seal: int, is_complete: bool = True) -> StepCounters:
        """Return the counters to all-reduce, with the attempt's checksum `seal`."""
        limits = frozenset([self.limit] if any(self.counts[: self.num_microbatches]) else [])
        counts = tuple(self.counts)
        flags = tuple(self.flags)
        terms = tuple(self.all_terms)
        return StepCounters(counts, flags, seal, self.peak, limits, is_complete, (self.report(),), terms)


def add_counters(parts: list[StepCounters]) -> StepCounters:
    """Combine the groups' counters, as an all-reduce would."""
    return StepCounters(
        counts=tuple(map(sum, zip(*(p.counts for p in parts), strict=True))),
        flags=tuple(map(sum, zip(*(p.flags for p in parts), strict=True))),
        seal=sum(p.seal for p in parts),
        peak=max(p.peak for p in parts),
        limits=frozenset(limit for p in parts for limit in p.limits),
        is_complete=all(p.is_complete for p in parts),
        reports=tuple(report for p in parts for report in p.reports),
        terms=tuple(term for p in parts for term in p.terms),
    )


def add_partial_sums(means: tuple[PartialSum, ...]) -> tuple[int, int]:
    """Return the exact total of a gradient's chunks, and a number that stands for its bits."""
    total = sum(mean.total for mean in means)
    return total, mix(total, 3, *{mean.rounding for mean in means} - {0})


@dataclass(frozen=True)
class Snapshot:
    """A copy of the simulated training state after a step, as stored in a checkpoint or served to a peer."""

    step: int
    state: int
    history: History
    extra: Any = None
    """Additional state of semi-synchronous training, or of the main process."""
    corrupt: bool = False
    """Whether a bit has flipped in the state without the commit history's hash showing it yet."""
    shares: Shares | None = None

    @property
    def lineage(self) -> str:
        """The hash that identifies the history of committed steps behind this snapshot."""
        return self.history.window[self.step]


@dataclass(frozen=True)
class CachedUpdate:
    """One step's update, cached for groups that missed it."""

    bits: int
    skipped: bool
    after: Snapshot
    """The state after the update. Peers that replay a synchronous step only use its step and lineage window."""

    def follows(self, effect: FetchUpdate | ReplayRound) -> bool:
        """Return whether this is the update that a lagging peer requests: the next one in that peer's history."""
        return self.after.step == effect.step + 1 and self.after.history.window.get(effect.step) == effect.lineage

    def apply(self, state: int) -> int:
        """Return the result of applying this update to the state before the step."""
        return state if self.skipped else mix(state, self.bits)


FRESH = Snapshot(0, INITIAL, History())
