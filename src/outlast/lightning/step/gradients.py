"""The arithmetic on `p.grad` that is neither Lightning's nor the run's."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from outlast.lightning.hooks import has_hook
from outlast.lightning.ranks.rank_gradients import RankGradients
from outlast.lightning.step.context import StepState
from outlast.utils.patching import replaced

Gradients = list[tuple[Tensor, Tensor]]


class StepGradients:
    """Averages the shares of a multiplied batch, and handles a custom `optimizer_zero_grad` and a skipped step."""

    def __init__(self, state: StepState) -> None:
        self._state = state
        self._trainer = state.context.trainer
        self._residual: Gradients = []
        """What a custom `optimizer_zero_grad` has left of the previous step's gradient."""
        self._is_skipped = False

    def separate_residual(self, closure: Any) -> None:
        """Make a custom `optimizer_zero_grad` act on the previous step's gradient, and set aside what it leaves."""
        if not (closure._zero_grad_fn and has_hook(self._trainer, "optimizer_zero_grad")):
            return
        previous = take_gradients(self._trainer)
        zero_grad = closure._zero_grad_fn

        def zero_previous() -> None:
            closure._zero_grad_fn = zero_grad
            assign_gradients(previous)
            zero_grad()
            self._residual = take_gradients(self._trainer)

        closure._zero_grad_fn = zero_previous

    def add_residual(self) -> None:
        """Add what `separate_residual` has set aside, unless that is already done."""
        add_gradients(self._residual)
        self._residual = []

    @contextmanager
    def adding_to_share(self, i: int) -> Iterator[None]:
        """Context manager for a batch that every process computes. Shares are added and rounded as by the run."""
        batch = self._state.plan.batches[i]
        plugin = self._trainer.precision_plugin
        if batch.begins_share:
            self._shares.end_share()
        post_backward = plugin.post_backward  # it calls `on_after_backward`
        averaging = replaced(plugin, "post_backward", lambda *args: self._average_shares() or post_backward(*args))
        with averaging if batch.averages else nullcontext():
            yield
        if batch.averages:
            self._average_shares()  # if `training_step` has returned None

    @cached_property
    def _shares(self) -> RankGradients:
        return RankGradients(all_parameters(self._trainer), self._state.plan.num_shares)

    def _average_shares(self) -> None:
        if self._state.num_shares > 1:
            self._shares.average()
            self._state.num_shares = 1

    def discard_if_skipped(self) -> None:
        """Remove the gradient of a finished step whose update the run skips."""
        step = self._state.step
        self._is_skipped = bool(step.skipped and not step.is_repairable and self._state.plan.num_shared)
        if self._is_skipped:
            take_gradients(self._trainer)

    @contextmanager
    def zeros_if_skipped(self) -> Iterator[None]:
        """Context manager that gives hooks and clipping zero gradients when the step's update is being skipped."""
        is_skipped, self._is_skipped = self._is_skipped, False
        if is_skipped:
            assign_gradients([(p, torch.zeros_like(p)) for p in all_parameters(self._trainer) if p.requires_grad])
        yield
        if is_skipped:
            take_gradients(self._trainer)


def optimized_parameters(trainer: Any) -> list[Tensor]:
    """Return the parameters of a trainer's optimizers."""
    return [p for optimizer in trainer.optimizers for group in optimizer.param_groups for p in group["params"]]


def all_parameters(trainer: Any) -> list[Tensor]:
    """Return the parameters of a trainer's optimizers and module."""
    return [*dict.fromkeys([*optimized_parameters(trainer), *trainer.lightning_module.parameters()])]


def take_gradients(trainer: Any) -> Gradients:
    """Remove the gradients from a trainer's parameters, and return them."""
    return take_gradients_of(all_parameters(trainer))


def take_gradients_of(parameters: Iterable[Tensor]) -> Gradients:
    """Remove the gradients from some parameters, and return them."""
    taken = [(p, p.grad) for p in parameters if p.grad is not None]
    for p, _ in taken:
        p.grad = None
    return taken


def assign_gradients(gradients: Gradients) -> None:
    """Set each parameter's `.grad`."""
    for p, gradient in gradients:
        p.grad = gradient


def add_gradients(gradients: Gradients) -> None:
    """Add to each parameter's `.grad`, out of place."""
    for p, gradient in gradients:
        p.grad = gradient if p.grad is None else gradient + p.grad
