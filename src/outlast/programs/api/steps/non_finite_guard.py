"""Keeps a gradient that isn't finite from the optimizers, unless the script repairs it, as with `nan_to_num_`."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from outlast.config.context import remedies
from outlast.core.parallel.shards import local
from outlast.programs.api.adapters.loss_scaling import stored_values
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import Step
from outlast.programs.state.unapplied_gradients import parameter_ids


class NonFiniteGuard:
    """Decides for each optimizer, as a `GradScaler` does, whether it gets the gradient of a step that had a bad one."""

    def __init__(self, loop: CustomLoop) -> None:
        self._loop = loop
        self._step: Step | None = None
        """The step whose update is being guarded."""
        self._reason = ""
        self._is_lost = False
        self._has_withheld = False

    @property
    def is_possible(self) -> bool:
        """Whether all ranks see the same optimizers step. The stages of a mesh may not, and some scripts have none."""
        return bool(self._loop.objects.optimizers) and not self._loop.engine.ranks.layout

    @contextmanager
    def watching_optimizers(self) -> Iterator[None]:
        """Context manager for a run. It can't be limited to an update, which may begin in an optimizer's closure."""
        with register_optimizer_step_pre_hook(self._before_step):
            yield

    @contextmanager
    def guarding(self, step: Step, is_lost: bool) -> Iterator[None]:
        """Context manager for the update of a skipped step. It clears `step.skipped` if the gradient gets repaired.

        Args:
            step: The step.
            is_lost: Whether the gradient is unknown, because integer sums can't hold it. The script then sees NaNs.
        """
        if is_lost:
            for p in self._loop.gradients.params:
                p.grad = torch.full_like(p, math.nan)
        self._step = step
        self._reason = step.skipped or ""
        self._is_lost = is_lost
        self._has_withheld = False
        step.is_repairable = True
        try:
            yield
        finally:
            self._step = None
            step.is_repairable = False
            if step.skipped:  # an optimizer that hasn't stepped would carry its gradient over
                self._loop.engine.clear_gradients()

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        has_closure = True
        if callable(kwargs.get("closure")):
            kwargs = kwargs | {"closure": self._checked(optimizer, kwargs["closure"])}
        elif len(args) > 1 and callable(args[1]):  # the first is the optimizer
            args = (args[0], self._checked(optimizer, args[1]), *args[2:])
        else:
            has_closure = False
        # A framework runs its hooks in the closure, whereas a script's optimizer may use the gradient before that.
        if not (has_closure and self._loop.objects.front_end.has_fixed_loop):
            self._check(optimizer)
        return args, kwargs

    def _checked(self, optimizer: Optimizer, closure: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            loss = closure(*args, **kwargs)
            self._check(optimizer)
            return loss

        return call

    def _check(self, optimizer: Optimizer) -> None:
        """Remove an optimizer's gradients unless all are finite, since it skips a parameter without one."""
        step = self._step
        loop = self._loop
        if step is None or parameter_ids([optimizer]).isdisjoint(parameter_ids(loop.objects.optimizers)):
            return
        params = [p for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        if not params:
            return
        is_finite = not loop.engine.ranks.any(not all(_is_finite(p.grad) for p in params))
        if is_finite and self._is_lost:
            loop.reject_difference(
                "the script repairs a gradient that isn't finite, but exact accumulation can't sum one, so that update "
                f"would be skipped: pass {remedies.option('exact', False)}, in a new run"
            )
        if self._is_lost or not is_finite:
            self._has_withheld = True
            for p in params:
                p.grad = None
        step.skipped = self._reason if self._has_withheld else None


def _is_finite(grad: Tensor) -> bool:
    return bool(stored_values(local(grad)).isfinite().all())
