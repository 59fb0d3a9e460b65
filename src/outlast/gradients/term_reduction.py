"""One step's all-reduce of the terms of a float sum, over all attempts at it."""

import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import torch
import xxhash
from torch import Tensor

from outlast.gradients.exchange import Exchange, Wait
from outlast.gradients.microbatch_stats import COUNT
from outlast.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges, OutOfRangeError
from outlast.gradients.numerics.tensor_hash import tensor_bytes
from outlast.gradients.overlap import Background
from outlast.gradients.reduction import HAS_ACCUMULATED, IS_INVALID, IS_SEPARATE, NUM_STATUS, Gathered, Reduction, Words
from outlast.gradients.term_exchange import TermExchange, TermSchedule, hash_chunk
from outlast.gradients.terms import Chunk, ChunkLayout, Term, add_in_order
from outlast.state.checkpoint.host_buffer import HostBuffer


class TermReduction(Reduction):
    """Holds this group's terms, and turns them into the means of a step, together with the other groups.

    The means arrive in host memory, where a peer that misses the commit can fetch them without a further copy.

    Attributes:
        terms: This group's terms, in order. At most one is on the device.
        running: The term whose last backward pass is running, while the all-reduce overlaps with it.
        is_stale: Whether a gradient of that term has changed after it was released to the all-reduce.
        means: The bytes of this rank's mean gradient. None if the step has one term, which is here.
        on_device: Whether the means stay on the device, as in DDP, because the transport doesn't pass through the host.
    """

    def __init__(
        self, layout: ChunkLayout, ranges: GradientRanges, num_microbatches: int, num_slots: int, num_targets: int
    ) -> None:
        self.layout, self.on_device, self._has_repeated = layout, False, False
        self._memory = HostBuffer(layout.device)
        super().__init__(layout, ranges, num_microbatches, num_slots, num_targets)

    @property
    def is_invalid(self) -> bool:
        return bool(self.status[IS_INVALID] or (self.status[IS_SEPARATE] and self.status[HAS_ACCUMULATED]))

    def clear(self) -> None:
        super().clear()
        self.terms = list[Term]()
        self.running: Term | None = None
        self.is_stale = False
        self.means: Tensor | None = None
        self._hashes: list[Tensor] | None = None
        self.schedule: TermSchedule | None = None

    # Terms -----------------------------------------------------------------------------------------

    def add(self, term: Term) -> None:
        """Keep a complete term. If the all-reduce has started with it, let that send the rest."""
        self.store_terms()
        if running := self.running:
            running.grads[:] = term.grads
        self.terms, self.running = sorted([*self.terms, term], key=lambda term: term.slots[0]), None
        if self.overlap:
            self.overlap.release(self.layout.buckets)

    def store_terms(self) -> None:
        """Move the terms to host memory, because the device is needed for another. The step's first ones are added."""
        terms = self.terms
        while len(terms) > 1 and (slots := terms[0].slots + terms[1].slots) == [*range(len(slots))]:
            first, second = terms[:2]
            stored, factor = {} if first.stored is None else first.stored, first.factor or second.factor
            for chunk in self.layout.own:  # a chunk at a time, so that there is never a second sum in memory
                parts = [self._read_to_host(term, chunk) for term in (first, second)]
                stored[chunk] = add_in_order(parts, [first.factor, second.factor])
            terms[:2] = [Term(slots, factor, [], stored, is_sum=True)]
        for i, term in enumerate(terms):
            if term.stored is None:
                stored = {chunk: self._read_to_host(term, chunk, copy=True) for chunk in self.layout.own}
                terms[i] = replace(term, grads=[], stored=stored)

    def _read_to_host(self, term: Term, chunk: Chunk, copy: bool = False) -> Tensor:
        return term.read(chunk, self.layout.device).to("cpu", copy=copy) if term.stored is None else term.stored[chunk]

    # The all-reduce --------------------------------------------------------------------------------

    def start(self, background: Background, counts: Words, tokens: Words) -> None:
        """Open the all-reduce in the background, with the `running` term."""
        assert self.running is not None
        self.running.slots = (counts - self.counters.slots[:, COUNT])[: self.num_microbatches].nonzero()[0].tolist()
        if not self._has_repeated:
            self._early_terms = sorted([*self.terms, self.running], key=lambda term: term.slots[0])
            self._allocate_means()
            super().start(background, counts, tokens)

    def finish(self, exchange: Exchange, seal: int, num_microbatches: int) -> tuple[Gathered, Exponents]:
        if not self.overlap:
            self.means, self._hashes, self._early_terms = None, None, self.terms
            if exchange.size > 1 or len(self.terms) != 1 or self.terms[0].stored is not None:
                self._allocate_means()
        gathered, was_sent = self._close(exchange, seal, num_microbatches)
        found, self._early_terms = gathered.rows.max(0), []
        self.status[IS_SEPARATE], self.is_stale = found[IS_SEPARATE], False
        if found[IS_INVALID] or (found[IS_SEPARATE] and found[HAS_ACCUMULATED]):
            raise OutOfRangeError(self.ranges.limits)
        early, self.schedule = self.schedule, self._schedule(gathered)
        is_complete = was_sent and early == self.schedule and not found[NUM_STATUS]
        self._has_repeated |= was_sent and not is_complete  # a program that changes its gradients will do so again
        if self.means is not None and not is_complete and self.attempt.expected_seal in (None, gathered.seal):
            chunks = TermExchange(exchange, self.layout, self.terms, self.schedule, self.means, gathered)
            chunks.run()
            self._hashes = chunks.hashes()
        return gathered, self.ranges.limits

    def _start_chunks(self, exchange: Exchange, opening: Gathered, wait: Callable[[int], None]) -> Wait | None:
        assert self.means is not None
        self.schedule = self._schedule(opening)
        chunks = TermExchange(exchange, self.layout, self._early_terms, self.schedule, self.means, opening)
        chunks.start(wait)

        def finish() -> None:
            chunks.finish()
            self._hashes = chunks.hashes()

        return finish

    def _describe(self, rank: int, is_complete: bool) -> tuple[Words, Words]:
        """Return whether the last term is stale, and at the first microbatch of each term, its owner and its factor."""
        table = np.zeros((2, self.num_microbatches), np.int64)
        for term in self.terms if is_complete else self._early_terms:
            table[:, term.slots[0]] = (1 + rank) * (-1 if term.is_sum else 1), np.float64(term.factor).view(np.int64)
        return np.array([self.is_stale], np.int64), table.ravel()

    def _schedule(self, gathered: Gathered) -> TermSchedule:
        owners, factors = (table := gathered.sums.reshape(2, -1))[:, table[0] != 0]
        factors = factors.copy().view(np.float64).tolist()
        divisor = max(self._tokens(gathered), 1) * self.scale / next(filter(None, factors), self.scale)
        if math.isclose(divisor, round(divisor), rel_tol=1e-12):  # the factors were rounded, as in 1 / (1 / 49)
            divisor = round(divisor)
        return TermSchedule((abs(owners) - 1).tolist(), factors, bool((owners < 0).any()), 1 / divisor)

    # The result ------------------------------------------------------------------------------------

    def _allocate_means(self) -> Tensor:
        self.means, size = None, self.layout.num_bytes  # which ends the last loan
        if self.on_device or not size:
            self.means = torch.empty(size, dtype=torch.uint8, device=self.layout.device)
        else:
            self.means = torch.frombuffer(self._memory.borrow(size), dtype=torch.uint8)
        return self.means

    def mean_of(self, chunk: Chunk) -> Tensor:
        """Return one chunk of the mean gradient on the device, after `finish`. It must not be changed."""
        if self.means is not None:
            return chunk.view(self.means).to(self.layout.device)
        assert self.schedule is not None
        part = self.terms[0].read(chunk, self.layout.device)
        return part if self.schedule.multiplier == 1 else self.schedule.mean([part]).to(chunk.dtype)

    def mean_bytes(self) -> Tensor:
        """Return the bytes of this rank's mean gradient, which stay unchanged while anything references them."""
        if self.means is not None:
            return self.means
        means, self.means = self._allocate_means(), None
        for chunk in self.layout.own:
            chunk.view(means).copy_(self.mean_of(chunk))
        return means

    def hash_mean(self) -> str:
        """Return a hash of this rank's mean gradient, after `finish`. It waits for the device once."""
        hashes = self._hashes or [hash_chunk(self.mean_of(chunk)) for chunk in self.layout.own]
        return xxhash.xxh3_128_hexdigest(tensor_bytes(torch.cat(hashes)) if hashes else b"")
