"""Observes what a script does in a step: its items, its backward passes and its updates. Changes none of them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from outlast.core.parallel.shards import local
from outlast.programs.loops.backward_passes import BackwardPass, reporting_backward_passes
from outlast.programs.loops.step_recorder import StepRecorder


class StepObserver:
    """Collects the observations of the open step. Unless that is recorded, it never waits for a GPU.

    Args:
        scalers: The script's loss scalers.
        recorder: Gets the observations too, in the steps that it records.
        is_manual: Whether the script updates its weights without `torch.optim`, so that each backward pass counts.
        get_loss_scale: Returns the factor by which anything but those scalers has multiplied the loss.

    Attributes:
        has_updated: Whether the step is complete, once a loop asks for its next item.
        optimizers: The optimizers that have made an update in the step.
        num_updates: How many updates this process has made.
    """

    def __init__(
        self,
        scalers: Sequence[GradScaler],
        recorder: StepRecorder,
        is_manual: bool,
        get_loss_scale: Callable[[], float],
    ) -> None:
        self._get_loss_scale = get_loss_scale
        self._is_manual = is_manual
        enabled = [each for each in scalers if each.is_enabled()]
        self._scaler = enabled[0] if len(enabled) == 1 else None
        self._recorder = recorder
        self.num_updates = 0
        self.clear()

    def clear(self) -> None:
        """Begin a new step."""
        self.has_updated = False
        self.optimizers: list[Optimizer] = []
        self._losses: list[Tensor] = []
        self._rates: list[Any] = []

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which the script is observed."""
        with reporting_backward_passes(self._on_backward), register_optimizer_step_post_hook(self._on_step):
            yield

    @property
    def loss(self) -> Tensor | None:
        """The sum of the step's losses, which is their mean if the script divides them for its accumulation."""
        losses = [each for each in self._losses if each.device == self._losses[0].device]
        return torch.stack(losses).sum() if len(losses) > 1 else next(iter(losses), None)

    @property
    def learning_rate(self) -> float | None:
        """The first learning rate of the step, unless it is a tensor, which may be on a GPU."""
        return float(self._rates[0]) if self._rates and not isinstance(self._rates[0], Tensor) else None

    def _on_backward(self, backward: BackwardPass) -> None:
        if not (backward.assigns_gradients or self._is_manual):  # it is then part of the loss, as a gradient penalty is
            return
        if self._is_manual:
            self._note_update()
        if len(backward.roots) == 1 and backward.roots[0].numel() == 1 and backward.roots[0].is_floating_point():
            self._note_loss(backward.roots[0])

    def _note_update(self) -> None:
        self.has_updated = True
        self.num_updates += 1

    def _note_loss(self, loss: Tensor) -> None:
        value = local(loss.detach()).reshape(()).to(torch.float32, copy=True)  # the script may edit its own in place
        scale = self._scaler._scale if self._scaler else None  # `get_scale` would wait for the GPU
        self._losses.append(value if scale is None else value / scale.to(value.device))
        if self._recorder.is_recording:
            self._recorder.note_loss(loss, self._losses[-1])
        other_scale = self._get_loss_scale()
        if other_scale != 1:
            self._losses[-1] = self._losses[-1] / other_scale

    def _on_step(self, optimizer: Optimizer, *_: object) -> None:
        self._note_update()
        self.optimizers.append(optimizer)
        rates = [group["lr"] for group in optimizer.param_groups if group.get("lr") is not None]
        self._rates += rates
        if self._recorder.is_recording:
            self._recorder.note_rates(rates)
