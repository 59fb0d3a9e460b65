"""Chunked cross-entropy that never materializes all logits, which take 4 GB for 8192 tokens of Llama 3.

PyTorch's `linear_cross_entropy` does the same, but with bfloat16 its sum has only three significant digits.
"""

from typing import Any

import torch
from torch import Tensor

_CHUNK_LOGITS = 1 << 26
"""Number of logits computed per chunk."""


def chunked_cross_entropy(x: Tensor, weight: Tensor, targets: Tensor, ignore: int) -> Tensor:
    """Compute the summed cross-entropy of the logits `x @ weight.T`.

    Args:
        x: [B, T, dim].
        weight: [V, dim].
        targets: int64 [B, T].
        ignore: The target value to exclude from the loss.

    Returns:
        The loss in nats, an fp32 scalar. It can be backpropagated only once.
    """
    device_type = x.device.type
    mixed = torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type)
    dtype = torch.get_autocast_dtype(device_type) if mixed else x.dtype
    needs_grad = torch.is_grad_enabled() and (x.requires_grad or weight.requires_grad)
    return _ChunkedCrossEntropy.apply(x.flatten(0, 1), weight, targets.flatten(), ignore, dtype, needs_grad)


class _ChunkedCrossEntropy(torch.autograd.Function):
    """A fused output projection and cross-entropy that neither stores nor recomputes the logits.

    It computes the gradients chunk by chunk during the forward pass.
    """

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, targets: Tensor, ignore: int, dtype: torch.dtype, needs_grad: bool
    ) -> Tensor:
        total = torch.zeros((), device=x.device)
        x_grad = torch.empty_like(x) if needs_grad else x
        weight_grad = torch.zeros_like(weight, dtype=torch.float32) if needs_grad else weight
        matrix = weight.to(dtype)
        rows = max(1, _CHUNK_LOGITS // len(weight))
        for x_chunk, target, x_grad_chunk in zip(x.split(rows), targets.split(rows), x_grad.split(rows), strict=True):
            part = x_chunk.to(dtype)
            valid = (target != ignore).unsqueeze(1)
            index = target.unsqueeze(1).where(valid, 0)
            log_probs = torch.log_softmax((part @ matrix.T).float(), 1)
            target_log_probs = log_probs.gather(1, index)
            total -= target_log_probs.where(valid, 0.0).sum()
            if needs_grad:
                grad = log_probs.exp_().scatter_(1, index, target_log_probs.exp() - 1).mul_(valid).to(dtype)
                x_grad_chunk.copy_(grad @ matrix)
                weight_grad += grad.T @ part
        ctx.grads = (x_grad, weight_grad.to(weight.dtype)) if needs_grad else None
        return total

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:  # pyright: ignore[reportIncompatibleMethodOverride]
        (x_grad, weight_grad), ctx.grads = ctx.grads, None
        return x_grad.mul_(grad), weight_grad.mul_(grad), None, None, None, None
