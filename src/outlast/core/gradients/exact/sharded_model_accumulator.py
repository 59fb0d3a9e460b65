"""Exact accumulation for a model that `fully_shard` (FSDP2) has sharded; read `rank_accumulator.py` first.

No rank has the memory for sums of the entire gradient, so the gradients must reach their owners in every backward pass.
FSDP2's reduce-scatter would do that, but it adds the ranks' gradients as floats. It is therefore replaced with an
all-to-all (`UnreducedScatter`). For each sharded module:

1. `_prepare_gradient` multiplies this rank's gradient by its microbatch's weight, before it is sent.
2. `_receive` gets this rank's shard of every rank's gradient, as one flat tensor for each rank. They have to wait,
   because FSDP2 doesn't say where each parameter is in them.
3. FSDP2 makes each `p.grad` a view of the collective's output, which reveals those offsets.
4. `_accumulate_pending` adds the shards to `group_sums`, one rank's at a time. It runs when the next module's shards
   arrive, or when the microbatch ends.

So `rank_sums` holds only the counters of this rank's microbatches, and the gradients of any unsharded parameters.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.gradients.exact.rank_accumulator import AccumulatorFactory, PerRankAccumulator
from outlast.core.gradients.exchange.microbatch_stats import COUNT, DENSE, TOKENS
from outlast.core.gradients.watcher import Expected
from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import UnreducedScatter
from outlast.core.parallel.shards import local, use_sum_reduction
from outlast.errors import ConfigError


class _ReceivedShards(NamedTuple):
    """The result of one module's all-to-all.

    Attributes:
        output: The flat tensor from which FSDP2 takes each `p.grad`. Only its address is used.
        shards: This rank's shard of every rank's gradient, [ranks, elements]. Each row is laid out like `output`.
    """

    output: Tensor
    shards: Tensor


class ShardedModelAccumulator(PerRankAccumulator):
    """Accumulator for an FSDP2 model. In each backward pass, a rank accumulates its shards of every rank's gradient."""

    scatters_in_backward = True

    def __init__(
        self, make: AccumulatorFactory, params: Sequence[Tensor], modules: Sequence[nn.Module], ranks: Ranks
    ) -> None:
        # An empty tensor takes the place of each sharded parameter, so that all parameters keep their indices.
        unsharded = [local(p).new_empty(0).detach() if isinstance(p, DTensor) else p for p in params]
        rank_sums = make(unsharded)
        group_sums = make(params)
        super().__init__(rank_sums, group_sums, model_sums=group_sums, ranks=ranks)
        self._get_expected: Callable[[], Expected | None] = lambda: None
        """Describes the current microbatch. Without that, the all-reduce between groups doesn't overlap with it."""
        self._is_nonfinite = torch.zeros((), dtype=torch.bool, device=ranks.device)
        """Whether this rank's current microbatch has sent an infinity or a NaN."""
        self._pending: _ReceivedShards | None = None
        self._stream: torch.cuda.Stream | None = None
        """The stream of the last all-to-all. Modules without a sharded root each have their own."""
        scatter = UnreducedScatter(self._prepare_gradient, self._receive)
        for module in modules:
            use_sum_reduction(module, ranks, scatter)

    # A microbatch ----------------------------------------------------------------------------------

    def rank_tasks(self, indices: Sequence[int]) -> list[Task]:
        """Return this rank's tasks.

        All ranks must run each forward and backward pass together. So a rank that has no microbatch left for the last
        pass computes the group's first one as *padding*, whose gradient is discarded.
        """
        tasks = super().rank_tasks(indices)
        num_in_last_pass = len(indices) % self.ranks.size
        if num_in_last_pass and self.ranks.rank >= num_in_last_pass:
            tasks.append(Task(indices[0], TaskKind.PADDING))
        return tasks

    def expect(self, factor: float) -> None:
        """Accumulate the previous backward pass's gradients, then set the multiplier for those of the next one."""
        self._accumulate_pending()
        self.factor = factor

    def backward_pass(self, expected: Expected | Callable[[], Expected | None]) -> AbstractContextManager[None]:
        self._get_expected = expected if callable(expected) else lambda: expected
        return nullcontext()  # no hooks are needed, because the all-to-all delivers the gradients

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
        self.rank_sums.flag(microbatch, self._is_nonfinite)
        counted = self.rank_sums.add(microbatch, loss_sum, tokens, data, factor, values)
        self.drop()
        return counted

    def add_padding(self) -> None:
        """Accumulate this rank's shards of the other ranks' gradients, and discard its padding gradient."""
        self._accumulate_pending()
        self.folder.end_sharded_microbatch(0)
        self.drop()

    def drop(self) -> None:
        self.group_sums.drop()
        self._is_nonfinite.zero_()
        self._pending = None
        self._get_expected = lambda: None

    # A module's all-to-all -------------------------------------------------------------------------

    def _prepare_gradient(self, grad: Tensor) -> Tensor:
        """Return the weighted gradient that this rank sends. This runs during backward, so it never waits for a GPU."""
        if grad.is_cuda:
            self._wait_for_previous_stream(grad.device)
        grad = grad.to(torch.promote_types(grad.dtype, torch.float32))
        self._hash_unsharded(grad)
        if not self.factor:  # as for padding; a multiplication would keep NaNs
            return torch.zeros_like(grad)
        extremes = torch.stack(grad.aminmax())
        self._is_nonfinite |= ~extremes.isfinite().all()
        return grad * self.factor

    def _wait_for_previous_stream(self, device: torch.device) -> None:
        """Order this all-to-all's kernels after those of the previous one, because both write the same tensors."""
        previous = self._stream
        self._stream = torch.cuda.current_stream(device)
        if previous and previous != self._stream:
            self._stream.wait_stream(previous)

    def _receive(self, output: Tensor, shards: Tensor) -> None:
        """Accumulate the previous module's shards, and keep this module's until FSDP2 has set its `p.grad`s."""
        self._accumulate_pending()
        if not self.is_trial and self.folder.background:
            self._start_overlap()
        self._pending = _ReceivedShards(output, shards)

    def _start_overlap(self) -> None:
        """Start the all-reduce between groups. All ranks call this at their last microbatch's first all-to-all."""
        finished_microbatches = self.rank_sums.ledger.slots[:, [COUNT, TOKENS]]
        self.group_sums.begin()
        self.folder.start_overlap(self._get_expected(), finished_microbatches, self.ranks)

    @torch.no_grad()
    def _accumulate_pending(self) -> None:
        """Add the shards that were last received to the group's sums, unless the microbatch is a trial."""
        if self._pending is None:
            return
        output, shards = self._pending
        self._pending = None
        slices = self._take_gradient_slices(output)
        if self.is_trial:
            return
        if shards.is_cuda:  # allocated on FSDP2's stream
            shards.record_stream(torch.cuda.current_stream(shards.device))
        self.group_sums.begin()
        for shard in shards:
            grads = [shard[slices[i]] if i in slices else None for i in range(len(self.params))]
            self.group_sums.accumulate(grads, factor=1.0)  # the sender has weighted them
        self.group_sums.ledger.layouts[list(slices)] = DENSE
        self.folder.release(slices)

    def _take_gradient_slices(self, output: Tensor) -> dict[int, slice]:
        """Clear each sharded `p.grad` that FSDP2 has set. Return where it was in `output`, by the parameter's index.

        Raises:
            ConfigError: FSDP2 has copied a gradient, instead of making it a view of `output`.
        """
        slices = dict[int, slice]()
        for i, p in enumerate(self.params):
            if not isinstance(p, DTensor) or p.grad is None:
                continue
            grad = local(p.grad)
            p.grad = None
            if grad.numel() and grad.untyped_storage().data_ptr() != output.untyped_storage().data_ptr():
                raise ConfigError(
                    f"{self.ranges.names[i]} is sharded with a reduce_dtype or an offload policy that copies its "
                    "gradient, which isn't supported; call fully_shard without offload_policy, and reduce "
                    "gradients in the parameter's dtype"
                )
            start = int(grad.storage_offset() - output.storage_offset())
            slices[i] = slice(start, start + grad.numel())
        return slices

    # The end of a step -----------------------------------------------------------------------------

    def _join_gradients(self) -> None:
        """All-reduce the sums of the unsharded parameters. Those of the sharded ones are in `group_sums` already."""
        if not self.rank_sums.size:
            return
        unsharded_sums = self.rank_sums.begin()
        self.ranks.sum_(unsharded_sums)
        targets = self.group_sums.split(self.group_sums.begin())
        sources = self.rank_sums.split(unsharded_sums)
        for target, source in zip(targets, sources, strict=True):
            self.group_sums.buffer.add_sums(int(target.storage_offset()), source)
