"""The all-reduce of the terms of a float sum.

Each group receives its part of a chunk from every term, adds those in the order of the terms, divides, and sends the
mean to all others in the gradient's dtype. With one term per group, that is the traffic of DDP. The terms are only
read, so a failed attempt loses nothing. The pieces of a split share travel like terms, and are added to one first.

If a group has several terms or pieces, each chunk travels in as many *sections*. The buffers in flight are then no
larger than with one term.

With a codec, each complete term and the mean are rounded once, whether they travel or not. Pieces and sums of terms
travel unrounded. So the result still depends only on the terms.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from outlast.gradients.chunk_pipeline import ChunkPipeline
from outlast.gradients.exchange import Exchange, Wait
from outlast.gradients.numerics.number_formats import NumberFormat
from outlast.gradients.numerics.tensor_hash import device_hash, lazy_hash
from outlast.gradients.pieces import add_piece
from outlast.gradients.reduction import Gathered
from outlast.gradients.terms import Chunk, ChunkLayout, Term, add_in_order, round_up, sum_dtype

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

    def is_piece(self, index: int) -> bool:
        """Return whether an entry of `owners` is a piece, which is so if it or the next one is a later piece."""
        return any(multiplier is not None for multiplier in self.piece_multipliers[index : index + 2])

    def format_of(self, index: int, chunk: Chunk) -> NumberFormat:
        """Return the format in which an entry of `owners` travels."""
        if index == 0 and self.starts_with_sum:
            return NumberFormat(sum_dtype(chunk.format.dtype))
        return NumberFormat(chunk.dtype) if self.is_piece(index) else chunk.format

    def complete_terms(self, encodings: Sequence[Tensor], chunk: Chunk) -> list[Tensor]:
        """Return some elements of each rounded term, given those of each term or piece as they travel."""
        terms = list[Tensor]()
        for index, (multiplier, following) in enumerate(pairwise([*self.piece_multipliers, None])):
            part = self.format_of(index, chunk).decode(encodings[index])
            if multiplier is None:
                terms.append(part)
            else:
                total = add_piece(terms[-1], multiplier, part)
                terms[-1] = chunk.format.round(total) if following is None else total
        return terms

    def mean(self, terms: Sequence[Tensor], out: Tensor) -> Tensor:
        """Write the mean gradient to `out` and return that, given the same elements of each complete term."""
        total = add_in_order(terms, self.factors, out if out.dtype is sum_dtype(out.dtype) else None)
        return out.copy_(total) if self.multiplier == 1 else torch.mul(total, self.multiplier, out=out)


class _Section(NamedTuple):
    """The elements of a chunk that are sent together."""

    position: int  # of the chunk in `ChunkLayout.own`
    chunk: Chunk
    elements: range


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
            count = min(chunk.size // chunk.format.block, -(-schedule.max_terms * chunk.size // chunk.capacity))
            self._sections += [
                _Section(position, chunk, elements) for elements in chunk.divide(range(chunk.size), count)
            ]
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
        parts = chunk.divide(elements, self._size)
        formats = self._formats_by_group(chunk)
        own_terms = list(zip(self._terms, formats[self._rank], strict=True))
        own_part, stamp = parts[self._rank], self._opening.stamp + number
        # Stored terms are in host memory already, and a transport that delivers the means there sends from there too.
        source = self._out.device if any(term.stored is not None for term in self._terms) else device

        unused = torch.full((1,), stamp, dtype=torch.int64, device=device).view(torch.uint8)
        give, take, by_group = [unused] * self._size, [unused] * self._size, dict[int, list[Tensor]]()
        for peer in set(range(self._size)) - {self._rank}:
            take[peer], by_group[peer] = self._new_message(len(own_part), formats[peer], device)
            give[peer], contents = self._new_message(len(parts[peer]), formats[self._rank], source)
            give[peer][:_STAMP_BYTES].view(torch.int64).fill_(stamp)
            for (term, number_format), content in zip(own_terms, contents, strict=True):
                if chunk.is_rounded and number_format is chunk.format:
                    content.copy_(number_format.encode(term.read(chunk, device, parts[peer])))
                else:
                    term.read_into(content, chunk, device, parts[peer])
        wait = self._swap(give, take)

        by_group[self._rank] = [
            number_format.encode(term.read(chunk, device, own_part)) for term, number_format in own_terms
        ]
        return wait, ([by_group[owner].pop(0) for owner in self._schedule.owners], take)

    def _formats_by_group(self, chunk: Chunk) -> list[list[NumberFormat]]:
        """Return the formats in which each group sends its terms."""
        formats = [list[NumberFormat]() for _ in range(self._size)]
        for index, owner in enumerate(self._schedule.owners):
            formats[owner].append(self._schedule.format_of(index, chunk))
        return formats

    def _new_message(
        self, size: int, formats: Sequence[NumberFormat], device: torch.device
    ) -> tuple[Tensor, list[Tensor]]:
        """Return uninitialized bytes for a stamp and for `size` elements in each format, and a view for each format."""
        spans = list[slice]()
        end = _STAMP_BYTES
        for number_format in formats:
            start = round_up(end, number_format.dtype.itemsize)
            end = start + number_format.num_bytes(size)
            spans.append(slice(start, end))
        is_pinned = device.type == "cpu" and self._layout.device.type == "cuda"
        message = torch.empty(end, dtype=torch.uint8, device=device, pin_memory=is_pinned)
        return message, [message[span].view(each.dtype) for span, each in zip(spans, formats, strict=True)]

    def _reduce(self, number: int, scattered: tuple[list[Tensor], list[Tensor]]) -> tuple[Wait, Tensor]:
        (_, chunk, elements), (encodings, messages) = self._sections[number], scattered
        self._check_stamps(number, torch.cat([each[:_STAMP_BYTES] for each in messages]).view(torch.int64).tolist())
        if elements.start == 0:
            self._means[chunk] = self._new_means(chunk, encodings[0].device)
        means = self._means[chunk]
        offset = chunk.format.encoded_length
        parts = [means[offset(part.start) : offset(part.stop)] for part in chunk.divide(elements, self._size)]
        self._write_mean(self._schedule.complete_terms(encodings, chunk), chunk, out=parts[self._rank])
        return self._swap([parts[self._rank]] * self._size, parts), means

    def _new_means(self, chunk: Chunk, device: torch.device) -> Tensor:
        """Return the memory in which a chunk's means arrive, in its format."""
        if self._out.device == device and not chunk.is_rounded:
            return chunk.view(self._out)
        return torch.empty(chunk.format.encoded_length(chunk.size), dtype=chunk.format.dtype, device=device)

    def _write_mean(self, terms: Sequence[Tensor], chunk: Chunk, out: Tensor) -> None:
        """Write the mean of this group's part as it travels."""
        schedule = self._schedule
        if chunk.is_rounded:
            mean = schedule.mean(terms, torch.empty_like(terms[0], dtype=torch.float32))
            out.copy_(chunk.format.encode(mean))
        elif self._multiplies_on_arrival(chunk):
            replace(schedule, multiplier=1.0).mean(terms, out)
        else:
            schedule.mean(terms, out)

    def _multiplies_on_arrival(self, chunk: Chunk) -> bool:
        """Return whether the groups send a chunk's sums, and each applies the multiplier itself, with the same result.

        Under mixed precision, the low bits of a float32 sum are mostly zeros, so the transport can pack it. Any
        multiplier other than a power of two would fill them.
        """
        mantissa, _ = math.frexp(self._schedule.multiplier)
        return chunk.format.dtype is torch.float32 and mantissa != 0.5

    def _store(self, number: int, means: Tensor) -> None:
        position, chunk, elements = self._sections[number]
        if elements.stop < chunk.size:
            return
        del self._means[chunk]
        if chunk.is_rounded:
            means = chunk.format.decode(means).to(chunk.dtype)
        elif self._multiplies_on_arrival(chunk):
            means.mul_(self._schedule.multiplier)
        self._hashes[position] = hash_chunk(means)
        if chunk.is_rounded or means.device != self._out.device:
            chunk.view(self._out).copy_(means, non_blocking=True)
