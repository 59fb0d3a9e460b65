"""Folding: adding each gradient to the sums during the backward pass, so that the all-reduce can start early.

The gradient is then either freed, which saves memory, or left in `p.grad`, which any program can work with.

Folding assumes that a gradient is complete when it first appears, and that the microbatch's weight is known by then.
Both are verified when the microbatch ends. If either was wrong, the step is computed again without folding, so the
result is always bitwise identical to that of adding the gradients after the backward pass.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor

from outlast.core.gradients.exact.sum_reduction import SumReduction
from outlast.core.gradients.exchange.counter_exchange import Words
from outlast.core.gradients.exchange.reduction import HAS_UNFOLDED, IS_INVALID
from outlast.core.gradients.gradient_hooks import GradientHooks
from outlast.core.gradients.numerics.flat_gradients import view_like
from outlast.core.gradients.watcher import Expected, GradientWatcher
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import local

DISABLED_MESSAGE = (
    "gradients are accumulated after the backward pass from now on, which gives the same results but can't overlap "
    "with the all-reduce or free memory: a microbatch used p.grad after backward, ran a second backward pass (as "
    "reentrant activation checkpointing does), or reported its number of targets only afterwards"
)


class Folder(GradientWatcher):
    """Folds the gradients of an accumulator's microbatches, and starts the all-reduce during the last one.

    Args:
        params: The trainable parameters.
        reduction: Has their sums, and all-reduces them.
        ranks: The ranks that share each microbatch.
        add: Adds the gradients of the bucket with the given index to the sums.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        reduction: SumReduction,
        ranks: Ranks,
        add: Callable[[int, Sequence[Tensor]], None],
    ) -> None:
        self._buffer = buffer = reduction.buffer
        super().__init__(GradientHooks(params, buffer.buckets), reduction, ranks)
        self._add = add
        self._index_of = {id(p): i for i, p in enumerate(params)}
        self._memory = buffer.grad.split(buffer.sizes)
        self._folded: Expected | None = None
        """The microbatch of which some gradients are in the sums."""
        self._announced_tokens: int | None = None
        self._released: dict[int, None] = {}

    # A microbatch ----------------------------------------------------------------------------------

    def folding(self, expected: Expected | Callable[[], Expected | None]) -> AbstractContextManager[None]:
        def accept(index: int, grads: Sequence[Tensor]) -> bool:
            if grads[0].device != self._buffer.sums.device:  # its hook runs in another device's thread and stream
                return False
            if self._folded is None and callable(expected):
                self._begin(expected())
            if self._folded is None:
                return False
            self._add(index, grads)
            if overlap := self._reduction.overlap:
                overlap.release([index])
            return True

        if not callable(expected):
            self._begin(expected)
        return self.hooks.taking(accept) if self.is_enabled else nullcontext()

    def _begin(self, microbatch: Expected | None) -> None:
        if microbatch and microbatch.factor and self.is_enabled:
            self._folded = microbatch
            self._buffer.begin_term(microbatch.factor)
        if microbatch:
            self.start_overlap(microbatch)

    def discarding(self) -> AbstractContextManager[None]:
        return self.hooks.taking(lambda index, grads: True) if self.is_enabled else nullcontext()

    def parking(self) -> AbstractContextManager[None]:
        """Return a context manager for a trial backward pass, after which `verify` tells whether folding is right.

        Each `p.grad` stays set. If folding would free it, it is moved into the memory of the sums, which is possible
        only before the step's first microbatch.
        """
        if not self.hooks.frees:
            return self.discarding()
        return self.hooks.moving(self._memory) if self.is_enabled and self._buffer.is_unused else nullcontext()

    def zeros_like(self, param: Tensor) -> Tensor:
        index = self._index_of.get(id(param))
        if index is None or not (self._buffer.in_place and self.hooks.frees and self._buffer.is_unused):
            return torch.zeros_like(param)
        view = view_like(self._memory[index].data, param)  # `data` has a version counter of its own
        return torch.zeros_like(param) if view is None else view.zero_()

    def owns(self, grad: Tensor) -> bool:
        address = self._buffer.grad.untyped_storage().data_ptr()
        return grad.layout is torch.strided and local(grad).untyped_storage().data_ptr() == address

    def verify(self) -> bool:
        if not (is_intact := self.hooks.is_intact() and (self.is_enabled or not self.hooks.taken)):
            self.disable()
        return is_intact

    def disable(self) -> None:
        if self._folded or self._reduction.overlap:
            self._reduction.status[IS_INVALID] = True
        if self.is_enabled:
            self.is_enabled = False
            self.on_disabled()

    def end_microbatch(self, factor: float, tokens: int) -> Collection[int]:
        """Verify what was assumed of the current microbatch, before its other gradients are added.

        Returns:
            The buckets that were folded.
        """
        if (folded := self._folded) is None:
            self._reduction.status[HAS_UNFOLDED] |= bool(factor) or not self.is_enabled
            self._buffer.begin_term(factor)
            return ()
        if factor != folded.factor or (not tokens if folded.tokens is None else tokens != folded.tokens):
            self.disable()
        self.verify()
        self._reduction.arrivals = list(self.hooks.taken)
        self._folded = None
        return self.hooks.taken

    def reset(self) -> None:
        """Forget the current microbatch. If part of it is in the sums, they are invalid."""
        if self._folded:
            self._reduction.status[IS_INVALID] = True
        self._folded = None
        self._announced_tokens = None
        self._released = {}
        self.hooks.reset()

    # Overlap ---------------------------------------------------------------------------------------

    def start_overlap(self, last: Expected | None, own: Words | None = None, ranks: Ranks | None = None) -> bool:
        if (is_announced := super().start_overlap(last, own, ranks)) and last:
            self._announced_tokens = last.tokens
        return is_announced

    def release(self, indices: Collection[int]) -> None:
        """Let the all-reduce send these parameters' sums, to which FSDP2 has delivered the last gradient shards."""
        if not self._released.keys().isdisjoint(indices):
            self.disable()
        self._released |= dict.fromkeys(indices)
        if overlap := self._reduction.overlap:
            buckets = {i: self._buffer.buckets[i] for i in {self.hooks.bucket_of[j] for j in indices}}
            overlap.release(i for i, b in buckets.items() if all(j in self._released for j in range(b.start, b.stop)))

    def end_sharded_microbatch(self, tokens: int) -> None:
        """Verify that a sharded microbatch has the number of targets with which the all-reduce was started."""
        if self._announced_tokens not in (None, tokens):
            self.disable()
        self._reduction.status[HAS_UNFOLDED] |= not self.is_enabled
        self._reduction.arrivals = [self.hooks.bucket_of[i] for i in self._released]

    def release_all(self) -> None:
        """Let the all-reduce send all sums, because the last microbatch is complete."""
        if overlap := self._reduction.overlap:
            overlap.release(range(len(self._buffer.buckets)))
