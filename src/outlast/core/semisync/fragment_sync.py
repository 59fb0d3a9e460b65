"""Averaging one fragment's pseudo-gradient over the groups.

If all groups have the same number of ranks, each rank exchanges its shards with the same rank of its peers, so nothing
is gathered. Otherwise the shards don't line up, and rank 0 exchanges the whole fragment for its group.
"""

import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import torch
import xxhash
from torch import Tensor

from outlast.core.engine.run_context import RunContext
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.gradients.numerics.codec import Segments
from outlast.core.gradients.numerics.tensor_hash import byte_chunks
from outlast.core.replication.transport.bucket import BucketExchange, Contribution
from outlast.core.semisync import exact_values
from outlast.core.semisync.average import EncodedChunk, average_, average_in_bucket_, part_sizes
from outlast.core.semisync.exact_values import Values
from outlast.core.semisync.outer_state import OuterState
from outlast.core.semisync.outliers import UpdateSize, Verdict, exclude_outliers

T = TypeVar("T")


@dataclass(frozen=True)
class LocalUpdate:
    """What this rank sends of the changes that its group has made to one fragment.

    Attributes:
        fragment: The index of the fragment.
        flat: The pseudo-gradient. The exchange overwrites it.
        segments: Its codecs.
        values: The changed tensors that are exchanged by value.
        size: Decides the update's weight in the mean.
    """

    fragment: int
    flat: Tensor
    segments: Segments
    values: Values
    size: UpdateSize


@dataclass(frozen=True)
class FragmentMean:
    """The weighted mean of the groups' pseudo-gradients for one fragment (a subset of the model's weights).

    Attributes:
        flat: This rank's shards of the mean, float32.
        values: This rank's shards of the shared values of the tensors that are exchanged by value.
        verdict: Each group's weight, in tokens, and which groups were excluded.
        local_weight: This group's weight.
        hash: A hash of the mean, equal on all groups.
        residual: The codec's rounding error on this group's contribution, if error feedback is enabled.
        encoded: The compressed contributions behind `flat`, if they were recorded for a lagging group.
        contributions: The groups' objects, if the exchange went through a bucket.
        part_sizes: The number of elements in each part of such a contribution.
    """

    flat: Tensor
    values: Values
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

    def __init__(self, context: RunContext, outer: OuterState) -> None:
        self._context = context
        self._ranks = context.ranks
        self._outer = outer
        self.records = False
        """Whether to keep the compressed contributions to each mean, for a lagging group."""

    @property
    def _via_rank_zero(self) -> bool:
        return self._context.coordinator.num_exchanging_ranks < self._ranks.size

    def prepare(self, fragment: int, tokens: int) -> LocalUpdate:
        """Return this rank's update of a fragment, given the number of tokens that it has been trained on.

        An update that isn't finite is empty, and counts no tokens. If groups have different numbers of ranks, the
        shards are gathered on rank 0. All ranks must call this.
        """
        outer = self._outer
        gathers = self._via_rank_zero
        flat, flat_norms = outer.pseudo_gradient(fragment)
        values, value_norms = outer.changed_values(fragment)
        norm, name = max(((norm, name) for name, norm in (flat_norms | value_norms).items()), default=(0.0, ""))
        by_rank = self._ranks.all((norm, name, outer.norm(fragment)))
        norm, name, _ = max(by_rank)
        outer_norm = max(each for _, _, each in by_rank)
        if norm == math.inf:
            flat = flat.zero_()
            tokens = 0
        if not tokens:
            values = {}
        size = UpdateSize(tokens, norm, outer_norm, outer.names.index(name) if name else 0)
        if gathers:
            flat = outer.gather(fragment, flat)
            values = outer.gather_values(values)
        return LocalUpdate(fragment, flat, outer.segments(fragment, gathers), values, size)

    def start(self, update: LocalUpdate) -> Future[FragmentMean] | None:
        """Start averaging an update with the peers in the background; return None if none is connected.

        Either all ranks get a future or none does.
        """
        future = self._context.coordinator.submit(partial(self.average, update))
        if self._via_rank_zero and self._ranks.first(future is not None) and future is None:
            future = Future[FragmentMean]()  # its result is read only if the quorum changes meanwhile
            future.set_exception(IncompleteStepError("only rank 0 exchanged the fragment"))
        return future

    def average(self, update: LocalUpdate, exchange: Exchange) -> FragmentMean:
        """Return the mean of all groups' updates, weighted by their token counts.

        Outliers get no weight. It changes no training state, so it can overlap with inner steps.
        """
        flat = update.flat
        segments = update.segments
        exact_data = exact_values.serialize(update.values)
        judge = partial(exclude_outliers, recent=self._outer.recent_norms[update.fragment], names=self._outer.names)
        residual = torch.empty_like(flat) if self._outer.residuals and update.size.tokens else None
        stored = list[Contribution]()
        encoded = list[EncodedChunk]()
        if isinstance(exchange, BucketExchange):
            stored, verdict, sent = average_in_bucket_(
                flat, exact_data, update.size, judge, segments, exchange, residual
            )
        else:
            sizes, num_bytes = _gather_sizes(exchange, update.size, len(exact_data))
            verdict = judge(sizes)
            if any(verdict.weights):
                average_(flat, verdict.weights, segments, exchange, residual, encoded if self.records else None)
            else:
                flat.zero_()  # no group has trained, but with α > 0 their weights may still differ from the outer ones
            num_bytes = [count if weight else 0 for count, weight in zip(num_bytes, verdict.weights, strict=True)]
            sent = exact_values.all_gather(exact_data, num_bytes, exchange, flat.device)
        values = exact_values.combine(sent, verdict.weights)
        weight = verdict.weights[exchange.rank]
        mean_hash = _hash([flat, *values.values()])
        return FragmentMean(flat, values, verdict, weight, mean_hash, residual, encoded, stored, part_sizes(segments))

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
        return self._ranks.by_first(call, self._context.coordinator.busy) if self._via_rank_zero else call()

    def _scatter(self, fragment: int, mean: FragmentMean | None) -> FragmentMean:
        """Distribute a fragment's mean pseudo-gradient from rank 0, and return this rank's shards of it."""
        header = (mean.verdict, mean.local_weight, mean.hash, mean.residual is not None) if mean else ((), 0, 0, False)
        verdict, local_weight, mean_hash, has_residual = self._ranks.first(header)
        flat = self._outer.scatter(fragment, mean.flat if mean else None)
        values = self._outer.scatter_values(mean.values if mean else {})
        residual = self._outer.scatter(fragment, mean.residual if mean else None) if has_residual else None
        stored = (mean.contributions, mean.part_sizes) if mean else ((), ())
        return FragmentMean(flat, values, Verdict._make(verdict), local_weight, mean_hash, residual, (), *stored)


def _hash(tensors: Sequence[Tensor]) -> int:
    h = xxhash.xxh3_64()
    for t in tensors:
        for chunk in byte_chunks(t):
            h.update(chunk)
    return h.intdigest() >> 1


def _gather_sizes(exchange: Exchange, size: UpdateSize, num_bytes: int) -> tuple[list[UpdateSize], list[int]]:
    """Return the size of each group's update, and the bytes of the tensors that it sends by value."""
    rows = torch.zeros(exchange.size, len(size) + 1, dtype=torch.float64, device="cpu")
    rows[exchange.rank] = rows.new_tensor([*size, num_bytes])
    exchange.add(rows.view(torch.int64).view(-1))  # one row per group, so summing their bits gathers them
    sizes = [UpdateSize(int(tokens), norm, outer, int(tensor)) for tokens, norm, outer, tensor, _ in rows.tolist()]
    return sizes, rows[:, -1].long().tolist()


def _gather_and_sum(exchange: Exchange, gathered: Sequence[int], summed: Sequence[int]) -> list[list[int]]:
    """Return all groups' values of each item of `gathered`, followed by the sums of `summed`, in one all-reduce."""
    n = exchange.size
    buffer = torch.zeros(len(gathered) * n + len(summed), dtype=torch.int64, device="cpu")
    for i, value in enumerate(gathered):
        buffer[i * n + exchange.rank] = value
    buffer[len(gathered) * n :] = torch.tensor(summed, device="cpu")
    exchange.add(buffer)
    return [part.tolist() for part in buffer.split([*[n] * len(gathered), len(summed)])]
