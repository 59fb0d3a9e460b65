"""The all-reduce of the terms of a float sum.

Each group receives its part of a chunk from every term, adds those in the order of the terms, divides, and sends the
mean to all others in the gradient's dtype. With one term per group, that is the traffic of DDP. The terms are only
read, so a failed attempt loses nothing. The pieces of a split share travel like terms, and are added to one first.

If a group has several terms or pieces, each chunk travels in as many *sections*. The buffers in flight are then no
larger than with one term.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from outlast.gradients.chunk_pipeline import ChunkPipeline
from outlast.gradients.exchange import Exchange, Wait
from outlast.gradients.numerics.tensor_hash import device_hash, lazy_hash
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

    @property
    def max_terms(self) -> int:
        """The most terms and pieces that one group has."""
        return max(Counter(self.owners).values())

    def mean(self, parts: Sequence[Tensor], out: Tensor) -> Tensor:
        """Write the mean gradient to `out` and return that, given the same elements of each term or piece."""
        terms = list[Tensor]()
        for part, multiplier in zip(parts, self.piece_multipliers, strict=True):
            if multiplier is None:
                terms.append(part)
            else:
                terms[-1] = add_piece(terms[-1], multiplier, part)
        total = add_in_order(terms, self.factors, out if out.dtype is sum_dtype(out.dtype) else None)
        return out.copy_(total) if self.multiplier == 1 else torch.mul(total, self.multiplier, out=out)


class _Section(NamedTuple):
    """The elements of a chunk that are sent together."""

    position: int  # of the chunk in `ChunkLayout.own`
    chunk: Chunk
    elements: range


def _divide(elements: range, count: int) -> list[range]:
    """Divide a range into consecutive ones of nearly equal lengths."""
    bounds = [len(elements) * i // count for i in range(count + 1)]
    return [elements[start:stop] for start, stop in pairwise(bounds)]


def hash_chunk(means: Tensor) -> Tensor:
    """Return a hash of a chunk as a vector on its device, without waiting."""
    return lazy_hash(means) if means.is_cpu else device_hash(means)


class TermExchange(ChunkPipeline):
    """One all-reduce of all chunks. To the pipeline, each section is a chunk.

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
        self._sections = list[_Section]()
        for position in opening.order:
            chunk = layout.own[position]
            count = min(chunk.size, -(-schedule.max_terms * chunk.size // chunk.capacity))
            self._sections += [_Section(position, chunk, elements) for elements in _divide(range(chunk.size), count)]
        super().__init__(replace(opening, order=range(len(self._sections))))
        self._rank, self._size = exchange.rank, exchange.size
        self._swap = exchange.swap if self._size > 1 else lambda give, take: lambda: None
        self._layout, self._terms, self._schedule, self._out = layout, terms, schedule, out
        self._means: dict[Chunk, Tensor] = {}
        """The means of the chunks in flight, on the device."""
        self._hashes: dict[int, Tensor] = {}

    def start(self, wait_until_complete: Callable[[int], None]) -> None:
        super().start(lambda section: wait_until_complete(self._sections[section].position))

    def hashes(self) -> list[Tensor]:
        """Return the hashes of the means after `finish`. On a GPU, that also waits for their copies into `out`."""
        return [torch.cat([each for _, each in sorted(self._hashes.items())]).cpu()] if self._hashes else []

    def _scatter(self, number: int) -> tuple[Wait, Any]:
        (_, chunk, elements), device = self._sections[number], self._layout.device
        parts, dtypes = _divide(elements, self._size), self._dtypes_by_group(chunk)
        own_part, stamp = parts[self._rank], self._opening.stamp + number
        # Stored terms are in host memory already, and a transport that delivers the means there sends from there too.
        source = self._out.device if any(term.stored is not None for term in self._terms) else device

        unused = torch.full((1,), stamp, dtype=torch.int64, device=device).view(torch.uint8)
        give, take, by_group = [unused] * self._size, [unused] * self._size, dict[int, list[Tensor]]()
        for peer in set(range(self._size)) - {self._rank}:
            take[peer], by_group[peer] = self._new_message(len(own_part), dtypes[peer], device)
            give[peer], contents = self._new_message(len(parts[peer]), dtypes[self._rank], source)
            give[peer][:_STAMP_BYTES].view(torch.int64).fill_(stamp)
            for term, content in zip(self._terms, contents, strict=True):
                term.read_into(content, chunk, device, parts[peer])
        wait = self._swap(give, take)

        by_group[self._rank] = [term.read(chunk, device, own_part) for term in self._terms]
        return wait, ([by_group[owner].pop(0) for owner in self._schedule.owners], take)

    def _dtypes_by_group(self, chunk: Chunk) -> list[list[torch.dtype]]:
        """Return the dtypes in which each group sends its terms."""
        dtypes = [list[torch.dtype]() for _ in range(self._size)]
        for i, owner in enumerate(self._schedule.owners):
            dtypes[owner].append(sum_dtype(chunk.dtype) if i == 0 and self._schedule.starts_with_sum else chunk.dtype)
        return dtypes

    def _new_message(
        self, size: int, dtypes: Sequence[torch.dtype], device: torch.device
    ) -> tuple[Tensor, list[Tensor]]:
        """Return uninitialized bytes for a stamp and for `size` elements of each dtype, and views of those elements."""
        lengths = [_STAMP_BYTES, *(size * dtype.itemsize for dtype in dtypes)]
        is_pinned = device.type == "cpu" and self._layout.device.type == "cuda"
        message = torch.empty(sum(lengths), dtype=torch.uint8, device=device, pin_memory=is_pinned)
        return message, [part.view(dtype) for part, dtype in zip(message.split(lengths)[1:], dtypes, strict=True)]

    def _reduce(self, number: int, scattered: tuple[list[Tensor], list[Tensor]]) -> tuple[Wait, Tensor]:
        (_, chunk, elements), (terms, messages) = self._sections[number], scattered
        self._check_stamps(number, torch.cat([each[:_STAMP_BYTES] for each in messages]).view(torch.int64).tolist())
        if elements.start == 0:
            out, device = chunk.view(self._out), terms[0].device
            self._means[chunk] = out if out.device == device else torch.empty_like(out, device=device)
        parts = [self._means[chunk][part.start : part.stop] for part in _divide(elements, self._size)]
        self._schedule.mean(terms, out=parts[self._rank])
        return self._swap([parts[self._rank]] * self._size, parts), self._means[chunk]

    def _store(self, number: int, means: Tensor) -> None:
        position, chunk, elements = self._sections[number]
        if elements.stop < chunk.size:
            return
        del self._means[chunk]
        self._hashes[position] = hash_chunk(means)
        if means.device != self._out.device:
            chunk.view(self._out).copy_(means, non_blocking=True)
