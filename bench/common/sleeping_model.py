"""A model that sleeps instead of computing, but has realistic gradients."""

import math
import time
from typing import Any

import torch
from torch import Tensor, nn

GRADIENT_SCALE = 1e-3
STRIDE = 7919  # a prime, so that the gradients' offsets into the noise don't repeat


class SleepingLayer(torch.autograd.Function):
    """An identity function that takes `duration_s` in its two passes, and gives its weight a prescribed gradient."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, gradient: Tensor, duration_s: float) -> Tensor:
        ctx.gradient, ctx.duration_s = gradient, duration_s
        time.sleep(duration_s / 3)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None, None]:
        until = time.monotonic() + ctx.duration_s * 2 / 3
        gradient = ctx.gradient * grad_outputs[0]
        time.sleep(max(0.0, until - time.monotonic()))
        return grad_outputs[0], gradient, None, None


class SleepingModel(nn.Module):
    """A model whose gradient depends only on the microbatch's number.

    Each gradient is another window into one tensor of noise. That is much cheaper than drawing it, and the values that
    are summed for an element are still independent, which matters to lossless compression. The loss isn't divided by
    the number of microbatches, since that could fill the low bits that mixed precision leaves empty.
    """

    def __init__(self, layers: int, layer_size: int, dtype: torch.dtype, compute_dtype: torch.dtype) -> None:
        super().__init__()
        self.weights = nn.ParameterList(
            torch.zeros(layer_size, dtype=dtype).view(-1, math.gcd(layer_size, 2048)) for _ in range(layers)
        )
        noise = GRADIENT_SCALE * torch.randn(2 * layer_size, generator=torch.Generator().manual_seed(0))
        self.noise = noise.to(compute_dtype).to(dtype)

    def forward(self, number: int, duration_s: float) -> Tensor:
        """Return the loss of a microbatch, numbered from the start of the run."""
        loss: Any = torch.ones(())
        for index, weight in enumerate(self.weights, number * len(self.weights)):
            offset = index * STRIDE % weight.numel()
            gradient = self.noise[offset : offset + weight.numel()].view_as(weight)
            loss = SleepingLayer.apply(loss, weight, gradient, duration_s / len(self.weights))
        return loss
