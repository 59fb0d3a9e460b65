"""DiLoCo: an outer SGD step with Nesterov momentum on the mean pseudo-gradient (arXiv 2311.08105)."""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from outlast.config import Settings
from outlast.core.gradients.numerics.codec import Codec
from outlast.core.semisync.average import CHUNK_NUMEL
from outlast.core.semisync.method import Method
from outlast.core.semisync.outer_schedule import FORMER_DEFAULT


class DiLoCo(Method):
    """DiLoCo's outer optimizer: SGD with momentum on the groups' mean pseudo-gradient (outer minus inner weights).

    With a learning rate of 1 and no momentum, it is plain weight averaging. If `outer_optimizer.lr` is unset,
    `OuterState` sets `lr` and `momentum` before each update.

    Products are computed as separate tensors, because `add_(x, alpha=a)` rounds once on processors with fused
    multiply-add and twice on others.
    """

    state = ("momentum",)

    def __init__(self, config: Settings) -> None:
        outer = config.outer_optimizer
        self.lr = FORMER_DEFAULT.lr if outer.lr is None else outer.lr
        self.momentum = outer.momentum
        self.nesterov = outer.nesterov

    def move(self, outer: Tensor, gradient: Tensor, state: Mapping[str, Tensor]) -> None:
        """Apply one SGD step with classical or Nesterov momentum to the outer weights."""
        for weights, step, momentum in _split_rows(outer, gradient, state["momentum"]):
            momentum.mul_(self.momentum).add_(step)
            step = step.add_(momentum * self.momentum) if self.nesterov else momentum
            weights.sub_(step * self.lr)


def _split_rows(*tensors: Tensor) -> Iterable[tuple[Tensor, ...]]:
    """Split tensors into matching chunks of rows, so that temporaries are small, and on a CPU stay in cache."""
    at_least_1d = [torch.atleast_1d(t) for t in tensors]
    numel = min(CHUNK_NUMEL, Codec.cpu_chunk) if tensors[0].is_cpu else CHUNK_NUMEL
    rows = max(1, numel * len(at_least_1d[0]) // max(1, at_least_1d[0].numel()))
    return zip(*(t.split(rows) for t in at_least_1d), strict=True)
