"""Averaging one fragment's pseudo-gradient over the groups.

If all groups have the same number of ranks, each rank exchanges its shards with the same rank of its peers, so nothing
is gathered. Otherwise the shards don't line up, and rank 0 exchanges the whole fragment for its group.
"""

import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
import xxhash
from torch import Tensor

from outlast.core.engine.run_context import RunContext
from outlast.core.engine.step_plan import StepPlan
from outlast.core.events import HASH_BITS
from outlast.core.gradients.exchange.interface import Exchange, LocalExchange
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.numerics.codec import Segments
from outlast.core.gradients.numerics.tensor_hash import byte_chunks
from outlast.core.replication.transport.bucket import BucketExchange, Contribution
from outlast.core.semisync import exact_values
from outlast.core.semisync.average import EncodedChunk, average_, average_in_bucket_, part_sizes
from outlast.core.semisync.exact_values import Values
from outlast.core.semisync.outer_state import OuterState
from outlast.core.semisync.outliers import UpdateSize, Verdict, exclude_outliers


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


@dataclass(frozen=True, kw_only=True)
class RoundTotals(Totals):
    """The all-reduced result of a semi-synchronous round. `grad` is the mean pseudo-gradient of the synced weights.

    Attributes:
        fragment_mean: The result of the fragment's exchange.
        completed: How many microbatches of its lease each group has trained on.
        all_stopping: Whether all groups were asked to stop. Ranks may differ, if the request came during the exchange.
        any_ending: Whether any group has asked to end the run early.
        position: This group's index in the exchange. Only rank 0 is sure to know it.
    """

    fragment_mean: FragmentMean
    completed: tuple[int, ...]
    all_stopping: bool
    any_ending: bool
    position: int


class FragmentExchanger:
    """Averages this group's pseudo-gradients with its peers', one fragment (subset of the weights) at a time."""

    def __init__(self, context: RunContext, outer: OuterState) -> None:
        self._context = context
        self._ranks = context.ranks
        self._outer = outer
        self.records = False
        """Whether to keep the compressed contributions to each mean, for a lagging group."""
        self.unsent_tokens = [0] * len(outer.fragments)
        """Tokens trained on since each fragment was last exchanged."""
        self.overlapped: Future[FragmentMean] | None = None
        self.start_round()

    @property
    def _via_rank_zero(self) -> bool:
        return self._context.coordinator.num_exchanging_ranks < self._ranks.size

    def start_round(self) -> None:
        """Reset the loss and the data hash, which the groups sum at the end of each round."""
        self._loss_sum = 0.0
        self._loss_tokens = self._data_hash = 0

    def count_step(self, plan: StepPlan) -> None:
        """Add an inner step to what this group has yet to send."""
        totals = plan.totals
        assert totals is not None
        if not plan.skipped and math.isfinite(totals.loss):
            self._loss_sum += totals.loss * totals.tokens
            self._loss_tokens += totals.tokens
        self._data_hash += totals.data
        self.unsent_tokens = [tokens + totals.tokens for tokens in self.unsent_tokens]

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

    def start(self, update: LocalUpdate) -> None:
        """Start averaging an update with the peers in the background, if any is connected, and set `overlapped`.

        Either all ranks get a future or none does.
        """
        future = self._context.coordinator.submit(partial(self.average, update))
        if self._via_rank_zero and self._ranks.first(future is not None) and future is None:
            future = Future[FragmentMean]()  # its result is read only if the quorum changes meanwhile
            future.set_exception(IncompleteStepError("only rank 0 exchanged the fragment"))
        self.overlapped = future

    def abort(self) -> None:
        """Wait for any background exchange and discard its result, so that a retry sends a fresh pseudo-gradient."""
        if self.overlapped:
            wait([self.overlapped])
            self.overlapped = None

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
        local_update: Callable[[], LocalUpdate],
        peers: Exchange | None,
        seal: int,
        completed: int,
        is_ending: bool,
    ) -> RoundTotals:
        """Complete a round's exchange: get the mean pseudo-gradient, check that all groups agree, and share counters.

        Args:
            fragment: The fragment's index.
            local_update: Returns this rank's update. It isn't called if `start` has sent that.
            peers: The connection to the peers, if any.
            seal: As in `Accumulator.settle`.
            completed: How many microbatches of its lease this group has trained on.
            is_ending: Whether this rank has asked to end the run early.

        Raises:
            IncompleteStepError: The groups have different means.
        """
        is_alone = peers and peers.size == 1 and not isinstance(peers, BucketExchange)  # a bucket keeps a log
        exchange = LocalExchange() if peers is None or is_alone else peers
        overlapped, self.overlapped = self.overlapped, None
        # The ranks agree on these first, because one whose exchange fails would miss a later collective.
        was_stopping = self._ranks.any(self._context.stop.requested)
        is_ending = self._ranks.any(is_ending)

        with self._context.workload.timed("exchange"):
            average = overlapped.result if overlapped else partial(self.average, local_update(), exchange)
            mean = self._on_exchanging_ranks(average)
            is_stopping = was_stopping or self._context.stop.requested
            losses = np.zeros(exchange.size)  # one slot per group, so summing their bits gathers them
            losses[exchange.rank] = self._loss_sum
            summands = [self._loss_tokens, self._data_hash % 2**HASH_BITS, seal, int(is_stopping), int(is_ending)]
            summands += losses.view(np.int64).tolist()
            counters = self._on_exchanging_ranks(
                lambda: _gather_and_sum(exchange, [completed, mean.hash if mean else 0], summands)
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
        tokens, data_hash, seals, num_stopping, num_ending, *loss_bits = sums
        return RoundTotals(
            loss=float(np.array(loss_bits, np.int64).view(np.float64).sum()) / tokens if tokens else math.nan,
            tokens=tokens,
            data=data_hash % 2**HASH_BITS,
            grad=mean.flat,
            bad_microbatches=(),
            seal=seals,
            hash=f"{mean.hash:016x} {' '.join(map(str, [*mean.verdict.weights, *all_completed]))}",
            fragment_mean=mean,
            completed=tuple(all_completed),
            all_stopping=num_stopping == len(all_completed),
            any_ending=num_ending > 0,
            position=exchange.rank,
        )

    def commit(self, fragment: int, round: int, mean: FragmentMean) -> None:
        """Keep what a fragment's next exchange needs of a committed one, given the number of earlier rounds."""
        outer = self._outer
        is_warming_up = round // len(outer.fragments) < outer.method.warmup_rounds
        # Without weight, this group's part wasn't counted.
        if mean.residual is not None and mean.local_weight and not is_warming_up:
            outer.residuals[fragment] = mean.residual
        self.unsent_tokens[fragment] -= mean.local_weight
        outer.recent_norms[fragment] = mean.verdict.recent

    def _on_exchanging_ranks[T](self, call: Callable[[], T]) -> T | None:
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
