"""Manual optimization, in which `training_step` runs the backward passes and the optimizers itself."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from outlast.lightning.state import DeferredState
from outlast.lightning.step.context import FitContext, StateReplaced
from outlast.programs.api.step import Step
from outlast.utils.patching import replaced

NOTICE = (
    "automatic_optimization is False, so every group computes every batch: more groups add fault tolerance, but no "
    "speed. A step is one batch, and its loss is the sum of the previous batch's manual_backward losses"
)


class ManualSteps(DeferredState):
    """Makes each batch one step of the run, in which the whole `training_step` is a part of the update.

    Graphs may cross optimizer steps there, so the work can't be divided. The step's only microbatch has no gradient.
    It carries the side values, and the previous batch's loss for the run's log.

    Args:
        trainer: Lightning's trainer.
    """

    _outlast_label = "Manual"

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loss: Tensor | float = 0.0
        super().__init__()

    def read(self) -> dict[str, Any]:
        """Return the sum of the last batch's losses. It is 0 if it isn't finite, which would skip a step."""
        return {"loss": loss if math.isfinite(loss := float(self._loss)) else 0.0}

    def write(self, values: Mapping[str, Any]) -> None:
        """Restore the last batch's loss."""
        self._loss = values["loss"]

    @contextmanager
    def watching_losses(self) -> Iterator[None]:
        """Context manager that adds up the losses that are passed to `manual_backward`."""
        plugin = self._trainer.precision_plugin
        original: Callable[..., Tensor] = plugin.pre_backward

        def pre_backward(tensor: Tensor, module: Any) -> Tensor:
            self._loss = tensor.detach().float().mean() + self._loss
            return original(tensor, module)

        with replaced(plugin, "pre_backward", pre_backward):
            yield

    def exchange(self, context: FitContext, step: Step, index: int) -> None:
        """Agree with the other groups on the step of the batch at `index`, before any hook has seen the batch.

        Raises:
            StateReplaced: This group has left the step to its peers.
        """
        loss = self.state_dict()["loss"]
        self._loss = 0.0
        gradients = {p: p.grad for p in self._trainer.lightning_module.parameters()}
        for p in gradients:
            p.grad = None
        for microbatch in step:
            microbatch.count(loss, 1)
            microbatch.values["index"] = index
            context.attach(microbatch.values, index)
        for p, gradient in gradients.items():
            p.grad = gradient
        if step.is_replaced:
            raise StateReplaced
        context.reader.receive(step.values)
        context.clock.tick(step.values)
