"""One step's all-reduce between replica groups, over all attempts at it.

It *opens* with an all-reduce of the step counters, and the chunks of the gradient follow. A group may open while its
last backward pass is running. The counters are then incomplete, so all groups *close* with a second all-reduce of them,
while the last chunks are in flight. `sum_reduction.py` and `term_reduction.py` exchange the chunks.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import xxhash

from outlast.gradients.exchange import AttemptInfo, Exchange, Wait
from outlast.gradients.microbatch_stats import COUNT, TOKENS, IncompleteStepError, StepCounters
from outlast.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges
from outlast.gradients.overlap import Background, Chunks, Overlap, completion_times
from outlast.gradients.shares import Shares

BASIS, IS_SPECULATIVE, IS_INVALID, HAS_UNFOLDED, IS_SEPARATE, HAS_ACCUMULATED, NUM_STATUS = range(7)
"""The words of a group's status. `ChunkReport` describes the first four. With float accumulation, the others say
whether shares must stay out of `p.grad`, and whether one has been there."""
Words = np.ndarray[Any, np.dtype[np.int64]]


@dataclass(frozen=True)
class Gathered:
    """The result of all-reducing the step counters.

    Attributes:
        counters: The counters of all groups.
        limits: The fixed-point ranges of each group that has microbatches.
        seal: The sum of the groups' seals.
        rows: Each group's status, followed by the first result of its `Reduction._describe`.
        sums: The sum of the second results.
        is_complete: Whether all groups had finished their microbatches.
        order: The chunks, in the order in which the backward passes complete them.
        stamp: A hash that identifies this all-reduce.
    """

    counters: StepCounters
    limits: Sequence[Exponents]
    seal: int
    rows: Words
    sums: Words
    is_complete: bool
    order: Sequence[int]
    stamp: int


class Reduction(ABC):
    """Turns this rank's part of a group's summed gradient into the means of a step, together with the other groups.

    Args:
        chunks: How that gradient is divided for sending.
        ranges: The parameters' fixed-point ranges.
        num_microbatches: The number of training microbatches per step.
        num_slots: The same, including validation ones.
        num_targets: The number of targets in a full microbatch.

    Attributes:
        scale: The factor by which losses are multiplied: the largest power of two up to `1 / num_targets`.
        counters: The counters of this group's microbatches.
        status: The ranks of a group share its maxima, so that all make the same decision to recompute.
        is_retry: Whether an attempt has failed since the sums were cleared.
        arrivals: The order in which the last backward pass produced the buckets.
        overlap: The background exchange that is running, if any.
    """

    can_overlap: bool
    """Whether this program's groups may start their all-reduces during a backward pass."""
    shares: Shares | None = None
    """See `Accumulator.shares`."""

    def __init__(
        self, chunks: Chunks, ranges: GradientRanges, num_microbatches: int, num_slots: int, num_targets: int
    ) -> None:
        self._chunks, self.ranges, self.num_microbatches = chunks, ranges, num_microbatches
        self._num_slots, self.scale = num_slots, 2.0 ** -math.ceil(math.log2(num_targets))
        self.arrivals: Sequence[int] = range(len(chunks.buckets))[::-1]
        self.overlap: Overlap | None = None
        self.attempt = AttemptInfo()
        self.clear()

    @property
    def is_invalid(self) -> bool:
        """Whether this group has to recompute its microbatches before the step can be committed."""
        return bool(self.status[IS_INVALID])

    def clear(self) -> None:
        """Forget all microbatches and attempts, because the sums are cleared."""
        self.abort()
        self.counters = StepCounters.empty(self._num_slots, len(self.ranges.names))
        self.status: Words = np.zeros(NUM_STATUS, np.int64)
        self.is_retry = False

    def abort(self) -> None:
        """End an attempt that has failed. All ranks of the group call this together."""
        overlap, self.overlap, self.is_retry = self.overlap, None, True
        if overlap:
            overlap.cancel()

    def begin_attempt(self, attempt: AttemptInfo) -> None:
        """Start an attempt at the step, before any of its microbatches."""
        if self.status[BASIS] and attempt.num_rollbacks != self.attempt.num_rollbacks:
            self.status[IS_INVALID] = True
        self.attempt = attempt

    def end_attempt(self) -> None:
        """Forget the last attempt, because the step is committed."""
        self.attempt = AttemptInfo()

    def merge_status(self, maxima: Words) -> None:
        """Raise the status to the maxima over the group's ranks."""
        for word, value in enumerate(maxima.tolist()):
            if value > self.status[word]:  # a background exchange may be writing the other words
                self.status[word] = value

    def start(self, background: Background, counts: Words, tokens: Words) -> None:
        """Open the all-reduce in the background, before the last backward pass. Release its buckets to `overlap`.

        A retry doesn't overlap, because the ranks share their status only after their microbatches.

        Args:
            background: Runs the exchange.
            counts: How often this group will have added each microbatch.
            tokens: The number of targets of each of them.
        """
        if self.is_retry:
            return
        counters = StepCounters.empty(len(counts), len(self.ranges.names))
        counters.slots[:, COUNT], counters.slots[:, TOKENS] = counts, tokens
        overlap, status = Overlap(self._chunks, background.timeout_s), self.status.copy()

        def run(exchange: Exchange) -> tuple[Gathered, bool]:
            opening = self._start_gather(exchange, counters, self.attempt.seal, status)()
            return self._send_early(exchange, opening, overlap.wait, overlap.wait_until_closed)

        if future := background.submit(run):
            overlap.future, self.overlap = future, overlap

    @abstractmethod
    def finish(self, exchange: Exchange, seal: int, num_microbatches: int) -> tuple[Gathered, Exponents]:
        """Complete the all-reduce. The means are then ready, unless the seal is wrong or a gradient not finite.

        Args:
            exchange: The collectives between all participants.
            seal: A number that identifies this attempt.
            num_microbatches: The number of microbatches in this step, including validation ones.

        Returns:
            The counters of all groups, and the fixed-point ranges that they used.

        Raises:
            IncompleteStepError: The participants together don't hold each microbatch exactly once.
            OutOfRangeError: All participants must call `rescale`, and then try again.
        """

    def _close(self, exchange: Exchange, seal: int, num_microbatches: int) -> tuple[Gathered, bool]:
        """All-reduce and check the complete counters. Return them, and whether the chunks were exchanged meanwhile."""
        counters, was_sent = self.counters, False
        if overlap := self.overlap:
            overlap.close(counters, seal)
            (gathered, was_sent), self.overlap = overlap.future.result(), None
        else:
            gathered = self._start_gather(exchange, counters, seal)()
            if not gathered.is_complete:
                gathered, was_sent = self._send_early(exchange, gathered, lambda chunk: None, lambda: (counters, seal))
        _check_counts(gathered.counters.slots[:, COUNT], num_microbatches)
        return gathered, was_sent

    def _send_early(
        self,
        exchange: Exchange,
        opening: Gathered,
        wait: Callable[[int], None],
        complete: Callable[[], tuple[StepCounters, int]],
    ) -> tuple[Gathered, bool]:
        """Exchange the chunks after an incomplete opening, unless it shows that they would be useless, and close.

        The counters and the seal that `complete` returns travel with the last chunks, which saves their round trips.
        """
        _check_counts(opening.counters.slots[: self.num_microbatches, COUNT], self.num_microbatches)
        is_sealed = self.attempt.expected_seal in (None, opening.seal)
        finish = self._start_chunks(exchange, opening, wait) if is_sealed else None
        closing = self._start_gather(exchange, *complete())
        if finish:
            finish()
        return closing(), finish is not None

    @abstractmethod
    def _start_chunks(self, exchange: Exchange, opening: Gathered, wait: Callable[[int], None]) -> Wait | None:
        """Send each chunk after `wait` has returned for it. Return what completes them, or None if none is sent."""

    @abstractmethod
    def _describe(self, rank: int, is_complete: bool) -> tuple[Words, Words]:
        """Return what this group sends with its counters: words that are gathered, and words that are summed."""

    def _tokens(self, gathered: Gathered) -> int:
        return int(gathered.counters.slots[: self.num_microbatches, TOKENS].sum())

    def _start_gather(
        self, exchange: Exchange, counters: StepCounters, seal: int, early_status: Words | None = None
    ) -> Callable[[], Gathered]:
        """Start all-reducing the counters, the seal and this group's description. Return a function that waits.

        `early_status` is given if the last backward pass is running: the status from when that began.
        """
        status, is_complete = self.status if early_status is None else early_status, early_status is None
        described, summed = self._describe(exchange.rank, is_complete)
        num_params, row = len(self.ranges.limits), np.concatenate((status, described, [is_complete]))
        exponents = np.zeros(-(-(3 * num_params + 1) // 4) * 4, np.int16)
        has_microbatches = [counters.slots[:, COUNT].any()]
        own = np.concatenate((counters.layouts, counters.peaks, self.ranges.limits, has_microbatches))
        exponents[: len(own)] = own
        # Each group fills one row, so the sum gathers the rows.
        rows = np.zeros((exchange.size, len(row) + len(exponents) // 4), np.int64)
        rows[exchange.rank] = np.concatenate((row, exponents.view(np.int64)))
        chunks = self._chunks
        times = np.zeros(chunks.num_chunks, np.int64) if is_complete else completion_times(chunks, self.arrivals)
        parts = counters.slots.ravel(), rows.ravel(), summed, times, [seal]
        message = np.concatenate(parts)
        wait = exchange.start_add(torch.from_numpy(message))

        def gathered() -> Gathered:
            wait()
            slots, words, sums, times, (seals,) = np.split(message, np.cumsum([len(part) for part in parts[:-1]]))
            all_rows, by_group = np.hsplit(words.reshape(rows.shape), [len(row)])
            by_group = by_group.view(np.int16)
            layouts, peaks, limits = (by_group[:, i * num_params : (i + 1) * num_params] for i in range(3))
            return Gathered(
                counters=StepCounters(slots.reshape(counters.slots.shape), layouts.max(0), peaks.max(0)),
                limits=list(limits[by_group[:, 3 * num_params] > 0]),
                seal=int(seals),
                rows=all_rows[:, :-1],
                sums=sums,
                is_complete=bool(all_rows[:, -1].all()),
                order=times.argsort(kind="stable").tolist(),
                stamp=1 + (xxhash.xxh3_64_intdigest(message.data) >> 2),
            )

        return gathered


def _check_counts(counts: Words, num_microbatches: int) -> None:
    """Raise `IncompleteStepError` unless each of the first microbatches is counted once, and no other."""
    if wrong := (counts != (np.arange(len(counts)) < num_microbatches)).nonzero()[0][:5].tolist():
        raise IncompleteStepError(
            f"the all-reduce is incomplete: microbatches {wrong} aren't in the sum exactly once (step counters)"
        )
