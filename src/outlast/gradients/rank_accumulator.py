"""Exact accumulators for groups in which each rank computes different microbatches.

In the built-in trainer all ranks share each microbatch, which `ExactAccumulator` handles. In a user's script each
microbatch is computed by one rank, so its result doesn't depend on the number of ranks per group. `join` combines the
ranks' sums once all are done. Each rank then holds its part of the group's sums, and exchanges it with the same rank of
the other groups.
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import accumulate
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard

from outlast.engine.tasks import Task, TaskKind
from outlast.errors import ConfigError
from outlast.gradients.accumulator import ExactAccumulator
from outlast.gradients.folding import Folder
from outlast.gradients.interface import Accumulator, Observer
from outlast.gradients.microbatch_stats import COUNT, DENSE, TOKENS, StepCounters
from outlast.gradients.numerics.fixed_point_ranges import Exponents
from outlast.gradients.numerics.flat_gradients import flat_size
from outlast.gradients.overlap import Background
from outlast.gradients.reduction import IS_INVALID
from outlast.gradients.watcher import Expected
from outlast.parallel import Ranks
from outlast.parallel.collectives import PairwiseExchange, UnreducedScatter
from outlast.parallel.shards import fsdp_parameter_ids, local, use_sum_reduction

AccumulatorFactory = Callable[[Sequence[Tensor]], ExactAccumulator]
"""Creates a single-rank accumulator with one entry per trainable parameter. All results share one `GradientRanges`."""


class PerRankAccumulator(Accumulator):
    """Base class of the accumulators for groups in which each rank computes different microbatches.

    Args:
        rank_sums: Accumulates the microbatches that this rank has computed since the last `join`.
        group: Holds this rank's part of the group's sums.
        model_sums: The one of those two whose memory has the layout of this rank's parameters.
        ranks: The ranks of this group.
    """

    divides_microbatches = True
    folder: Folder

    def __init__(
        self, rank_sums: ExactAccumulator, group: ExactAccumulator, model_sums: ExactAccumulator, ranks: Ranks
    ) -> None:
        super().__init__(model_sums.params, model_sums.means, ranks, model_sums.folder, group.reduction)
        self.rank_sums, self.group, self.grad = rank_sums, group, group.grad

    def rank_tasks(self, indices: Sequence[int]) -> list[Task]:
        """Return this rank's round-robin share of its group's microbatches, as tasks."""
        return [Task(index) for index in indices[self.ranks.rank :: self.ranks.size]]

    def join(self) -> None:
        """Reduce the microbatches of all ranks into the group's sums."""
        self.rank_sums.join()
        self.group.join()
        counters, ranks = self.rank_sums.ledger, self.ranks
        counters.layouts = np.maximum(counters.layouts, self.ledger.layouts)  # include this rank's shards
        counters.peaks = np.maximum(counters.peaks, self.ledger.peaks)
        # One rank has each microbatch, so the maximum gathers their rows.
        own = np.where(counters.slots[:, [COUNT]] > 0, counters.slots, np.iinfo(np.int64).min)
        parts = self.reduction.status, counters.layouts, counters.peaks, own.ravel()
        maxima = np.concatenate(parts)
        maxima[IS_INVALID] |= self.rank_sums.reduction.is_invalid
        ranks.max_(torch.from_numpy(maxima))
        status, layouts, peaks, slots = np.split(maxima, np.cumsum([len(part) for part in parts[:-1]]))
        self.reduction.merge_status(status)
        slots = np.where((slots := slots.reshape(own.shape))[:, [COUNT]] > 0, slots, 0)
        ledger = StepCounters(slots, layouts.astype(np.int16), peaks.astype(np.int16))
        ledger.gather_values(ranks.sum_, counters.values)
        if ledger.slots[:, COUNT].any():
            self._reduce_ranks()
            self.ledger.merge(ledger)
        self.rank_sums.clear_microbatches()

    @abstractmethod
    def _reduce_ranks(self) -> None:
        """Reduce the ranks' gradient sums into the group's sums."""

    def rescale(self, limits: Exponents) -> bool:
        return self.group.rescale(limits)  # after `join`, it has all microbatches

    def clear(self) -> None:
        self.rank_sums.clear()
        self.group.clear()
        self._reclaim()

    def observe(self, observer: Observer | None) -> None:
        self.rank_sums.observe(observer)
        self.group.observe(observer)


class ReplicatedModelAccumulator(PerRankAccumulator):
    """Accumulator for a model that is replicated on every rank."""

    def __init__(self, make: AccumulatorFactory, params: Sequence[Tensor], ranks: Ranks) -> None:
        rank_sums = make(params)
        parts = rank_sums.grad.tensor_split(ranks.size)
        lo = sum(map(len, parts[: ranks.rank]))
        ends = [min(max(end, lo), lo + len(parts[ranks.rank])) for end in accumulate(map(flat_size, params))]
        overlaps = [rank_sums.grad[start:end] for start, end in zip([lo, *ends], ends, strict=False)]
        super().__init__(rank_sums, make(overlaps), rank_sums, ranks)

    def allow_overlap(self, background: Background | None) -> None:
        """Do nothing, because the ranks' sums are combined only after the last backward pass."""

    def add(self, *args: Any, **kwargs: Any) -> tuple[int, int]:
        return self.rank_sums.add(*args, **kwargs)

    def drop(self) -> None:
        self.rank_sums.drop()

    def _reduce_ranks(self) -> None:
        """Reduce-scatter the ranks' sums in chunks, to avoid a receive buffer of the model's size."""
        parts, size = self.rank_sums.begin().tensor_split(self.ranks.size), self.rank_sums.buffer.chunk_size
        for lo in range(0, len(parts[0]), size):  # the first part is the longest
            to_send = [part[lo : lo + size] for part in parts]
            local_chunk = to_send[self.ranks.rank]
            received = [torch.empty_like(local_chunk) for _ in to_send]
            received[self.ranks.rank] = local_chunk
            PairwiseExchange(to_send, received, _world_group()).wait()
            for part in received:
                self.group.buffer.add_sums(lo, part)

    def spread(self) -> None:
        """All-gather the reduced gradient, of which each rank holds one part."""
        parts = self.rank_sums.grad.tensor_split(self.ranks.size)
        parts[self.ranks.rank].copy_(self.grad)
        PairwiseExchange([parts[self.ranks.rank]] * len(parts), parts, _world_group()).wait()


class ShardedModelAccumulator(PerRankAccumulator):
    """Accumulator for an FSDP2 model. In each backward pass, a rank accumulates its shards of every rank's gradient.

    All ranks must run each forward and backward pass together, so a rank with no microbatch left computes another
    rank's as padding. Gradients of unsharded parameters are accumulated per rank and reduced once per step.
    """

    scatters_in_backward = True

    def __init__(
        self, make: AccumulatorFactory, params: Sequence[Tensor], modules: Sequence[nn.Module], ranks: Ranks
    ) -> None:
        unsharded = [local(p).new_empty(0).detach() if isinstance(p, DTensor) else p for p in params]
        super().__init__(make(unsharded), group := make(params), group, ranks)
        self._expected: Callable[[], Expected | None] = lambda: None
        """Describes the current microbatch. Without that, the all-reduce between groups doesn't overlap with it."""
        self._is_bad = torch.zeros((), dtype=torch.bool, device=ranks.device)
        self._pending: tuple[Tensor, Tensor] | None = None
        self._stream: torch.cuda.Stream | None = None
        """The stream of the last reduce-scatter. Modules without a sharded root each have their own."""
        scatter = UnreducedScatter(self._weighted, self._receive)
        for module in modules:
            use_sum_reduction(module, ranks, scatter)

    def _weighted(self, grad: Tensor) -> Tensor:
        """Return a gradient scaled for accumulation. This runs during backward, so it avoids GPU synchronization."""
        if grad.is_cuda:
            previous, self._stream = self._stream, torch.cuda.current_stream(grad.device)
            if previous and previous != self._stream:
                self._stream.wait_stream(previous)
        grad = grad.to(torch.promote_types(grad.dtype, torch.float32))
        self._hash_unsharded(grad)
        if not self.factor:
            return torch.zeros_like(grad)
        self._is_bad |= ~torch.stack(grad.aminmax()).isfinite().all()
        return grad * self.factor

    def expect(self, factor: float) -> None:
        """Accumulate the previous backward pass's gradients, then set the multiplier for those of the next one."""
        self._accumulate_pending()
        self.factor = factor

    def backward_pass(self, expected: Expected | Callable[[], Expected | None]) -> AbstractContextManager[None]:
        self._expected = expected if callable(expected) else lambda: expected
        return nullcontext()  # FSDP2's reduce-scatter delivers the gradients

    def _receive(self, output: Tensor, shards: Tensor) -> None:
        self._accumulate_pending()
        if not self.is_trial and self.folder.background:
            self._start_overlap()
        self._pending = output, shards

    def _start_overlap(self) -> None:
        """Start the all-reduce between groups. All ranks call this at their last microbatch's first reduce-scatter."""
        own = self.rank_sums.ledger.slots[:, [COUNT, TOKENS]]
        self.group.begin()
        self.folder.start_overlap(self._expected(), own, self.ranks)

    @torch.no_grad()
    def _accumulate_pending(self) -> None:
        """Add the gradient shards that were last received from the group's ranks to this rank's sums.

        By now FSDP2 has made each `p.grad` a view of its output buffer, which reveals the parameters' offsets.

        Raises:
            ConfigError: FSDP2 copied the gradients instead.
        """
        if self._pending is None:
            return
        (output, shards), self._pending = self._pending, None
        slices: dict[int, slice] = {}
        for i, p in enumerate(self.params):
            if isinstance(p, DTensor) and p.grad is not None:
                grad, p.grad = local(p.grad), None
                if grad.numel() and grad.untyped_storage().data_ptr() != output.untyped_storage().data_ptr():
                    raise ConfigError(
                        f"{self.ranges.names[i]} is sharded with a reduce_dtype or an offload policy that copies its "
                        "gradient, which isn't supported; call fully_shard without offload_policy, and reduce "
                        "gradients in the parameter's dtype"
                    )
                start = int(grad.storage_offset() - output.storage_offset())
                slices[i] = slice(start, start + grad.numel())
        if self.is_trial:
            return
        if shards.is_cuda:  # allocated on FSDP2's stream
            shards.record_stream(torch.cuda.current_stream(shards.device))
        self.group.begin()
        for shard in shards:
            self.group.accumulate([shard[slices[i]] if i in slices else None for i in range(len(self.means))], 1.0)
        self.ledger.layouts[list(slices)] = DENSE
        self.folder.release(slices)

    def rank_tasks(self, indices: Sequence[int]) -> list[Task]:
        """Return this rank's microbatches, padded so that all ranks run the same number of backward passes."""
        is_short = self.ranks.rank >= len(indices) % self.ranks.size > 0
        return [*super().rank_tasks(indices), *(Task(index, TaskKind.PADDING) for index in indices[:is_short])]

    def add_padding(self) -> None:
        """Accumulate this rank's shards of the other ranks' gradients, and discard its padding gradient."""
        self._accumulate_pending()
        self.folder.end_sharded_microbatch(0)
        self.drop()

    def add(
        self,
        microbatch: int,
        loss_sum: Tensor,
        tokens: int,
        data: int = 0,
        factor: float = 1.0,
        values: Mapping[str, Any] | None = None,
    ) -> tuple[int, int]:
        """Accumulate this rank's shards of all ranks' gradients, and record this rank's microbatch."""
        self._accumulate_pending()
        self.folder.end_sharded_microbatch(tokens)
        self.rank_sums.flag(microbatch, self._is_bad)
        counted = self.rank_sums.add(microbatch, loss_sum, tokens, data, factor, values)
        self.drop()
        return counted

    def _reduce_ranks(self) -> None:
        """All-reduce the sums of the unsharded parameters."""
        if not self.rank_sums.size:
            return
        self.ranks.sum_(total := self.rank_sums.begin())
        for target, part in zip(self.group.split(self.group.begin()), self.rank_sums.split(total), strict=True):
            self.group.buffer.add_sums(int(target.storage_offset()), part)

    def drop(self) -> None:
        self.group.drop()
        self._is_bad.zero_()
        self._pending, self._expected = None, lambda: None


def check_layout(params: Mapping[str, Tensor], modules: Sequence[nn.Module], ranks: Ranks) -> None:
    """Check that a group's ranks are data-parallel: the model is either replicated or sharded by `fully_shard`.

    Raises:
        ConfigError: The model is parallelized in another way.
    """
    if ranks.size == 1:
        return
    managed = fsdp_parameter_ids(modules)
    for name, p in params.items():
        if not isinstance(p, DTensor):
            continue
        if id(p) not in managed or p.device_mesh.size() != ranks.size or tuple(p.placements) != (Shard(0),):
            raise ConfigError(
                f"{name} has the placements {p.placements} on {p.device_mesh.size()} ranks"
                f"{'' if id(p) in managed else ', set by something other than fully_shard'}: expected "
                f"fully_shard(model) on all {ranks.size} ranks of the group, or an unsharded model; for "
                "tensor parallelism or HSDP, pass mesh= to outlast.run"
            )
    first, *others = (set(names) for names in ranks.all([f"{name} {list(p.shape)}" for name, p in params.items()]))
    if mismatched := sorted(name for names in others for name in first ^ names):
        raise ConfigError(
            f"only some ranks of the group have the parameter {mismatched[0]}: expected the same model on each rank; "
            "for pipeline parallelism, pass mesh= to outlast.run"
        )


def _world_group() -> dist.ProcessGroup:
    """Return the default process group, whose backend supports the model's device."""
    group = dist.group.WORLD
    assert group is not None
    return group
