"""Averaging one fragment's pseudo-gradient over the groups.

If all groups have the same number of ranks, each rank exchanges its shards with the same rank of its peers, so nothing
is gathered. Otherwise the shards don't line up, and rank 0 exchanges the whole fragment for its group.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TypeVar

import torch
import xxhash
from torch import Tensor

from outlast.engine.core import Engine
from outlast.gradients.accumulator import Exchange, IncompleteStepError
from outlast.gradients.numerics.tensor_hash import byte_chunks
from outlast.replication.transport.bucket import BucketExchange, Contribution
from outlast.semisync.average import EncodedChunk, average_, average_in_bucket_, part_sizes
from outlast.semisync.codec import Segments
from outlast.semisync.outer_state import OuterState
from outlast.semisync.outliers import UpdateSize, Verdict, exclude_outliers

T = TypeVar("T")


@dataclass(frozen=True)
class FragmentMean:
    """The weighted mean of the groups' pseudo-gradients for one fragment (a subset of the model's weights).

    Attributes:
        values: This rank's shards of the mean, flat, float32.
        verdict: Each group's weight, in tokens, and which groups were excluded.
        local_weight: This group's weight.
        hash: A hash of the mean, equal on all groups.
        residual: The codec's rounding error on this group's contribution, if error feedback is enabled.
        encoded: The compressed contributions behind `values`, if they were recorded for a lagging group.
        contributions: The groups' objects, if the exchange went through a bucket.
        part_sizes: The number of elements in each part of such a contribution.
    """

    values: Tensor
    verdict: Verdict
    local_weight: int
    hash: int
    residual: Tensor | None
    encoded: Sequence[EncodedChunk] = ()
    contributions: Sequence[Contribution] = ()
    part_sizes: Sequence[int] = ()


@dataclass(frozen=True)
class RoundResult:
    """The result of the exchange between groups that ends a semi-synchronous round. It is the same on all groups.

    Attributes:
        fragment_mean: The mean of the round's fragment.
        completed: How many microbatches of its lease each group has trained on.
        sums: The sums of the groups' summands.
    """

    fragment_mean: FragmentMean
    completed: tuple[int, ...]
    sums: tuple[int, ...]


class FragmentExchanger:
    """Averages this group's pseudo-gradients with its peers', one fragment (subset of the weights) at a time."""

    def __init__(self, engine: Engine, outer: OuterState) -> None:
        self._engine, self._ranks, self._outer = engine, engine.ranks, outer
        self._fragment = 0
        self.records = False
        """Whether to keep the compressed contributions to each mean, for a lagging group."""

    @property
    def _via_rank_zero(self) -> bool:
        return self._engine.coordinator.num_exchanging_ranks < self._ranks.size

    def prepare(self, fragment: int, shards: Tensor) -> tuple[Tensor, Segments]:
        """Return the tensor that this rank sends to peers and its codecs, given its shards of a pseudo-gradient.

        If groups have different numbers of ranks, the shards are gathered on rank 0.
        """
        self._fragment, gathers = fragment, self._via_rank_zero
        return self._outer.gather(fragment, shards) if gathers else shards, self._outer.segments(fragment, gathers)

    def start(self, flat: Tensor, segments: Segments, size: UpdateSize) -> Future[FragmentMean] | None:
        """Start averaging a pseudo-gradient with the peers in the background; return None if none is connected.

        Either all ranks get a future or none does.
        """
        future = self._engine.coordinator.submit(lambda exchange: self.average(flat, segments, size, exchange))
        if self._via_rank_zero and self._ranks.first(future is not None) and future is None:
            future = Future[FragmentMean]()  # its result is read only if the quorum changes meanwhile
            future.set_exception(IncompleteStepError("only rank 0 exchanged the fragment"))
        return future

    def average(self, flat: Tensor, segments: Segments, size: UpdateSize, exchange: Exchange) -> FragmentMean:
        """Replace a flat pseudo-gradient by its mean over all groups, weighted by their token counts.

        Outliers get no weight. It changes no training state, so it can overlap with inner steps.
        """
        recent = self._outer.recent_norms[self._fragment]
        if isinstance(exchange, BucketExchange):
            residual = torch.empty_like(flat) if self._outer.residuals and size.tokens else None
            stored, verdict = average_in_bucket_(flat, size, recent, segments, exchange, residual)
            weight = verdict.weights[exchange.rank]
            return FragmentMean(flat, verdict, weight, _hash(flat), residual, (), stored, part_sizes(segments))
        gathered = torch.zeros(exchange.size, len(size), dtype=torch.float64, device="cpu")
        gathered[exchange.rank] = gathered.new_tensor(size)
        exchange.add(gathered.view(torch.int64).view(-1))  # one row per group, so summing their bits gathers them
        verdict = exclude_outliers([UpdateSize(int(tokens), *norms) for tokens, *norms in gathered.tolist()], recent)
        weights, residual, encoded = verdict.weights, None, list[EncodedChunk]()
        if any(weights):
            residual = torch.empty_like(flat) if self._outer.residuals else None
            average_(flat, weights, segments, exchange, residual, encoded if self.records else None)
        else:
            flat.zero_()  # no group has trained, but with α > 0 their weights may still differ from the outer ones
        return FragmentMean(flat, verdict, weights[exchange.rank], _hash(flat), residual, encoded)

    def finish(
        self,
        fragment: int,
        average: Callable[[], FragmentMean],
        exchange: Exchange,
        completed: int,
        summands: Callable[[], list[int]],
    ) -> RoundResult:
        """Complete a round's exchange: get the mean pseudo-gradient, check that all groups agree, and share counters.

        Args:
            fragment: The fragment's index.
            average: Computes the mean, or waits for it.
            exchange: The connection to the peers.
            completed: How many microbatches of its lease this group has trained on.
            summands: Returns integers to sum over the groups. It is called once the mean has arrived.

        Raises:
            IncompleteStepError: The groups have different means.
        """
        mean = self._on_exchanging_ranks(average)
        local_summands = summands()
        counters = self._on_exchanging_ranks(
            lambda: _gather_and_sum(exchange, [completed, mean.hash if mean else 0], local_summands)
        )
        if self._via_rank_zero:
            counters = self._ranks.first(counters)
        assert counters is not None
        all_completed, hashes, sums = counters
        if len(set(hashes)) > 1:
            raise IncompleteStepError("the groups have different means of the same fragment")
        if self._via_rank_zero:
            mean = self._scatter(fragment, mean)
        assert mean is not None
        return RoundResult(mean, tuple(all_completed), tuple(sums))

    def _on_exchanging_ranks(self, call: Callable[[], T]) -> T | None:
        """Call a function on the ranks that communicate with other groups. The rest get None, or its error."""
        return self._ranks.by_first(call, self._engine.coordinator.busy) if self._via_rank_zero else call()

    def _scatter(self, fragment: int, mean: FragmentMean | None) -> FragmentMean:
        """Distribute a fragment's mean pseudo-gradient from rank 0, and return this rank's shards of it."""
        header = (mean.verdict, mean.local_weight, mean.hash, mean.residual is not None) if mean else ((), 0, 0, False)
        verdict, local_weight, mean_hash, has_residual = self._ranks.first(header)
        values = self._outer.scatter(fragment, mean.values if mean else None)
        residual = self._outer.scatter(fragment, mean.residual if mean else None) if has_residual else None
        stored = (mean.contributions, mean.part_sizes) if mean else ((), ())
        return FragmentMean(values, Verdict._make(verdict), local_weight, mean_hash, residual, (), *stored)


def _hash(flat: Tensor) -> int:
    h = xxhash.xxh3_64()
    for chunk in byte_chunks(flat):
        h.update(chunk)
    return h.intdigest() >> 1


def _gather_and_sum(exchange: Exchange, gathered: Sequence[int], summed: Sequence[int]) -> list[list[int]]:
    """Return all groups' values of each item of `gathered`, followed by the sums of `summed`, in one all-reduce."""
    n = exchange.size
    buffer = torch.zeros(len(gathered) * n + len(summed), dtype=torch.int64, device="cpu")
    for i, value in enumerate(gathered):
        buffer[i * n + exchange.rank] = value
    buffer[len(gathered) * n :] = torch.tensor(summed, device="cpu")
    exchange.add(buffer)
    return [part.tolist() for part in buffer.split([*[n] * len(gathered), len(summed)])]
