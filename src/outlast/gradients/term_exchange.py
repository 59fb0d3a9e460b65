"""The pipeline that all-reduces the terms of a float sum chunk by chunk, as a reduce-scatter and an all-gather.

Each group receives its part of a chunk from every term, adds those in the order of the terms, divides, and sends the
mean to all others in the gradient's dtype. With one term per group, that is the traffic of DDP. The terms are only
read, so a failed attempt loses nothing.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from outlast.gradients.chunk_exchange import IN_FLIGHT
from outlast.gradients.exchange import Exchange, Wait
from outlast.gradients.microbatch_stats import IncompleteStepError
from outlast.gradients.numerics.tensor_hash import device_hash, flat_bytes, lazy_hash
from outlast.gradients.terms import Chunk, ChunkLayout, Term, add_in_order, sum_dtype

_STAMP_BYTES = 8


@dataclass(frozen=True)
class TermSchedule:
    """What all groups have agreed on before they exchange chunks. The sequences are in the order of the terms.

    Attributes:
        owners: The group that has each term.
        factors: Each `Term.factor`.
        starts_with_sum: Whether the first is a sum of several; see `Term.is_sum`.
        multiplier: Turns the sum of all into the step's mean gradient.
    """

    owners: Sequence[int]
    factors: Sequence[float]
    starts_with_sum: bool
    multiplier: float

    def mean(self, parts: Sequence[Tensor]) -> Tensor:
        """Return the mean gradient, in at least float32, given the same elements of each term."""
        total, _ = add_in_order(parts, self.factors)
        return total if self.multiplier == 1 else total * self.multiplier


def hash_chunk(means: Tensor) -> Tensor:
    """Return a hash of a chunk as a vector on its device, without waiting."""
    return lazy_hash(means) if means.is_cpu else device_hash(means)


class TermExchange:
    """One all-reduce of all chunks. After an error, buffers in flight are left to the transport.

    Args:
        exchange: The collectives between the groups. None if this group has all terms.
        layout: The chunks.
        terms: This group's terms, in order.
        schedule: What the groups have agreed on.
        out: Receives the bytes of the means.
        stamp: Identifies this all-reduce. Each message repeats it, so that a stale one is never added.
    """

    def __init__(
        self,
        exchange: Exchange | None,
        layout: ChunkLayout,
        terms: Sequence[Term],
        schedule: TermSchedule,
        out: Tensor,
        stamp: int,
    ) -> None:
        self._rank, self._size = (exchange.rank, exchange.size) if exchange else (0, 1)
        self._swap = exchange.swap if exchange and self._size > 1 else lambda give, take: lambda: None
        self._layout, self._terms, self.schedule, self._out, self._stamp = layout, terms, schedule, out, stamp
        self._scattering = deque[tuple[int, list[Tensor], list[Tensor], Wait]]()
        self._gathering = deque[tuple[int, Tensor, Wait]]()
        self._hashes: dict[int, Tensor] = {}

    def start(self, order: Sequence[int], wait_until_complete: Callable[[int], None]) -> None:
        """Exchange chunks until the last is on its way, each after `wait_until_complete(chunk)` has returned.

        Raises:
            IncompleteStepError: A message belongs to another all-reduce.
        """
        for index in order:
            if len(self._scattering) == IN_FLIGHT:
                self._reduce_oldest()
            wait_until_complete(index)
            self._scatter(index)

    def finish(self) -> list[Tensor]:
        """Complete the chunks that are in flight after `start`, and return their hashes. It raises as `start` does."""
        while self._scattering:
            self._reduce_oldest()
        while self._gathering:
            self._store_oldest()
        hashes = [self._hashes[index] for index in sorted(self._hashes)]
        return [torch.cat(hashes).cpu()] if hashes else []  # which also waits for the copies into `out`

    def _scatter(self, index: int) -> None:
        chunk, device = self._layout.own[index], self._layout.device
        own = [term.read(chunk, device).tensor_split(self._size) for term in self._terms]
        stamp = torch.full((1,), self._stamp + index, dtype=torch.int64, device=device).view(torch.uint8)
        size = chunk.size // self._size + (self._rank < chunk.size % self._size)
        lengths, parts = [_STAMP_BYTES] * self._size, list[tuple[int, int, torch.dtype]]()
        for owner, dtype in zip(self.schedule.owners, self._dtypes(chunk), strict=True):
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
        self._scattering.append((index, views, take, self._swap(give, take)))

    def _dtypes(self, chunk: Chunk) -> list[torch.dtype]:
        first = sum_dtype(chunk.dtype) if self.schedule.starts_with_sum else chunk.dtype
        return [first, *[chunk.dtype] * (len(self.schedule.owners) - 1)]

    def _reduce_oldest(self) -> None:
        index, terms, messages, wait = self._scattering.popleft()
        wait()
        stamps = torch.cat([message[:_STAMP_BYTES] for message in messages]).view(torch.int64).tolist()
        if stale := [group for group, stamp in enumerate(stamps) if stamp != self._stamp + index]:
            raise IncompleteStepError(
                f"the all-reduce is incomplete: groups {stale[:5]} sent a stale part of gradient chunk {index}"
            )
        means = self._layout.own[index].view(self._out)
        means = means if means.device == terms[0].device else torch.empty_like(means, device=terms[0].device)
        parts = means.tensor_split(self._size)
        parts[self._rank].copy_(self.schedule.mean(terms))
        self._gathering.append((index, means, self._swap([parts[self._rank]] * self._size, parts)))
        if len(self._gathering) == IN_FLIGHT:
            self._store_oldest()

    def _store_oldest(self) -> None:
        index, means, wait = self._gathering.popleft()
        wait()
        self._hashes[index] = hash_chunk(means)
        if means.device != self._out.device:
            self._layout.own[index].view(self._out).copy_(means, non_blocking=True)
