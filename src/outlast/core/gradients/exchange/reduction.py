"""The order of the messages in one step's all-reduce between replica groups, over all attempts at that step.

A group may have died, so the groups can't just add their gradients. They first all-reduce their step counters
(`counter_exchange.py`), which show whether they hold each microbatch exactly once. That message is the *opening*. The
gradient follows in chunks:

    backward pass   ==========
    messages                   opening, chunk, chunk, chunk

To save time, a group may open while its last backward pass is running, and send each chunk as soon as that is complete.
Its counters then lack the last loss, and the gradient may yet turn out to be unusable. So if any group has opened
early, all of them send their counters again. Only that *closing* decides whether the step can be committed:

    backward pass   =======================
    messages        opening, chunk, chunk,  chunk and closing

`Reduction` runs this sequence. Its subclasses send the chunks: `sum_reduction.py` those of exact sums, and
`term_reduction.py` those of float terms.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

import numpy as np

from outlast.core.gradients.exchange.counter_exchange import CounterMessage, GatheredCounters, Words, start_gather
from outlast.core.gradients.exchange.interface import AttemptInfo, Exchange, Wait
from outlast.core.gradients.exchange.microbatch_stats import COUNT, TOKENS, IncompleteStepError, StepCounters
from outlast.core.gradients.exchange.overlap import Background, Chunks, Overlap, completion_times
from outlast.core.gradients.float.shares import Shares
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges

# The indices of the words in `Reduction.status`. `ChunkReport` explains the first four.
BASIS = 0
IS_SPECULATIVE = 1
IS_INVALID = 2
HAS_UNFOLDED = 3
IS_SEPARATE = 4
"""With float accumulation, whether a share's running sum must stay out of `p.grad`."""
HAS_ACCUMULATED = 5
"""With float accumulation, whether such a sum has been in `p.grad`."""
NUM_STATUS = 6

_MAX_NAMED_MICROBATCHES = 5


class Reduction(ABC):
    """Turns this rank's part of a group's summed gradient into the means of a step, together with the other groups.

    An attempt calls `begin_attempt`, perhaps `start` before its last backward pass, and then `finish`. If it fails,
    `abort` ends it, and the counters remain for the next attempt. `end_attempt` and `clear` follow a commit.

    Args:
        chunks: How that gradient is divided for sending.
        ranges: The parameters' fixed-point ranges.
        num_microbatches: The number of training microbatches per step.
        num_slots: The same, including validation ones.
        num_targets: The number of targets in a full microbatch.

    Attributes:
        scale: The factor by which losses are multiplied: the largest power of two up to `1 / num_targets`.
        counters: The counters of this group's microbatches.
        status: What the peers need to know about this group's sums, such as `status[IS_INVALID]`. The ranks of a group
            share its maxima, so that all make the same decision to recompute.
        is_retry: Whether an attempt has failed since the sums were cleared.
        arrivals: The order in which the last backward pass produced the buckets.
        overlap: The background exchange that is running, if any.
        attempt: What the coordinator knows about the current attempt.
    """

    can_overlap: bool
    """Whether this program's groups may start their all-reduces during a backward pass."""
    shares: Shares | None = None
    """See `Accumulator.shares`."""

    def __init__(
        self, chunks: Chunks, ranges: GradientRanges, num_microbatches: int, num_slots: int, num_targets: int
    ) -> None:
        self._chunks = chunks
        self.ranges = ranges
        self.num_microbatches = num_microbatches
        self._num_slots = num_slots
        self.scale = 2.0 ** -math.ceil(math.log2(num_targets))
        self.arrivals: Sequence[int] = range(len(chunks.buckets))[::-1]  # backward usually begins with the last layer
        self.overlap: Overlap | None = None
        self.attempt = AttemptInfo()
        self.clear()

    @property
    def num_chunks(self) -> int:
        """The number of chunks in which the gradient travels."""
        return self._chunks.num_chunks

    # Attempts --------------------------------------------------------------------------------------

    def begin_attempt(self, attempt: AttemptInfo) -> None:
        """Start an attempt at the step, before any of its microbatches."""
        may_hold_means = self.status[BASIS] != 0
        if may_hold_means and attempt.num_rollbacks != self.attempt.num_rollbacks:
            self.status[IS_INVALID] = True  # a host that has since been quarantined may have contributed to them
        self.attempt = attempt

    def abort(self) -> None:
        """End an attempt that has failed. All ranks of the group call this together."""
        overlap = self.overlap
        self.overlap = None
        self.is_retry = True
        if overlap:
            overlap.cancel()

    def end_attempt(self) -> None:
        """Forget the last attempt, because the step is committed."""
        self.attempt = AttemptInfo()

    def clear(self) -> None:
        """Forget all microbatches and attempts, because the sums are cleared."""
        self.abort()
        self.counters = StepCounters.empty(self._num_slots, len(self.ranges.names))
        self.status: Words = np.zeros(NUM_STATUS, np.int64)
        self.is_retry = False

    @property
    def is_invalid(self) -> bool:
        """Whether this group has to recompute its microbatches before the step can be committed."""
        return bool(self.status[IS_INVALID])

    def merge_status(self, maxima: Words) -> None:
        """Raise the status to the maxima over the group's ranks."""
        for word, value in enumerate(maxima.tolist()):
            if value > self.status[word]:  # a background exchange may be writing the other words
                self.status[word] = value

    # The all-reduce --------------------------------------------------------------------------------

    def start(self, background: Background, counts: Words, tokens: Words) -> None:
        """Open the all-reduce in the background, before the last backward pass.

        If `overlap` is set afterwards, the caller must release each bucket to it when that is complete. A retry doesn't
        overlap, because the ranks share their status only after their microbatches.

        Args:
            background: Runs the exchange.
            counts: How often this group will have added each microbatch.
            tokens: The number of targets of each of them.
        """
        if self.is_retry:
            return
        announced = StepCounters.empty(len(counts), len(self.ranges.names))
        announced.slots[:, COUNT] = counts
        announced.slots[:, TOKENS] = tokens
        status = self.status.copy()  # the backward pass may change it before the other thread reads it
        overlap = Overlap(self._chunks, background.timeout_s)

        def run(exchange: Exchange) -> tuple[GatheredCounters, bool]:
            wait_for_opening = self._send_counters(exchange, announced, self.attempt.seal, status, is_complete=False)
            opening = wait_for_opening()
            return self._send_chunks_and_close(exchange, opening, overlap.wait, overlap.wait_until_closed)

        if future := background.submit(run):
            overlap.future = future
            self.overlap = overlap

    @abstractmethod
    def finish(self, exchange: Exchange, seal: int, num_microbatches: int) -> tuple[GatheredCounters, Exponents]:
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

    def _gather_complete_counters(
        self, exchange: Exchange, seal: int, num_microbatches: int
    ) -> tuple[GatheredCounters, bool]:
        """All-reduce and check the counters, after this group's last microbatch. `finish` begins with this.

        Returns:
            The complete counters of all groups, and whether the chunks were exchanged meanwhile.
        """
        counters = self.counters
        if self.overlap:  # this group has opened early, so the background thread closes
            self.overlap.close(counters, seal)
            gathered, has_sent_chunks = self.overlap.future.result()
            self.overlap = None
        else:
            wait_for_opening = self._send_counters(exchange, counters, seal, self.status, is_complete=True)
            gathered = wait_for_opening()
            has_sent_chunks = False
            if not gathered.is_complete:  # a peer has opened early, so this group follows, with nothing to wait for
                gathered, has_sent_chunks = self._send_chunks_and_close(
                    exchange, gathered, wait_for_chunk=lambda chunk: None, wait_for_counters=lambda: (counters, seal)
                )
        _check_each_counted_once(gathered.counters.slots[:, COUNT], num_microbatches)
        return gathered, has_sent_chunks

    def _send_chunks_and_close(
        self,
        exchange: Exchange,
        opening: GatheredCounters,
        wait_for_chunk: Callable[[int], None],
        wait_for_counters: Callable[[], tuple[StepCounters, int]],
    ) -> tuple[GatheredCounters, bool]:
        """Continue after an early opening: send the chunks, unless it shows that they would be useless, and close.

        Args:
            exchange: The collectives between all participants.
            opening: The incomplete counters of all groups.
            wait_for_chunk: Blocks until the backward pass has completed a chunk.
            wait_for_counters: Blocks until this group's counters are complete, and returns them with its seal.

        Returns:
            The complete counters of all groups, and whether the chunks were sent.
        """
        _check_each_counted_once(opening.counters.slots[: self.num_microbatches, COUNT], self.num_microbatches)
        finish_chunks = None
        if self._has_expected_seal(opening):
            finish_chunks = self._start_chunks(exchange, opening, wait_for_chunk)
        counters, seal = wait_for_counters()
        # The closing travels with the last chunks, which saves a round trip.
        wait_for_closing = self._send_counters(exchange, counters, seal, self.status, is_complete=True)
        if finish_chunks:
            finish_chunks()
        return wait_for_closing(), finish_chunks is not None

    def _send_counters(
        self, exchange: Exchange, counters: StepCounters, seal: int, status: Words, is_complete: bool
    ) -> Callable[[], GatheredCounters]:
        """Start an opening or a closing, and return a function that waits for its result."""
        own_words, summed_words = self._extra_words(exchange.rank, is_complete)
        if is_complete:
            chunk_times = np.zeros(self._chunks.num_chunks, np.int64)
        else:
            chunk_times = completion_times(self._chunks, self.arrivals)
        message = CounterMessage(
            counters=counters,
            limits=self.ranges.limits,
            seal=seal,
            own_words=np.concatenate((status, own_words)),
            summed_words=summed_words,
            is_complete=is_complete,
            chunk_times=chunk_times,
        )
        return start_gather(exchange, message)

    # For subclasses --------------------------------------------------------------------------------

    @abstractmethod
    def _start_chunks(self, exchange: Exchange, opening: GatheredCounters, wait: Callable[[int], None]) -> Wait | None:
        """Send each chunk after `wait` has returned for it. Return what completes them, or None if none is sent."""

    @abstractmethod
    def _extra_words(self, rank: int, is_complete: bool) -> tuple[Words, Words]:
        """Return what this group sends with its counters.

        Returns:
            The words that follow its status in `GatheredCounters.rows`, and those that are summed over the groups.
        """

    def _has_expected_seal(self, gathered: GatheredCounters) -> bool:
        """Return False if the seals show that the attempt can't be committed, so that no gradient need be sent."""
        return self.attempt.expected_seal in (None, gathered.seal)

    def _count_targets(self, gathered: GatheredCounters) -> int:
        """Return the number of targets in the training microbatches of all groups."""
        return int(gathered.counters.slots[: self.num_microbatches, TOKENS].sum())


def _check_each_counted_once(counts: Words, num_microbatches: int) -> None:
    """Raise `IncompleteStepError` unless the first `num_microbatches` counts are 1, and any others are 0."""
    expected = np.arange(len(counts)) < num_microbatches
    (wrong,) = (counts != expected).nonzero()
    if len(wrong):
        named = wrong[:_MAX_NAMED_MICROBATCHES].tolist()
        raise IncompleteStepError(
            f"the all-reduce is incomplete: microbatches {named} aren't in the sum exactly once (step counters)"
        )
