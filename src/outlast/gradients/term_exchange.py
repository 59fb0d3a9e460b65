"""The all-reduce of the terms of a float sum.

Each group receives its part of a chunk from every term, adds those in the order of the terms, divides, and sends the
mean to all others in the gradient's dtype. With one term per group, that is the traffic of DDP. The terms are only
read, so a failed attempt loses nothing. The pieces of a split share travel like terms, and are added to one first.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from outlast.gradients.chunk_pipeline import ChunkPipeline
from outlast.gradients.exchange import Exchange, Wait
from outlast.gradients.numerics.tensor_hash import device_hash, flat_bytes, lazy_hash
from outlast.gradients.pieces import add_piece
from outlast.gradients.reduction import Gathered
from outlast.gradients.terms import Chunk, ChunkLayout, Term, add_in_order, sum_dtype

_STAMP_BYTES = 8


@dataclass(frozen=True)
class TermSchedule:
    """What all groups have agreed on before they exchange chunks. The sequences are in the order of the terms.

    Attributes:
        owners: The group that has each term, or each piece of one.
        piece_multipliers: For each of those that is a later piece, as in `SharePlan.multipliers`. Otherwise None.
        factors: The factor of each complete term.
        starts_with_sum: Whether the first is a sum of several; see `Term.is_sum`.
        multiplier: Turns the sum of all into the step's mean gradient.
    """

    owners: Sequence[int]
    piece_multipliers: Sequence[float | None]
    factors: Sequence[float]
    starts_with_sum: bool
    multiplier: float

    def mean(self, parts: Sequence[Tensor]) -> Tensor:
        """Return the mean gradient, in at least float32, given the same elements of each term or piece."""
        terms = list[Tensor]()
        for part, multiplier in zip(parts, self.piece_multipliers, strict=True):
            if multiplier is None:
                terms.append(part)
            else:
                terms[-1] = add_piece(terms[-1], multiplier, part)
        total = add_in_order(terms, self.factors)
        return total if self.multiplier == 1 else total * self.multiplier


def hash_chunk(means: Tensor) -> Tensor:
    """Return a hash of a chunk as a vector on its device, without waiting."""
    return lazy_hash(means) if means.is_cpu else device_hash(means)


class TermExchange(ChunkPipeline):
    """One all-reduce of all chunks.

    Args:
        exchange: The collectives between the groups.
        layout: The chunks.
        terms: This group's terms, in order.
        schedule: What the groups have agreed on.
        out: Receives the bytes of the means.
        opening: Has the order of the chunks, and the stamp.
    """

    def __init__(
        self,
        exchange: Exchange,
        layout: ChunkLayout,
        terms: Sequence[Term],
        schedule: TermSchedule,
        out: Tensor,
        opening: Gathered,
    ) -> None:
        super().__init__(opening)
        self._rank, self._size = exchange.rank, exchange.size
        self._swap = exchange.swap if self._size > 1 else lambda give, take: lambda: None
        self._layout, self._terms, self._schedule, self._out = layout, terms, schedule, out
        self._hashes: dict[int, Tensor] = {}

    def hashes(self) -> list[Tensor]:
        """Return the hashes of the means after `finish`. On a GPU, that also waits for their copies into `out`."""
        return [torch.cat([each for _, each in sorted(self._hashes.items())]).cpu()] if self._hashes else []

    def _scatter(self, chunk: int) -> tuple[Wait, Any]:
        elements, device = self._layout.own[chunk], self._layout.device
        own = [term.read(elements, device).tensor_split(self._size) for term in self._terms]
        stamp = torch.full((1,), self._opening.stamp + chunk, dtype=torch.int64, device=device).view(torch.uint8)
        size = elements.size // self._size + (self._rank < elements.size % self._size)
        lengths, parts = [_STAMP_BYTES] * self._size, list[tuple[int, int, torch.dtype]]()
        for owner, dtype in zip(self._schedule.owners, self._dtypes(elements), strict=True):
            parts.append((owner, lengths[owner], dtype))
            lengths[owner] += size * dtype.itemsize
        give, take = [stamp] * self._size, [stamp] * self._size
        for peer in set(range(self._size)) - {self._rank}:
            give[peer] = torch.cat([stamp, *(flat_bytes(term[peer]) for term in own)])
            take[peer] = stamp.new_empty(lengths[peer])
        kept = (term[self._rank] for term in own)
        views = [
            next(kept) if owner == self._rank else take[owner][start : start + size * dtype.itemsize].view(dtype)
            for owner, start, dtype in parts
        ]
        return self._swap(give, take), (views, take)

    def _dtypes(self, chunk: Chunk) -> list[torch.dtype]:
        first = sum_dtype(chunk.dtype) if self._schedule.starts_with_sum else chunk.dtype
        return [first, *[chunk.dtype] * (len(self._schedule.owners) - 1)]

    def _reduce(self, chunk: int, scattered: tuple[list[Tensor], list[Tensor]]) -> tuple[Wait, Tensor]:
        terms, messages = scattered
        self._check_stamps(chunk, torch.cat([each[:_STAMP_BYTES] for each in messages]).view(torch.int64).tolist())
        means = self._layout.own[chunk].view(self._out)
        means = means if means.device == terms[0].device else torch.empty_like(means, device=terms[0].device)
        parts = means.tensor_split(self._size)
        parts[self._rank].copy_(self._schedule.mean(terms))
        return self._swap([parts[self._rank]] * self._size, parts), means

    def _store(self, chunk: int, means: Tensor) -> None:
        self._hashes[chunk] = hash_chunk(means)
        if means.device != self._out.device:
            self._layout.own[chunk].view(self._out).copy_(means, non_blocking=True)
