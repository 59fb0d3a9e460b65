"""One step's all-reduce between replica groups, over all attempts at it.

It *opens* with an all-reduce of the step counters, and the chunks of the gradient follow. A group may open while its
last backward pass is running. The counters are then incomplete, so all groups *close* with a second all-reduce of them,
while the last chunks are in flight.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import xxhash

from outlast.gradients.chunk_exchange import ChunkExchange, ChunkSchedule
from outlast.gradients.chunk_plan import ChunkPlan, ChunkReport, plan_chunks, recompute_after_overlap
from outlast.gradients.exchange import AttemptInfo, Exchange
from outlast.gradients.microbatch_stats import BAD, COUNT, TOKENS, IncompleteStepError, StepCounters
from outlast.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges, OutOfRangeError
from outlast.gradients.numerics.sum_codec import Encoding
from outlast.gradients.overlap import Background, Overlap, completion_times
from outlast.gradients.sum_buffer import SumBuffer

BASIS, IS_SPECULATIVE, IS_INVALID, HAS_UNFOLDED, _ENCODING, _IS_COMPLETE, _FINAL = range(7)
"""The words of a group's row in the all-reduce of the counters. A bitmap of its final chunks starts at `_FINAL`."""
Words = np.ndarray[Any, np.dtype[np.int64]]


@dataclass(frozen=True)
class Gathered:
    """The result of all-reducing the step counters.

    Attributes:
        counters: The counters of all groups.
        limits: The fixed-point ranges of each group that has microbatches.
        seal: The sum of the groups' seals.
        reports: Each group's report of its chunks.
        encodings: The encoding of each group's sums.
        is_complete: Whether all groups had finished their microbatches.
        order: The chunks, in the order in which backward passes have completed them.
        stamp: A hash that identifies this all-reduce.
    """

    counters: StepCounters
    limits: Sequence[Exponents]
    seal: int
    reports: Sequence[ChunkReport]
    encodings: Sequence[Encoding]
    is_complete: bool
    order: Sequence[int]
    stamp: int


class Reduction:
    """Turns a buffer's sums into the means of a step, together with the other groups.

    Args:
        buffer: This rank's sums.
        ranges: Their fixed-point ranges.
        num_microbatches: The number of training microbatches per step.
        num_slots: The same, including validation ones.
        scale: The factor by which losses were multiplied.

    Attributes:
        counters: The counters of this group's microbatches.
        status: The first four words of this group's row; see `ChunkReport`. The ranks of a group share their maxima,
            so that all make the same decision to recompute.
        is_retry: Whether an attempt has failed since the sums were cleared.
        arrivals: The order in which the last backward pass produced the buckets.
        overlap: The background exchange that is running, if any.
    """

    def __init__(
        self, buffer: SumBuffer, ranges: GradientRanges, num_microbatches: int, num_slots: int, scale: float
    ) -> None:
        self.buffer, self.ranges, self.num_microbatches, self.scale = buffer, ranges, num_microbatches, scale
        self._num_slots = num_slots
        self.arrivals: Sequence[int] = range(len(buffer.buckets))[::-1]
        self.overlap: Overlap | None = None
        self.attempt = AttemptInfo()
        self.clear()

    @property
    def can_overlap(self) -> bool:
        """Whether this program's groups may start their all-reduces during a backward pass."""
        return self.buffer.in_place

    @property
    def is_invalid(self) -> bool:
        """Whether this group has to recompute its microbatches before the step can be committed."""
        return bool(self.status[IS_INVALID])

    def clear(self) -> None:
        """Forget all microbatches and attempts, because the sums are cleared."""
        self.abort()
        self.counters = StepCounters.empty(self._num_slots, len(self.buffer.sizes))
        self.status: Words = np.zeros(_ENCODING, np.int64)
        self.is_retry = False

    def clear_chunks(self) -> None:
        """Forget the final chunks, because the same microbatches are summed again."""
        self.status[[BASIS, IS_SPECULATIVE]] = 0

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
        counters = StepCounters.empty(len(counts), len(self.buffer.sizes))
        counters.slots[:, COUNT], counters.slots[:, TOKENS] = counts, tokens
        overlap, message = Overlap(self.buffer, background.timeout_s), self._row(is_complete=False)

        def run(exchange: Exchange) -> tuple[Gathered, bool]:
            opening = self._start_gather(exchange, counters, self.attempt.seal, message)()
            return self._send_early(exchange, opening, overlap.wait, overlap.wait_until_closed)

        if future := background.submit(run):
            overlap.future, self.overlap = future, overlap

    def finish(self, exchange: Exchange | None, seal: int, num_microbatches: int) -> tuple[Gathered, Exponents]:
        """Complete the all-reduce. The buffer then has the means, unless the seal is wrong or a gradient not finite.

        Args:
            exchange: The collectives between all participants. None if this group holds every microbatch.
            seal: A number that identifies this attempt.
            num_microbatches: The number of microbatches in this step, including validation ones.

        Returns:
            The counters of all groups, and the fixed-point ranges that they used.

        Raises:
            IncompleteStepError: The participants together don't hold each microbatch exactly once.
            OutOfRangeError: All participants must call `rescale`, and then try again.
        """
        buffer, rank = self.buffer, exchange.rank if exchange else 0
        buffer.zero_unwritten()
        gathered, was_sent = self._close(exchange, self.counters, seal)
        _check_counts(gathered.counters.slots[:, COUNT], num_microbatches)
        if any(report.is_invalid for report in gathered.reports):  # their peaks are wrong too
            self._recompute(rank in recompute_after_overlap(gathered.reports), self.ranges.limits)
        if gathered.counters.slots[: self.num_microbatches, BAD].any():
            return gathered, self.ranges.committed
        limits = self.ranges.agree(gathered.counters.peaks, gathered.limits)
        if was_sent:
            buffer.finish(())
        elif self.attempt.expected_seal in (None, gathered.seal):
            plan = plan_chunks(gathered.reports, self._basis(gathered, limits))
            if plan.recompute:
                self._recompute(rank in plan.recompute, limits)
            schedule = self._schedule(gathered, limits, plan)
            is_shared = exchange is not None and exchange.size > 1
            if exchange and is_shared:
                ChunkExchange(exchange, buffer, schedule).run()
            buffer.finish(schedule.segments, () if is_shared else schedule.order)
        return gathered, limits

    def _close(self, exchange: Exchange | None, counters: StepCounters, seal: int) -> tuple[Gathered, bool]:
        """All-reduce the complete counters. Return them, and whether the chunks were exchanged meanwhile."""
        if overlap := self.overlap:
            overlap.close(counters, seal)
            result, self.overlap = overlap.future.result(), None
            return result
        opening = self._start_gather(exchange, counters, seal, self._row(is_complete=True))()
        if opening.is_complete or exchange is None:
            return opening, False
        return self._send_early(exchange, opening, lambda chunk: None, lambda: (counters, seal))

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
        limits, chunks = opening.limits[0], None
        plan = plan_chunks(opening.reports, self._basis(opening, limits))
        is_sealed = self.attempt.expected_seal in (None, opening.seal)
        if is_sealed and not plan.recompute and all(np.array_equal(limits, other) for other in opening.limits):
            chunks = ChunkExchange(exchange, self.buffer, self._schedule(opening, limits, plan))
            chunks.start(wait)
        closing = self._start_gather(exchange, *complete(), self._row(is_complete=True))
        if chunks:
            chunks.finish()
        return closing(), chunks is not None

    def _recompute(self, is_affected: bool, limits: Exponents) -> None:
        self.status[IS_INVALID] |= is_affected
        raise OutOfRangeError(limits)

    def _tokens(self, gathered: Gathered) -> int:
        return int(gathered.counters.slots[: self.num_microbatches, TOKENS].sum())

    def _basis(self, gathered: Gathered, limits: Exponents) -> int:
        """Return a positive number, exact in float64, that identifies how sums are converted to means."""
        return 1 + (xxhash.xxh3_64_intdigest(limits.tobytes(), self._tokens(gathered)) >> 16)

    def _schedule(self, gathered: Gathered, limits: Exponents, plan: ChunkPlan) -> ChunkSchedule:
        """Return the schedule of the chunks, and record that they may become final from now on."""
        if self.buffer.in_place:
            self.status[BASIS], self.status[IS_SPECULATIVE] = self._basis(gathered, limits), not gathered.is_complete
        segments = self.buffer.segments(limits, 1.0 / (max(self._tokens(gathered), 1) * self.scale))
        return ChunkSchedule(
            gathered.order, plan.sources, gathered.encodings, segments, gathered.stamp, not gathered.is_complete
        )

    def _row(self, is_complete: bool) -> Words:
        """Return this group's row, followed by the time at which its backward pass completes each chunk."""
        buffer = self.buffer
        is_final = np.zeros(-(-buffer.num_chunks // 64) * 64, bool)
        is_final[list(buffer.final)] = True
        words = [*self.status, buffer.encoding(self.attempt.link_rate), is_complete]
        times = np.zeros(buffer.num_chunks, np.int64) if is_complete else completion_times(buffer, self.arrivals)
        return np.concatenate((np.array(words, np.int64), np.packbits(is_final).view(np.int64), times))

    def _start_gather(
        self, exchange: Exchange | None, counters: StepCounters, seal: int, row: Words
    ) -> Callable[[], Gathered]:
        """Start all-reducing the counters, the seal and a result of `_row`. Return a function that waits for that."""
        rank, size = (exchange.rank, exchange.size) if exchange else (0, 1)
        num_params, width = len(self.ranges.limits), len(row) - self.buffer.num_chunks
        exponents = np.zeros(-(-(3 * num_params + 1) // 4) * 4, np.int16)
        has_microbatches = [counters.slots[:, COUNT].any()]
        own = np.concatenate((counters.layouts, counters.peaks, self.ranges.limits, has_microbatches))
        exponents[: len(own)] = own
        # Each group fills one row, so the sum gathers the rows.
        rows = np.zeros((size, width + len(exponents) // 4), np.int64)
        rows[rank, :width], rows[rank, width:] = row[:width], exponents.view(np.int64)
        message = np.concatenate((counters.slots.ravel(), rows.ravel(), row[width:], [seal]))
        wait = exchange.start_add(torch.from_numpy(message)) if exchange else lambda: None

        def gathered() -> Gathered:
            wait()
            slots, words, times = np.split(message[:-1], np.cumsum([counters.slots.size, rows.size]))
            all_rows = words.reshape(rows.shape)
            by_group = all_rows[:, width:].view(np.int16)
            layouts, peaks, limits = (by_group[:, i * num_params : (i + 1) * num_params] for i in range(3))
            return Gathered(
                counters=StepCounters(slots.reshape(counters.slots.shape), layouts.max(0), peaks.max(0)),
                limits=list(limits[by_group[:, 3 * num_params] > 0]),
                seal=int(message[-1]),
                reports=[_report(each) for each in all_rows[:, :width]],
                encodings=[Encoding(word) for word in all_rows[:, _ENCODING].tolist()],
                is_complete=bool(all_rows[:, _IS_COMPLETE].all()),
                order=times.argsort(kind="stable").tolist(),
                stamp=1 + (xxhash.xxh3_64_intdigest(message.data) >> 2),
            )

        return gathered


def _report(row: Words) -> ChunkReport:
    basis, is_speculative, is_invalid, has_unfolded = row[:_ENCODING].tolist()
    final = frozenset[int](np.unpackbits(row[_FINAL:].view(np.uint8)).nonzero()[0].tolist() if basis else ())
    return ChunkReport(final, basis, bool(is_invalid), bool(has_unfolded), bool(is_speculative))


def _check_counts(counts: Words, num_microbatches: int) -> None:
    if wrong := (counts != (np.arange(len(counts)) < num_microbatches)).nonzero()[0][:5].tolist():
        raise IncompleteStepError(
            f"the all-reduce is incomplete: microbatches {wrong} aren't in the sum exactly once (step counters)"
        )
