"""SparseLoCo: a plain outer SGD step on the mean of sparse pseudo-gradients (arXiv 2508.15706)."""

import math
from collections.abc import Mapping

from torch import Tensor

from outlast.config import Settings
from outlast.core.semisync.method import Method
from outlast.core.semisync.sparse_codec import TopKCodec

DEFAULT_LR = 1.0
WARMUP_FRACTION, MAX_WARMUP_ROUNDS = 0.05, 20
"""A new model moves furthest in its first rounds, and a buffer would send that move long after it was useful."""
FEW_ROUNDS = 20
"""A run of at most this many rounds ends before most weights have been sent once at the default density."""


class SparseLoCo(Method):
    """SparseLoCo's outer optimizer. It has no momentum: each group's decaying error buffer takes that role."""

    def __init__(self, config: Settings) -> None:
        settings = config.fault_tolerance
        self.lr = config.outer_optimizer.lr or DEFAULT_LR
        self.matrix_codec = TopKCodec(settings.density)
        self.error_decay = settings.error_decay
        rounds = config.total_steps / settings.sync_steps
        self.warmup_rounds = min(math.ceil(WARMUP_FRACTION * rounds), MAX_WARMUP_ROUNDS)

    def __str__(self) -> str:
        return f"SparseLoCo, lr {self.lr:g}, error decay {self.error_decay:g} from round {self.warmup_rounds + 1}"

    def move(self, outer: Tensor, gradient: Tensor, state: Mapping[str, Tensor]) -> None:
        """Apply one SGD step to the outer weights."""
        outer.sub_(gradient.mul_(self.lr))
