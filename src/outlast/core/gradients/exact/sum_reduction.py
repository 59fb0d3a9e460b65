"""One step's all-reduce of fixed-point sums, over all attempts at it."""

from collections.abc import Callable

import numpy as np
import xxhash

from outlast.core.gradients.exact.chunk_exchange import ChunkExchange, ChunkSchedule
from outlast.core.gradients.exact.chunk_plan import ChunkPlan, ChunkReport, plan_chunks, recompute_after_overlap
from outlast.core.gradients.exact.sum_buffer import SumBuffer
from outlast.core.gradients.exchange.counter_exchange import GatheredCounters, Words
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.exchange.microbatch_stats import BAD
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.exchange.reduction import (
    BASIS,
    IS_INVALID,
    IS_SEPARATE,
    IS_SPECULATIVE,
    NUM_STATUS,
    Reduction,
)
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges, OutOfRangeError
from outlast.core.gradients.numerics.sum_codec import Encoding

_ENCODING, _FINAL = NUM_STATUS, NUM_STATUS + 1
"""The words that follow a group's status. A bitmap of its final chunks starts at `_FINAL`."""


class SumReduction(Reduction):
    """Turns a buffer's sums into the means of a step, together with the other groups."""

    def __init__(
        self, buffer: SumBuffer, ranges: GradientRanges, num_microbatches: int, num_slots: int, num_targets: int
    ) -> None:
        self.buffer = buffer
        self.can_overlap = buffer.in_place
        super().__init__(buffer, ranges, num_microbatches, num_slots, num_targets)

    def clear_chunks(self) -> None:
        """Forget the final chunks, because the same microbatches are summed again."""
        self.status[[BASIS, IS_SPECULATIVE]] = 0

    def start(self, background: Background, counts: Words, tokens: Words) -> None:
        self._opening = self._own_words()  # now, because the last backward pass changes the encoding
        super().start(background, counts, tokens)

    def finish(self, exchange: Exchange, seal: int, num_microbatches: int) -> tuple[GatheredCounters, Exponents]:
        buffer = self.buffer
        rank = exchange.rank
        buffer.zero_unwritten()
        gathered, was_sent = self._gather_complete_counters(exchange, seal, num_microbatches)
        reports = _reports(gathered)
        if any(report.is_invalid for report in reports):  # their peaks are wrong too
            self._recompute(rank in recompute_after_overlap(reports), self.ranges.limits)
        if gathered.counters.slots[: self.num_microbatches, BAD].any():
            return gathered, self.ranges.committed
        limits = self.ranges.agree(gathered.counters.peaks, gathered.limits)
        if was_sent:
            buffer.finish(())
        elif self._has_expected_seal(gathered):
            plan = plan_chunks(reports, self._basis(gathered, limits))
            if plan.recompute:
                self._recompute(rank in plan.recompute, limits)
            schedule = self._schedule(gathered, limits, plan)
            if exchange.size > 1:
                ChunkExchange(exchange, buffer, schedule, gathered).run()
            buffer.finish(schedule.segments, () if exchange.size > 1 else gathered.chunk_order)
        return gathered, limits

    def _start_chunks(self, exchange: Exchange, opening: GatheredCounters, wait: Callable[[int], None]) -> Wait | None:
        limits = opening.limits[0]
        plan = plan_chunks(_reports(opening), self._basis(opening, limits))
        if plan.recompute or not all(np.array_equal(limits, other) for other in opening.limits):
            return None
        chunks = ChunkExchange(exchange, self.buffer, self._schedule(opening, limits, plan), opening)
        chunks.start(wait)
        return chunks.finish

    def _recompute(self, is_affected: bool, limits: Exponents) -> None:
        self.status[IS_INVALID] |= is_affected
        raise OutOfRangeError(limits)

    def _basis(self, gathered: GatheredCounters, limits: Exponents) -> int:
        """Return a positive number, exact in float64, that identifies how sums are converted to means."""
        return 1 + (xxhash.xxh3_64_intdigest(limits.tobytes(), self._count_targets(gathered)) >> 16)

    def _schedule(self, gathered: GatheredCounters, limits: Exponents, plan: ChunkPlan) -> ChunkSchedule:
        """Return the schedule of the chunks, and record that they may become final from now on."""
        if self.buffer.in_place:
            self.status[BASIS] = self._basis(gathered, limits)
            self.status[IS_SPECULATIVE] = not gathered.is_complete
        segments = self.buffer.segments(limits, 1.0 / (max(self._count_targets(gathered), 1) * self.scale))
        encodings = [Encoding(word) for word in gathered.rows[:, _ENCODING].tolist()]
        return ChunkSchedule(plan.sources, encodings, segments)

    def _extra_words(self, rank: int, is_complete: bool) -> tuple[Words, Words]:
        return self._own_words() if is_complete else self._opening, np.zeros(0, np.int64)

    def _own_words(self) -> Words:
        is_final = np.zeros(-(-self.buffer.num_chunks // 64) * 64, bool)
        is_final[list(self.buffer.final)] = True
        return np.concatenate(([self.buffer.encoding()], np.packbits(is_final).view(np.int64)))


def _reports(gathered: GatheredCounters) -> list[ChunkReport]:
    return [_report(row) for row in gathered.rows]


def _report(row: Words) -> ChunkReport:
    basis, is_speculative, is_invalid, has_unfolded = row[:IS_SEPARATE].tolist()
    final = frozenset[int](np.unpackbits(row[_FINAL:].view(np.uint8)).nonzero()[0].tolist() if basis else ())
    return ChunkReport(final, basis, bool(is_invalid), bool(has_unfolded), bool(is_speculative))
