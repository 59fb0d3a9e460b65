"""The all-reduce of the terms of a float sum.

Each group receives its part of a chunk from every term, adds those in the order of the terms, and sends the mean to all
others in the gradient's dtype. A float32 sum is divided only on arrival, if it then packs better. With one term per
group, that is the traffic of DDP before packing. The terms are only read, so a failed attempt loses nothing.

The pieces of a split share travel like terms, and are added to one first. Those that have arrived before the all-reduce
(`early_pieces.py`) aren't sent again.

If a group has several terms or pieces, each chunk travels in as many *sections*. The buffers in flight are then no
larger than with one term.

With a codec, each complete term and the mean are rounded once, whether they travel or not. Pieces and sums of terms
travel unrounded. So the result still depends only on the terms.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from outlast.core.gradients.exchange.chunk_pipeline import ChunkPipeline
from outlast.core.gradients.exchange.counter_exchange import GatheredCounters
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.float.early_pieces import ReceivedPiece
from outlast.core.gradients.float.pieces import add_piece
from outlast.core.gradients.float.terms import Chunk, ChunkLayout, Term, add_in_order, round_up, sum_dtype
from outlast.core.gradients.numerics.number_formats import NumberFormat
from outlast.core.gradients.numerics.tensor_hash import device_hash, lazy_hash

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
        return chunk.format_for(self.is_piece(index))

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
    parts: Sequence[range]  # those that each group adds
    is_last: bool


def _divide_chunk(position: int, chunk: Chunk, weights: Sequence[int], max_terms: int) -> list[_Section]:
    """Return the sections of a chunk, each of which has some of every group's part."""
    count = min(chunk.size // chunk.format.block, -(-max_terms * chunk.size // chunk.capacity))
    by_group = [chunk.divide(part, [1] * count) for part in chunk.divide(range(chunk.size), weights)]
    return [_Section(position, chunk, [each[i] for each in by_group], i == count - 1) for i in range(count)]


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
        early: The terms and pieces that have travelled already, by their index in `schedule.owners`.
        part_weights: See `AttemptInfo`. Early pieces have equal parts.
    """

    def __init__(
        self,
        exchange: Exchange,
        layout: ChunkLayout,
        terms: Sequence[Term],
        schedule: TermSchedule,
        out: Tensor,
        opening: GatheredCounters,
        early: Mapping[int, ReceivedPiece],
        part_weights: Sequence[int] = (),
    ) -> None:
        assert not (early and part_weights)
        weights = part_weights or [1] * exchange.size
        self._sections = list[_Section]()
        for position in opening.chunk_order:
            self._sections += _divide_chunk(position, layout.own[position], weights, schedule.max_terms)
        super().__init__(replace(opening, chunk_order=range(len(self._sections))))
        self._rank = exchange.rank
        self._size = exchange.size
        self._swap = exchange.swap if self._size > 1 else lambda give, take: lambda: None
        self._layout = layout
        self._schedule = schedule
        self._out = out
        own_indices = [index for index, owner in enumerate(schedule.owners) if owner == self._rank]
        self._terms = dict(zip(own_indices, terms, strict=True))
        self._received = {index: piece for index, piece in early.items() if index not in self._terms}
        self._unsent = [list[int]() for _ in range(self._size)]
        """The indices of the terms and pieces that each group has yet to send."""
        for index, owner in enumerate(schedule.owners):
            if index not in early:
                self._unsent[owner].append(index)
        self._means: dict[Chunk, Tensor] = {}
        """The means of the chunks in flight, on the device."""
        self._hashes: dict[int, Tensor] = {}

    def start(self, wait_until_complete: Callable[[int], None]) -> None:
        super().start(lambda section: wait_until_complete(self._sections[section].position))

    def hashes(self) -> list[Tensor]:
        """Return the hashes of the means after `finish`. On a GPU, that also waits for their copies into `out`."""
        return [torch.cat([each for _, each in sorted(self._hashes.items())]).cpu()] if self._hashes else []

    def num_bytes(self) -> int:
        """Return the encoded size of the mean, plus that of the terms and pieces of the group that sends most."""
        format_of = self._schedule.format_of
        return self._layout.encoded_bytes + max(
            sum(format_of(index, chunk).num_bytes(chunk.size) for index in indices for chunk in self._layout.own)
            for indices in self._unsent
        )

    def _scatter(self, number: int) -> tuple[Wait, Any]:
        _, chunk, parts, _ = self._sections[number]
        device = self._layout.device
        elements = parts[self._rank]
        stamp = self._opening.stamp + number

        unused = torch.full((1,), stamp, dtype=torch.int64, device=device).view(torch.uint8)
        give = [unused] * self._size
        take = [unused] * self._size
        encodings = dict[int, Tensor]()
        for peer in set(range(self._size)) - {self._rank}:
            give[peer] = self._write_message(chunk, parts[peer], stamp)
            take[peer], contents = self._new_message(peer, chunk, len(elements), device)
            encodings |= contents
        wait = self._swap(give, take)

        format_of = self._schedule.format_of
        for index, term in self._terms.items():
            encodings[index] = format_of(index, chunk).encode(term.read(chunk, device, elements))
        own_part = chunk.parts(self._size)[self._rank]
        for index, piece in self._received.items():
            encodings[index] = piece.read(chunk, format_of(index, chunk), own_part, elements).to(device)
        return wait, ([encodings[index] for index in sorted(encodings)], take)

    def _write_message(self, chunk: Chunk, elements: range, stamp: int) -> Tensor:
        """Return a message with some elements of each term and piece that this group has yet to send."""
        device = self._layout.device
        # Stored terms are in host memory already, and a transport that delivers the means there sends from there too.
        has_stored = any(self._terms[index].stored is not None for index in self._unsent[self._rank])
        source = self._out.device if has_stored else device
        message, contents = self._new_message(self._rank, chunk, len(elements), source)
        message[:_STAMP_BYTES].view(torch.int64).fill_(stamp)
        for index, content in contents.items():
            if chunk.is_rounded and self._schedule.format_of(index, chunk) is chunk.format:
                content.copy_(chunk.format.encode(self._terms[index].read(chunk, device, elements)))
            else:
                self._terms[index].read_into(content, chunk, device, elements)
        return message

    def _new_message(
        self, sender: int, chunk: Chunk, size: int, device: torch.device
    ) -> tuple[Tensor, dict[int, Tensor]]:
        """Return uninitialized bytes for a stamp and `size` elements of each of a group's unsent terms, and views."""
        formats = {index: self._schedule.format_of(index, chunk) for index in self._unsent[sender]}
        spans = dict[int, slice]()
        end = _STAMP_BYTES
        for index, number_format in formats.items():
            start = round_up(end, number_format.dtype.itemsize)
            end = start + number_format.num_bytes(size)
            spans[index] = slice(start, end)
        is_pinned = device.type == "cpu" and self._layout.device.type == "cuda"
        message = torch.empty(end, dtype=torch.uint8, device=device, pin_memory=is_pinned)
        return message, {index: message[span].view(formats[index].dtype) for index, span in spans.items()}

    def _reduce(self, number: int, scattered: tuple[list[Tensor], list[Tensor]]) -> tuple[Wait, Tensor]:
        _, chunk, elements_by_group, _ = self._sections[number]
        encodings, messages = scattered
        self._check_stamps(number, torch.cat([each[:_STAMP_BYTES] for each in messages]).view(torch.int64).tolist())
        if chunk not in self._means:
            self._means[chunk] = self._new_means(chunk, encodings[0].device)
        means = self._means[chunk]
        offset = chunk.format.encoded_length
        parts = [means[offset(part.start) : offset(part.stop)] for part in elements_by_group]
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
        position, chunk, _, is_last = self._sections[number]
        if not is_last:
            return
        del self._means[chunk]
        if chunk.is_rounded:
            means = chunk.format.decode(means).to(chunk.dtype)
        elif self._multiplies_on_arrival(chunk):
            means.mul_(self._schedule.multiplier)
        self._hashes[position] = hash_chunk(means)
        if chunk.is_rounded or means.device != self._out.device:
            chunk.view(self._out).copy_(means, non_blocking=True)
