"""Exact accumulation in a group whose ranks compute different microbatches, as they do in a user's script.

DDP and FSDP2 add the ranks' gradients as floats, so their result depends on which microbatches meet in a backward pass,
and thus on the number of ranks. Here no microbatch's gradient is added to another before it is converted to integers.
Each rank has two `ExactAccumulator`s for that:

- `rank_sums` has the microbatches that this rank has computed.
- `group_sums` has the microbatches of all ranks, but only this rank's part of the gradient's elements. The rank
  all-reduces that part with the same rank of the other groups.

After the step's microbatches, `join` moves the former into the latter. With a replicated model on two ranks, and
four microbatches whose gradients are `g0` to `g3`:

                rank_sums before `join`     group_sums after `join`
    rank 0      g0 + g2                     first half of g0 + g1 + g2 + g3
    rank 1      g1 + g3                     second half of g0 + g1 + g2 + g3

This module assigns the microbatches and joins their counters. How the gradients move depends on the model; see
`replicated_model_accumulator.py` and `sharded_model_accumulator.py`. Ranks that compute each microbatch together, as in
the built-in trainer, need only one `ExactAccumulator`.
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor

from outlast.core.engine.tasks import Task
from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.exact.folding import Folder
from outlast.core.gradients.exchange.counter_exchange import Words, split_like
from outlast.core.gradients.exchange.microbatch_stats import COUNT, StepCounters
from outlast.core.gradients.exchange.reduction import IS_INVALID
from outlast.core.gradients.interface import Accumulator, Observer
from outlast.core.gradients.numerics.fixed_point_ranges import Exponents
from outlast.core.parallel import Ranks

AccumulatorFactory = Callable[[Sequence[Tensor]], ExactAccumulator]
"""Creates a single-rank accumulator with one entry per trainable parameter. All results share one `GradientRanges`."""

_LOWEST_WORD = np.iinfo(np.int64).min


class PerRankAccumulator(Accumulator):
    """Base class of the exact accumulators for groups in which each rank computes different microbatches.

    Args:
        rank_sums: Accumulates the microbatches that this rank has computed since the last `join`.
        group_sums: Holds this rank's part of the group's sums.
        model_sums: The one of those two whose memory has the layout of this rank's parameters, and so gets the means.
        ranks: The ranks of this group.
    """

    divides_microbatches = True
    folder: Folder

    def __init__(
        self, rank_sums: ExactAccumulator, group_sums: ExactAccumulator, model_sums: ExactAccumulator, ranks: Ranks
    ) -> None:
        super().__init__(model_sums.params, model_sums.means, ranks, model_sums.folder, group_sums.reduction)
        self.rank_sums = rank_sums
        self.group_sums = group_sums
        self.grad = group_sums.grad

    def rank_tasks(self, indices: Sequence[int]) -> list[Task]:
        """Return this rank's tasks. The ranks take their group's microbatches in turn."""
        return [Task(index) for index in indices[self.ranks.rank :: self.ranks.size]]

    def join(self) -> None:
        """Move the microbatches of all ranks into the group's sums."""
        self.rank_sums.join()
        self.group_sums.join()
        counters = self._join_counters_and_status()
        if counters.slots[:, COUNT].any():
            self._join_gradients()
            self.group_sums.ledger.merge(counters)
        self.rank_sums.clear_microbatches()

    def _join_counters_and_status(self) -> StepCounters:
        """Give all ranks the same status, and return the counters of their microbatches since the last `join`."""
        own = self.rank_sums.ledger
        status = self.reduction.status.copy()
        status[IS_INVALID] |= self.rank_sums.reduction.is_invalid
        # A sharded model's gradients bypass `rank_sums`, so their statistics are in `group_sums`.
        layouts = np.maximum(own.layouts, self.group_sums.ledger.layouts)
        peaks = np.maximum(own.peaks, self.group_sums.ledger.peaks)
        # Only one rank has each microbatch. The others send the lowest value in its row, so the maximum is that row.
        slots = _fill_uncounted_rows(own.slots, _LOWEST_WORD)

        status, layouts, peaks, slots = self._max_over_ranks([status, layouts, peaks, slots])

        self.reduction.merge_status(status)
        counters = StepCounters(_fill_uncounted_rows(slots, 0), layouts.astype(np.int16), peaks.astype(np.int16))
        counters.gather_values(self.ranks.sum_, own.values)
        return counters

    def _max_over_ranks(self, arrays: Sequence[np.ndarray]) -> list[Words]:
        """Return the elementwise maximum of each integer array over the ranks, as int64, from a single all-reduce."""
        words = np.concatenate([array.ravel() for array in arrays], dtype=np.int64)
        self.ranks.max_(torch.from_numpy(words))
        return split_like(words, arrays)

    @abstractmethod
    def _join_gradients(self) -> None:
        """Add this rank's part of every rank's `rank_sums` to its `group_sums`. All ranks call this together."""

    def rescale(self, limits: Exponents) -> bool:
        return self.group_sums.rescale(limits)  # after `join`, it has all microbatches

    def clear(self) -> None:
        self.rank_sums.clear()
        self.group_sums.clear()
        self._reclaim()

    def observe(self, observer: Observer | None) -> None:
        self.rank_sums.observe(observer)
        self.group_sums.observe(observer)


def _fill_uncounted_rows(slots: Words, value: int) -> Words:
    """Return a copy of `StepCounters.slots`, with a value in the entire row of each microbatch that isn't counted."""
    is_counted = slots[:, [COUNT]] > 0
    return np.where(is_counted, slots, value)
