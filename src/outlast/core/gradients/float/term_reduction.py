"""One step's all-reduce of the terms of a float sum, over all attempts at it."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from enum import IntEnum
from typing import NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor

from outlast.core.checkpoint.host_buffer import HostBuffer, allocate_buffer
from outlast.core.gradients.exchange.counter_exchange import GatheredCounters, Words
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.exchange.microbatch_stats import COUNT
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.exchange.reduction import HAS_ACCUMULATED, IS_INVALID, IS_SEPARATE, NUM_STATUS, Reduction
from outlast.core.gradients.float.early_pieces import EarlyPieces, ReceivedPiece
from outlast.core.gradients.float.pieces import CannotSplitError, Obstacle, SharePlan, gather_pieces, plan_share
from outlast.core.gradients.float.shares import Transfer
from outlast.core.gradients.float.term_exchange import TermExchange, TermSchedule, hash_chunk
from outlast.core.gradients.float.terms import Chunk, ChunkLayout, Term, add_in_order
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents, GradientRanges, OutOfRangeError
from outlast.core.gradients.numerics.tensor_hash import tensor_bytes

_IS_STALE, _MUST_TIME, _SAMPLED_PERCENT = range(NUM_STATUS, NUM_STATUS + 3)
"""The words after a group's status: `TermReduction.is_stale`, and the meter's `is_due` and `sampled_packed_percent`."""
_Skipped = Mapping[int, frozenset[int]]


class _Kind(IntEnum):
    TERM = 0
    SUM = 1
    PIECE = 2


class _Entry(NamedTuple):
    """What the opening says about a term, a sum of the step's first terms, or a piece, on any group."""

    slot: int  # its first microbatch
    owner: int
    kind: _Kind
    factor: float


class TermReduction(Reduction):
    """Holds this group's terms, and turns them into the means of a step, together with the other groups.

    The means arrive in host memory, where a peer that misses the commit can fetch them without a further copy.

    Attributes:
        terms: This group's terms and pieces, in order. At most one is on the device.
        running: The term whose last backward pass is running, while the all-reduce overlaps with it.
        is_stale: Whether a gradient of that term has changed after it was released to the all-reduce.
        means: The bytes of this rank's mean gradient. None if the step has one term, which is here and isn't rounded.
        on_device: Whether the means stay on the device, as in DDP, because the transport doesn't pass through the host.
    """

    def __init__(
        self, layout: ChunkLayout, ranges: GradientRanges, num_microbatches: int, num_slots: int, num_targets: int
    ) -> None:
        self.layout = layout
        self.on_device = False
        self._has_repeated = False
        self._buffers = HostBuffer(layout.device), HostBuffer(layout.device)
        """The second is allocated only if the previous step's means are kept for peers while the next ones arrive."""
        self._early_pieces: EarlyPieces | None = None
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

    def abort(self) -> None:
        """End a failed attempt, and release its tensors, because the device may be needed for a lost peer's term."""
        super().abort()
        self._opening_terms = list[Term]()
        self.means = None
        self._early_pieces = None

    def send_pieces_early(self, exchange: Exchange, transfers: Sequence[Transfer]) -> None:
        """Take part in these transfers while this attempt's microbatches are computed; see `EarlyPieces`."""
        assert self.shares is not None
        self._early_pieces = EarlyPieces(exchange, transfers, self.layout, self.shares.term_size)
        self._early_pieces.send([])

    def sample_piece(self, grads: Sequence[Tensor | None]) -> None:
        """Show one microbatch's gradients to the meter, if that needs to know how well pieces can be packed."""
        if (meter := self.attempt.meter) and meter.needs_sample:
            meter.sample_piece(tensor_bytes(self.layout.sample(grads)))

    # Terms -----------------------------------------------------------------------------------------

    def add(self, term: Term) -> None:
        """Keep a complete term. If the all-reduce has started with it, let that send the rest."""
        self.store_terms()
        if running := self.running:
            running.grads[:] = term.grads
        self.terms = sorted([*self.terms, term], key=lambda term: term.slots[0])
        self.running = None
        if self.overlap:
            self.overlap.release(self.layout.buckets)

    def store_terms(self) -> None:
        """Move the terms to host memory, because the device is needed for another. The step's first ones are added."""
        terms = self.terms
        while len(terms) > 1 and (slots := terms[0].slots + terms[1].slots) == [*range(len(slots))]:
            first, second = terms[:2]
            if first.piece or second.piece:  # a share is added in the gradient's dtype, before it is added to others
                break
            stored = {} if first.stored is None else first.stored
            factor = first.factor or second.factor
            for chunk in self.layout.own:  # a chunk at a time, so that there is never a second sum in memory
                parts = [self._rounded_on_host(term, chunk) for term in (first, second)]
                stored[chunk] = add_in_order(parts, [first.factor, second.factor])
            terms[:2] = [Term(slots, factor, [], stored, is_sum=True)]
        for i, term in enumerate(terms):
            if term.stored is None:
                stored = {chunk: self._read_to_host(term, chunk) for chunk in self.layout.own}
                terms[i] = replace(term, grads=[], stored=stored)
        if self._early_pieces:
            self._early_pieces.send(terms)

    def _rounded_on_host(self, term: Term, chunk: Chunk) -> Tensor:
        if term.is_sum or not chunk.is_rounded:
            return self._read_to_host(term, chunk)
        return chunk.format.round(term.read(chunk, self.layout.device)).cpu()

    def _read_to_host(self, term: Term, chunk: Chunk) -> Tensor:
        if term.stored is not None:
            return term.stored[chunk]
        copy = torch.frombuffer(allocate_buffer(chunk.size * chunk.dtype.itemsize), dtype=chunk.dtype)
        term.read_into(copy, chunk, self.layout.device)
        return copy

    # The all-reduce --------------------------------------------------------------------------------

    def start(self, background: Background, counts: Words, tokens: Words) -> None:
        """Open the all-reduce in the background, with the `running` term."""
        assert self.running is not None
        self.running.slots = (counts - self.counters.slots[:, COUNT])[: self.num_microbatches].nonzero()[0].tolist()
        if not self._has_repeated:
            self._opening_terms = sorted([*self.terms, self.running], key=lambda term: term.slots[0])
            self._allocate_means()
            super().start(background, counts, tokens)

    def finish(self, exchange: Exchange, seal: int, num_microbatches: int) -> tuple[GatheredCounters, Exponents]:
        received = self._receive_early_pieces()
        if not self.overlap:
            self.means = None
            self._hashes = None
            self._opening_terms = self.terms
            has_only_term = exchange.size == 1 and len(self.terms) == 1 and self.terms[0].stored is None
            if not has_only_term or any(chunk.is_rounded for chunk in self.layout.all):
                self._allocate_means()
        gathered, was_sent = self._gather_complete_counters(exchange, seal, num_microbatches)
        found = gathered.rows.max(0)
        self._opening_terms = []
        self.status[IS_SEPARATE] = found[IS_SEPARATE]
        self.is_stale = False
        if found[IS_INVALID] or (found[IS_SEPARATE] and found[HAS_ACCUMULATED]):
            raise OutOfRangeError(self.ranges.limits)
        if meter := self.attempt.meter:
            meter.adopt_sample(int(found[_SAMPLED_PERCENT]))
        skipped, plans = self._plan_split_shares(exchange, gathered)
        opening_schedule = self.schedule
        self.schedule = self._schedule(gathered, plans)
        is_complete = was_sent and opening_schedule == self.schedule and not found[_IS_STALE]
        self._has_repeated |= was_sent and not is_complete  # a program that changes its gradients will do so again
        if self.means is not None and not is_complete and self._has_expected_seal(gathered):
            self._run_chunks(exchange, gathered, received, skipped)
        return gathered, self.ranges.limits

    def _receive_early_pieces(self) -> dict[int, ReceivedPiece]:
        """Complete the attempt's transfers. A repeated all-reduce has none, because it may have other pieces."""
        early_pieces, self._early_pieces = self._early_pieces, None
        return early_pieces.finish(self.terms) if early_pieces else {}

    def _run_chunks(
        self, exchange: Exchange, gathered: GatheredCounters, received: Mapping[int, ReceivedPiece], skipped: _Skipped
    ) -> None:
        """Exchange all chunks, and time that. The complete counters have shown that no group is still computing."""
        assert self.means is not None and self.schedule is not None
        terms = [replace(term, skipped=skipped.get(term.slots[0], frozenset())) for term in self.terms]
        early = {
            index: replace(received[entry.slot], skipped=skipped.get(entry.slot, frozenset()))
            for index, entry in enumerate(_entries(gathered) if received else [])
            if entry.slot in received
        }
        weights = self.attempt.part_weights
        chunks = TermExchange(exchange, self.layout, terms, self.schedule, self.means, gathered, early, weights)
        meter = self.attempt.meter
        with meter.timing(chunks.num_bytes()) if meter and exchange.size > 1 else nullcontext():
            chunks.run()
            self._hashes = chunks.hashes()

    def _start_chunks(self, exchange: Exchange, opening: GatheredCounters, wait: Callable[[int], None]) -> Wait | None:
        assert self.means is not None
        if any(entry.kind is _Kind.PIECE for entry in _entries(opening)):  # they are described once all are complete
            return None
        if opening.rows[:, _MUST_TIME].any():
            return None
        self.schedule = self._schedule(opening, {})
        weights = self.attempt.part_weights
        chunks = TermExchange(
            exchange, self.layout, self._opening_terms, self.schedule, self.means, opening, {}, weights
        )
        chunks.start(wait)

        def finish() -> None:
            chunks.finish()
            self._hashes = chunks.hashes()

        return finish

    def _extra_words(self, rank: int, is_complete: bool) -> tuple[Words, Words]:
        """Return the words after the status, and the table from which `_entries` reads this group's terms."""
        table = np.zeros((2, self.num_microbatches), np.int64)
        for term in self.terms if is_complete else self._opening_terms:
            kind = _Kind.PIECE if self.is_piece(term.slots) else _Kind.SUM if term.is_sum else _Kind.TERM
            table[:, term.slots[0]] = (1 + rank) * len(_Kind) + kind, np.float64(term.factor).view(np.int64)
        meter = self.attempt.meter
        meter_words = (meter.is_due, meter.sampled_packed_percent) if meter else (0, 0)
        return np.array([self.is_stale, *meter_words], np.int64), table.ravel()

    def is_piece(self, slots: list[int]) -> bool:
        """Return whether the sum of these consecutive microbatches is only a part of a share."""
        return self.shares is not None and len(slots) < self.shares.size

    def _plan_split_shares(
        self, exchange: Exchange, gathered: GatheredCounters
    ) -> tuple[_Skipped, dict[int, SharePlan]]:
        """Return the `Term.skipped` of each piece, and the plan of each split share, by their first microbatches.

        Raises:
            CannotSplitError: A piece has an obstacle.
            OutOfRangeError: The microbatches have to be added separately, and so to be computed again.
        """
        slots = [entry.slot for entry in _entries(gathered) if entry.kind is _Kind.PIECE]
        if not slots or self.shares is None:
            return {}, {}
        own = {term.slots[0]: term.piece for term in self.terms if term.piece}
        pieces = gather_pieces(exchange, own, slots, len(self.layout.dtypes))
        size = self.shares.size
        if obstacles := [piece.obstacle for piece in pieces.values() if piece.obstacle is not Obstacle.NONE]:
            raise CannotSplitError(obstacles[0].value)
        skipped = dict[int, frozenset[int]]()
        plans = dict[int, SharePlan]()
        for first in (slot for slot in slots if slot % size == 0):
            of_share = [slot for slot in range(first, first + size) if slot in pieces]
            plan = plan_share([pieces[slot] for slot in of_share])
            if plan is None:
                self.status[IS_SEPARATE] = True
                raise OutOfRangeError(self.ranges.limits)
            plans[first] = plan
            skipped.update(zip(of_share, plan.skipped, strict=True))
        return skipped, plans

    def _schedule(self, gathered: GatheredCounters, plans: Mapping[int, SharePlan]) -> TermSchedule:
        entries = _entries(gathered)
        multipliers = list[float | None]()
        factors = list[float]()
        for entry in entries:
            if plan := plans.get(entry.slot):
                multipliers += [None, *plan.multipliers]
                factors.append(plan.factor)
            elif entry.kind is not _Kind.PIECE:
                multipliers.append(None)
                factors.append(entry.factor)
        divisor = max(self._count_targets(gathered), 1) * self.scale / next(filter(None, factors), self.scale)
        if math.isclose(divisor, round(divisor), rel_tol=1e-12):  # the factors were rounded, as in 1 / (1 / 49)
            divisor = round(divisor)
        starts_with_sum = any(entry.kind is _Kind.SUM for entry in entries)
        return TermSchedule([entry.owner for entry in entries], multipliers, factors, starts_with_sum, 1 / divisor)

    # The result ------------------------------------------------------------------------------------

    def _allocate_means(self) -> Tensor:
        self.means = None  # which ends the last loan
        size = self.layout.num_bytes
        if self.on_device or not size:
            self.means = torch.empty(size, dtype=torch.uint8, device=self.layout.device)
        else:
            first, second = self._buffers
            self.means = torch.frombuffer((second if first.is_lent else first).borrow(size), dtype=torch.uint8)
        return self.means

    def mean_of(self, chunk: Chunk) -> Tensor:
        """Return one chunk of the mean gradient on the device, after `finish`. It must not be changed."""
        if self.means is not None:
            return chunk.view(self.means).to(self.layout.device)
        assert self.schedule is not None
        part = self.terms[0].read(chunk, self.layout.device)
        return part if self.schedule.multiplier == 1 else self.schedule.mean([part], torch.empty_like(part))

    def mean_bytes(self) -> Tensor:
        """Return the bytes of this rank's mean gradient, which stay unchanged while anything references them."""
        if self.means is not None:
            return self.means
        means = self._allocate_means()
        self.means = None
        for chunk in self.layout.own:
            chunk.view(means).copy_(self.mean_of(chunk))
        return means

    def hash_mean(self) -> str:
        """Return a hash of this rank's mean gradient, after `finish`. It waits for the device once."""
        hashes = self._hashes or [hash_chunk(self.mean_of(chunk)) for chunk in self.layout.own]
        return xxhash.xxh3_128_hexdigest(tensor_bytes(torch.cat(hashes)) if hashes else b"")


def _entries(gathered: GatheredCounters) -> list[_Entry]:
    """Return the terms and pieces of all groups, in their order."""
    codes, factors = gathered.summed_words.reshape(2, -1)
    entries = list[_Entry]()
    for slot in codes.nonzero()[0].tolist():
        group, kind = divmod(int(codes[slot]), len(_Kind))
        entries.append(_Entry(slot, group - 1, _Kind(kind), float(factors[slot].view(np.float64))))
    return entries
