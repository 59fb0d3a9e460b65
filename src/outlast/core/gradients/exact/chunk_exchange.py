"""The all-reduce of the chunks of exact sums. A chunk's means overwrite its sums only once all parts have arrived."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from outlast.core.gradients.exact.sum_buffer import Segment, SumBuffer
from outlast.core.gradients.exchange.chunk_pipeline import ChunkPipeline
from outlast.core.gradients.exchange.counter_exchange import GatheredCounters
from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.numerics import sum_codec
from outlast.core.gradients.numerics.sum_codec import HEADER_WORDS, IS_OUT_OF_RANGE, STAMP, Encoding


@dataclass(frozen=True)
class ChunkSchedule:
    """What all groups have agreed on before they exchange chunks.

    Attributes:
        sources: Chunk -> the group that has its final mean from an earlier attempt.
        encodings: The encoding of each group's sums.
        segments: The factors that turn sums into means.
    """

    sources: Mapping[int, int]
    encodings: Sequence[Encoding]
    segments: Sequence[Segment]


class ChunkExchange(ChunkPipeline):
    """One all-reduce of a buffer's chunks."""

    def __init__(
        self, exchange: Exchange, buffer: SumBuffer, schedule: ChunkSchedule, opening: GatheredCounters
    ) -> None:
        super().__init__(opening)
        self._exchange = exchange
        self._buffer = buffer
        self._schedule = schedule
        self._peers = [r for r in range(exchange.size) if r != exchange.rank]

    def _encodings(self, chunk: int) -> Sequence[Encoding]:
        """Return what each group sends of a chunk. A source sends its means, and the others then send nothing."""
        source = self._schedule.sources.get(chunk)
        if source is None:
            return self._schedule.encodings
        return [Encoding.RAW if r == source else Encoding.ZEROS for r in range(self._exchange.size)]

    def _parts(self, chunk: int) -> tuple[Tensor, ...]:
        """Return the parts of a chunk's sums, or of its means if it has a source."""
        if chunk in self._schedule.sources:
            return self._buffer.means_of(chunk).tensor_split(self._exchange.size)
        return self._buffer.sums[slice(*self._buffer.bounds(chunk))].tensor_split(self._exchange.size)

    def _scatter(self, chunk: int) -> tuple[Wait, Any]:
        rank = self._exchange.rank
        parts = self._parts(chunk)
        encodings = self._encodings(chunk)
        header = parts[0].new_zeros(HEADER_WORDS, dtype=torch.int64)
        header[STAMP].fill_(self._opening.stamp + chunk)
        # While some backward passes are still running, the ranges haven't been checked yet.
        if not self._opening.is_complete and chunk not in self._schedule.sources:
            header[IS_OUT_OF_RANGE] = self._buffer.is_out_of_range(chunk)
        unused = header.view(torch.uint8)
        give = [
            unused if r == rank else sum_codec.encode(part, encodings[rank], header) for r, part in enumerate(parts)
        ]
        take = [unused if r == rank else sum_codec.receive_buffer(parts[rank], e) for r, e in enumerate(encodings)]
        return self._exchange.swap(give, take), (parts[rank], take)

    def _reduce(self, chunk: int, scattered: tuple[Tensor, list[Tensor]]) -> tuple[Wait, Tensor]:
        exchange = self._exchange
        buffer = self._buffer
        (own, messages) = scattered
        headers = self._read_headers(chunk, messages)
        encodings = self._encodings(chunk)
        total = None
        for r in self._peers:
            if (part := sum_codec.decode(messages[r], encodings[r], own)) is not None:
                total = part if total is None else total.add_(part)
        if total is None or encodings[exchange.rank] is not Encoding.ZEROS:
            total = own if total is None else total.add_(own)
        means = torch.empty_like(buffer.means_of(chunk)) if buffer.in_place else buffer.means_of(chunk)
        parts = means.tensor_split(exchange.size)
        if chunk in self._schedule.sources:
            parts[exchange.rank].copy_(total)
        elif any(header[IS_OUT_OF_RANGE] for header in headers):
            parts[exchange.rank].fill_(math.nan)  # never applied, even if the sender dies before it reports why
        else:
            start = buffer.bounds(chunk)[0] + sum(map(len, parts[: exchange.rank]))
            buffer.write_means(total, start, parts[exchange.rank], self._schedule.segments)
        return exchange.swap([parts[exchange.rank]] * exchange.size, parts), means

    def _read_headers(self, chunk: int, messages: Sequence[Tensor]) -> list[list[int]]:
        headers: list[list[int]] = torch.stack([sum_codec.header_of(message) for message in messages]).tolist()
        self._check_stamps(chunk, [header[STAMP] for header in headers])
        return headers

    def _store(self, chunk: int, means: Tensor) -> None:
        if self._buffer.in_place:
            self._buffer.means_of(chunk).copy_(means)
            self._buffer.final.add(chunk)
