"""The sum of a share's microbatches so far, and the ways in which the next microbatch is added to it.

Usually autograd adds it (`AutogradAddition`). If `p.grad` must hold only that microbatch, it is added after its
backward pass (`SeparateAddition`). The two round alike unless a microbatch adds to one `p.grad` twice. If another group
has the share's earlier microbatches, the all-reduce adds it (`LaterPiece`).
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from outlast.core.gradients.float.factors import is_close, rescaling
from outlast.core.gradients.float.pieces import Obstacle
from outlast.core.gradients.float.share_watcher import ShareWatcher, version_of
from outlast.core.gradients.numerics.flat_gradients import scale_


class RunningShare:
    """The gradients of the microbatches that this rank has computed since its last term.

    Args:
        params: The trainable parameters.
        weighted: The indices of those whose gradients have `factor`. FSDP2 weights the others in each backward pass.

    Attributes:
        grads: The sum of each parameter's gradients.
        factor: The factor of those sums; see `factors.py`.
        count: The number of microbatches, including padding.
        announced_factor: If the sums are those of a later piece, the factor to which the all-reduce brings the share
            before it adds them; see `Piece`. A microbatch that is added separately counts as having announced its own.
        obstacle: Why those sums can't be used as a later piece.
    """

    def __init__(self, params: Sequence[Tensor], weighted: Sequence[int]) -> None:
        self.params = params
        self.weighted = weighted
        self.grads: list[Tensor | None] = [None] * len(params)
        self.factor = 0.0
        self.count = 0
        self.announced_factor = 0.0
        self.obstacle = Obstacle.NONE

    def assign_gradients(self) -> None:
        """Set each `p.grad` to its sum."""
        for p, grad in zip(self.params, self.grads, strict=True):
            p.grad = grad


class SeparateAddition:
    """A microbatch that starts from empty gradients, which are added to the share afterwards.

    Args:
        share: The share.
        watcher: Watches `p.grad` during the microbatch.
    """

    def __init__(self, share: RunningShare, watcher: ShareWatcher) -> None:
        self._share = share
        self._watcher = watcher

    def has_gradients(self) -> bool:
        """Return whether the microbatch has produced any gradient so far."""
        return any(grad is not None for grad in _weighted_gradients(self._share, self._watcher))

    def change_factor(self, previous: float | None, factor: float) -> None:
        """Bring the microbatch's gradients so far to the factor of its next backward pass."""
        if (multiplier := rescaling(previous or 0.0, factor)) != 1:
            scale_(_weighted_gradients(self._share, self._watcher), multiplier)

    def finish(self, factor: float, copies: bool) -> None:
        """Move each `p.grad` into the share. `copies` is set if the script may write to those tensors again."""
        share = self._share
        grads = [p.grad for p in share.params]
        if not factor:
            for i in share.weighted:
                grads[i] = None
        if (multiplier := rescaling(share.factor, factor)) != 1:
            scale_([share.grads[i] for i in share.weighted], multiplier)
        share.factor = factor or share.factor
        share.announced_factor = factor
        for i, (p, total, grad) in enumerate(zip(share.params, share.grads, grads, strict=True)):
            p.grad = grads[i] = None  # which frees each gradient as soon as it is added
            if grad is not None:
                share.grads[i] = grad.clone() if total is None and copies else _add(total, grad)


class AutogradAddition:
    """A microbatch whose `p.grad` starts from the share's sum, so that autograd adds to it as without outlast.

    Args:
        share: The share, whose gradients this assigns to the parameters.
        watcher: Watches `p.grad` during the microbatch.
        on_late_factor: Called if the microbatch has added gradients with another factor than the share's, because it
            reported its own too late. The sum is then wrong.
    """

    def __init__(self, share: RunningShare, watcher: ShareWatcher, on_late_factor: Callable[[], None]) -> None:
        self._share = share
        self._watcher = watcher
        self._on_late_factor = on_late_factor
        share.assign_gradients()
        self._initial_versions = self._versions()

    def _versions(self) -> list[tuple[int, ...] | None]:
        return [version_of(grad) for grad in _weighted_gradients(self._share, self._watcher)]

    def has_gradients(self) -> bool:
        """Return whether the microbatch has added to any gradient so far."""
        return self._versions() != self._initial_versions

    def change_factor(self, previous: float | None, factor: float) -> None:
        """Bring the share to the factor of the backward pass that is about to add to it."""
        multiplier, self._share.factor = rescaling(self._share.factor, factor), factor
        if multiplier == 1:
            return
        has_gradients = self.has_gradients()
        if has_gradients and previous is None:
            self._on_late_factor()
        scale_(_weighted_gradients(self._share, self._watcher), multiplier)
        if not has_gradients:
            self._initial_versions = self._versions()

    def finish(self, factor: float, copies: bool) -> None:
        """Take the sums back from `p.grad`, where autograd may have replaced them. Nothing needs to be copied."""
        share = self._share
        share.factor = share.factor or factor
        if not (factor and is_close(share.factor, factor)) and self.has_gradients():
            self._on_late_factor()
        share.grads = [p.grad for p in share.params]


class LaterPiece(SeparateAddition):
    """A microbatch that autograd would add to a share of which this group has no running sum; see `pieces.py`.

    It starts from empty gradients too, and records what the all-reduce needs to reproduce `AutogradAddition`, or
    why that is impossible.

    Args:
        share: An empty share, which receives the microbatch.
        watcher: Watches `p.grad` during the microbatch.
        on_late_factor: As for `AutogradAddition`.
    """

    def __init__(self, share: RunningShare, watcher: ShareWatcher, on_late_factor: Callable[[], None]) -> None:
        super().__init__(share, watcher)
        self._on_late_factor = on_late_factor
        self._first_factor = self._last_factor = 0.0
        self._versions: dict[int, tuple[int, ...] | None] = {}
        """The version of each gradient when the backward pass produced it."""

    def on_gradient(self, index: int) -> None:
        """Record that a backward pass has added to the gradient of the parameter with this index."""
        if index in self._versions:
            self._reject(Obstacle.ADDS_TWICE)
        with self._watcher.paused():
            self._versions[index] = version_of(self._share.params[index].grad)

    def on_use(self) -> None:
        """Record that the program has read or assigned a `p.grad`, where it would have found the share's sum."""
        self._reject(Obstacle.USES_GRADIENT)

    def change_factor(self, previous: float | None, factor: float) -> None:
        is_late = not self._first_factor and self.has_gradients()
        if is_late or rescaling(self._last_factor, factor) != 1:
            self._reject(Obstacle.CHANGES_WEIGHT)
        self._first_factor = self._first_factor or factor
        self._last_factor = factor
        super().change_factor(previous, factor)

    def finish(self, factor: float, copies: bool) -> None:
        share = self._share
        share.grads = [p.grad for p in share.params]
        share.factor = self._last_factor or factor
        share.announced_factor = self._first_factor
        if not (factor and is_close(share.factor, factor)) and self.has_gradients():
            self._on_late_factor()
        if any(version_of(grad) != self._versions.get(i) for i, grad in enumerate(share.grads)):
            self._reject(Obstacle.USES_GRADIENT)

    def _reject(self, obstacle: Obstacle) -> None:
        if self._share.obstacle is Obstacle.NONE:  # the first is the cause of the others
            self._share.obstacle = obstacle


def _weighted_gradients(share: RunningShare, watcher: ShareWatcher) -> list[Tensor | None]:
    with watcher.paused():
        return [share.params[i].grad for i in share.weighted]


def _add(total: Tensor | None, grad: Tensor) -> Tensor:
    """Return the sum of two gradients, computed as autograd does."""
    if total is None:
        return grad
    return total.add_(grad) if total.layout is torch.strided else grad + total
