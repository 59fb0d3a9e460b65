"""Exact accumulation for a model of which every rank has a complete copy; read `rank_accumulator.py` first.

The flat gradient is cut into one part for each rank, regardless of where parameters end. A step then has four stages:

1. Each rank adds its microbatches to its `rank_sums`, without communicating.
2. `join` reduce-scatters those sums, so that rank r has the group's sum of part r.
3. `settle` all-reduces each part between the groups, and turns it into means.
4. `spread` all-gathers the means, so that every rank has the complete gradient.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from outlast.core.gradients.exact.rank_accumulator import AccumulatorFactory, PerRankAccumulator
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.numerics.flat_gradients import flat_size
from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import PairwiseExchange


class ReplicatedModelAccumulator(PerRankAccumulator):
    """Accumulator for a model that is replicated on every rank."""

    def __init__(self, make: AccumulatorFactory, params: Sequence[Tensor], ranks: Ranks) -> None:
        rank_sums = make(params)
        group_sums = make(_own_part_by_parameter(rank_sums.grad, params, ranks))
        super().__init__(rank_sums, group_sums, model_sums=rank_sums, ranks=ranks)

    def allow_overlap(self, background: Background | None) -> None:
        """Do nothing, because the ranks' sums are combined only after the last backward pass."""

    def add(self, *args: Any, **kwargs: Any) -> tuple[int, int]:
        return self.rank_sums.add(*args, **kwargs)

    def drop(self) -> None:
        self.rank_sums.drop()

    def _join_gradients(self) -> None:
        """Reduce-scatter the ranks' sums in chunks, to avoid a receive buffer of the model's size."""
        parts = self.rank_sums.begin().tensor_split(self.ranks.size)
        chunk_size = self.rank_sums.buffer.chunk_size
        for start in range(0, len(parts[0]), chunk_size):  # the first part is the longest
            to_send = [part[start : start + chunk_size] for part in parts]
            own_chunk = to_send[self.ranks.rank]
            received = [torch.empty_like(own_chunk) for _ in to_send]
            received[self.ranks.rank] = own_chunk
            PairwiseExchange(to_send, received, _world_group()).wait()
            for chunk in received:
                self.group_sums.buffer.add_sums(start, chunk)

    def spread(self) -> None:
        """All-gather the mean gradient, of which each rank holds one part."""
        parts = self.rank_sums.grad.tensor_split(self.ranks.size)
        own_part = parts[self.ranks.rank]
        own_part.copy_(self.group_sums.grad)
        PairwiseExchange([own_part] * self.ranks.size, parts, _world_group()).wait()


def _own_part_by_parameter(flat: Tensor, params: Sequence[Tensor], ranks: Ranks) -> list[Tensor]:
    """Return for each parameter the elements of a flat gradient that lie in this rank's part, which may be none.

    `group_sums` takes these in place of the parameters, so each element keeps its parameter's fixed-point range.
    For parameters of 2, 5 and 3 elements on two ranks, rank 0 gets 2, 3 and 0 elements, and rank 1 gets 0, 2 and 3.
    """
    parts = flat.tensor_split(ranks.size)
    own_start = sum(len(part) for part in parts[: ranks.rank])
    own_end = own_start + len(parts[ranks.rank])
    views = list[Tensor]()
    start = own_start
    for param_end in accumulate(map(flat_size, params)):
        end = min(max(param_end, own_start), own_end)
        views.append(flat[start:end])
        start = end
    return views


def _world_group() -> dist.ProcessGroup:
    """Return the default process group, whose backend supports the model's device."""
    group = dist.group.WORLD
    assert group is not None
    return group
