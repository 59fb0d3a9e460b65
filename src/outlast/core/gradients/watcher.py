"""The base class of what an accumulator does while a microbatch's backward pass is running."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from outlast.core.gradients.exchange.counter_exchange import Words
from outlast.core.gradients.exchange.microbatch_stats import COUNT, TOKENS
from outlast.core.gradients.exchange.overlap import Background
from outlast.core.gradients.exchange.reduction import Reduction
from outlast.core.gradients.gradient_hooks import GradientHooks
from outlast.core.parallel import Ranks


@dataclass(frozen=True)
class Expected:
    """What is known of a microbatch before its backward pass.

    Attributes:
        slot: Its position in the step. None for padding.
        factor: The multiplier of its gradients; see `Accumulator.add`.
        tokens: Its number of targets on this rank. If that is None, the all-reduce doesn't overlap with it.
    """

    slot: int | None
    factor: float
    tokens: int | None


PADDING = Expected(None, 0.0, 0)


class GradientWatcher:
    """Starts the all-reduce during a step's last microbatch. This class leaves all gradients where they are.

    Args:
        hooks: The hooks on the trainable parameters.
        reduction: All-reduces their gradients.
        ranks: The ranks that share each microbatch.

    Attributes:
        is_enabled: Whether to act on gradients as they appear. The first microbatch for which that is wrong resets it.
        on_disabled: Called then.
        background: Set by the coordinator during a step's last microbatch, if the all-reduce may overlap with it.
    """

    def __init__(self, hooks: GradientHooks, reduction: Reduction, ranks: Ranks) -> None:
        self.hooks = hooks
        self._reduction = reduction
        self._ranks = ranks
        self.is_enabled = reduction.can_overlap
        self.on_disabled: Callable[[], None] = lambda: None
        self.background: Background | None = None

    def start_overlap(self, last: Expected | None, own: Words | None = None, ranks: Ranks | None = None) -> bool:
        """Start the all-reduce between groups, if the coordinator has allowed that. All ranks call this together.

        Args:
            last: This rank's last microbatch.
            own: The counts and targets of the microbatches that this rank has finished since the last `join`.
            ranks: The ranks of the group, if they compute different microbatches.

        Returns:
            Whether the last microbatch's number of targets may have been announced.
        """
        background, self.background = self.background, None
        if background is None or not self._reduction.can_overlap:
            return False
        joined = self._reduction.counters.slots[:, [COUNT, TOKENS]]
        pending = np.zeros((len(joined) + 1, 2), np.int64)
        pending[:-1] = 0 if own is None else own
        if last is None or last.tokens is None or not self.is_enabled or self._reduction.is_invalid:
            pending[-1] = 1
        elif last.slot is not None:
            pending[last.slot] += (ranks is not None or self._ranks.rank == 0, last.tokens)
        (ranks or self._ranks).sum_(torch.from_numpy(pending))
        if not pending[-1].any():
            self._reduction.start(background, *(joined + pending[:-1]).T)
        return not pending[-1].any()

    def folding(self, expected: Expected | Callable[[], Expected | None]) -> AbstractContextManager[None]:
        """Return a context manager for a backward pass that may add gradients as they appear. Call `add` next.

        Args:
            expected: The microbatch, or, unless ranks share it, a function that is asked when a gradient appears.
                While that returns None, nothing is added.
        """
        return nullcontext()

    def discarding(self) -> AbstractContextManager[None]:
        """Return a context manager for a backward pass whose gradients may be freed, and aren't added."""
        return nullcontext()

    def parking(self) -> AbstractContextManager[None]:
        """Return a context manager for a trial backward pass that leaves each `p.grad` set. Call `verify` next."""
        return nullcontext()

    def verify(self) -> bool:
        """Return whether the current microbatch's gradients were complete when the hooks saw them. If not, disable."""
        return True

    def disable(self) -> None:
        """Stop adding gradients as they appear. If some of the current microbatch's were, the step is recomputed."""

    def zeros_like(self, param: Tensor) -> Tensor:
        """Return a zero gradient for a parameter. Between steps it may borrow the accumulator's memory; see `owns`."""
        return torch.zeros_like(param)

    def owns(self, grad: Tensor) -> bool:
        """Return whether a gradient is in the accumulator's memory, which the next step overwrites."""
        return False
