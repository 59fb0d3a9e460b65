"""The replacements of `backward` and `clip_grad_norm_` in a trainer's `Accelerator`."""

from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from outlast.core.parallel.shards import full_tensor
from outlast.frameworks.interface import IntegrationRun
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.step.microbatch_computer import MicrobatchComputer
from outlast.programs.api.step import clip_by_rows
from outlast.utils.patching import replaced


class AcceleratorHooks:
    """Shows each backward pass to the run, and clips the gradient that the run has all-reduced.

    Args:
        accelerator: The trainer's accelerator.
        run: The trainer's run.
        steps: Has the open step.
        computer: Has the running microbatch.
        is_semi_sync: Whether training is semi-synchronous.
    """

    def __init__(
        self, accelerator: Any, run: IntegrationRun, steps: StepLoader, computer: MicrobatchComputer, is_semi_sync: bool
    ) -> None:
        self._accelerator = accelerator
        self._run = run
        self._steps = steps
        self._computer = computer
        self._is_semi_sync = is_semi_sync
        self._original_clip = accelerator.clip_grad_norm_
        self._original_backward = accelerator.backward

    def install(self, stack: ExitStack) -> None:
        """Replace the accelerator's methods until `stack` is closed."""
        stack.enter_context(replaced(self._accelerator, "clip_grad_norm_", self.clip))
        stack.enter_context(replaced(self._accelerator, "backward", self._backward))

    def _backward(self, *args: Any, **kwargs: Any) -> None:
        with self._computer.backward_pass():
            self._original_backward(*args, **kwargs)
        self._computer.after_backward()

    def clip(self, parameters: Iterable[Tensor], max_norm: float, norm_type: float = 2) -> Tensor:
        """Clip gradients as accelerate does. With exact accumulation, the bits are independent of the sharding."""
        step = self._steps.current
        if norm_type != 2 or step is None or not step.settled:
            return self._original_clip(parameters, max_norm, norm_type)
        if (step.skipped and not step.is_repairable) or (self._is_semi_sync and not step.weight):
            return torch.tensor(step.grad_norm, device="cpu")
        if not self._run.is_exact:
            return full_tensor(self._original_clip(parameters, max_norm, norm_type))
        self._accelerator.unscale_gradients()
        parameters = [parameters] if isinstance(parameters, Tensor) else parameters
        grads = [p.grad for p in parameters if p.grad is not None]
        return torch.tensor(clip_by_rows(grads, max_norm, self._run.ranks), device="cpu")
