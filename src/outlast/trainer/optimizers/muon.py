"""Muon for the hidden matrices, AdamW for everything else (Jordan et al. 2024, https://kellerjordan.github.io/posts/muon).

Muon's update is the orthogonalized momentum, which requires the full matrix. When the model is sharded, the matrices
are assigned to owner ranks round-robin. The other ranks send the owner their rows of the momentum in bfloat16, the
dtype of the iteration, and receive their rows of the result. Each matrix is therefore orthogonalized once per group,
with a bitwise identical result on any number of ranks. A step sends 4 bytes per element within the group, except for
the owner's rows.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.parallel.shards import local


class MuonAdamW(torch.optim.AdamW):
    """An optimizer that applies Muon to parameter groups whose `momentum` isn't None, and AdamW to the others.

    Muon's updates are scaled by 0.2 sqrt(max(rows, columns)) to match AdamW's, so that both can share one learning rate
    and weight decay (Liu et al. 2025, https://arxiv.org/abs/2502.16982).
    """

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Update the parameters. Muon runs first and clears its gradients, so AdamW skips those parameters."""
        for group in self.param_groups:
            if group["momentum"] is not None:
                self._update(group)
        return super().step(closure)

    def _update(self, group: dict[str, Any]) -> None:
        params = [p for p in group["params"] if p.grad is not None]
        size = params[0].device_mesh.size() if params and isinstance(params[0], DTensor) else 1
        for start in range(0, len(params), size):
            batch = params[start : start + size]
            for p, direction in zip(
                batch, _orthogonalize_sharded([self._nesterov(p, group["momentum"]) for p in batch], batch), strict=True
            ):
                local(p).mul_(1 - group["lr"] * group["weight_decay"])
                local(p).add_(direction, alpha=-group["lr"] * 0.2 * max(p.shape) ** 0.5)
                p.grad = None

    def _nesterov(self, p: Tensor, momentum: float) -> Tensor:
        """Update the momentum buffer, and return this rank's rows of the Nesterov momentum in bfloat16."""
        if "momentum_buffer" not in self.state[p]:
            self.state[p]["momentum_buffer"] = torch.zeros_like(p)
        assert p.grad is not None
        grad = local(p.grad)
        buffer = local(self.state[p]["momentum_buffer"])
        return grad.lerp(buffer.lerp_(grad, 1 - momentum), momentum).bfloat16()


def _orthogonalize_sharded(parts: Sequence[Tensor], params: Sequence[Tensor]) -> list[Tensor]:
    """Orthogonalize at most one matrix per rank, and return this rank's rows of each result.

    Args:
        parts: This rank's rows of each matrix, in bfloat16.
        params: The parameters that the matrices belong to.
    """
    if not isinstance(params[0], DTensor):
        return [orthogonalize(part) for part in parts]
    mesh = params[0].device_mesh
    rank = mesh.get_local_rank()
    size = mesh.size()
    group = mesh.get_group()
    owned_shape = params[rank].shape if rank < len(params) else torch.Size((0, 0))
    rows_per_rank = -(-owned_shape[0] // size)  # as FSDP2 shards them
    recv_sizes = [max(0, min(rows_per_rank, owned_shape[0] - r * rows_per_rank)) * owned_shape[1] for r in range(size)]
    send_sizes = [part.numel() for part in parts] + [0] * (size - len(parts))
    buffer = torch.cat([part.flatten() for part in parts])
    matrix = buffer.new_empty(owned_shape)
    dist.all_to_all_single(matrix.view(-1), buffer, recv_sizes, send_sizes, group)
    if matrix.numel():
        matrix = orthogonalize(matrix)
    dist.all_to_all_single(buffer, matrix.flatten(), send_sizes, recv_sizes, group)
    return [rows.view(part.shape) for rows, part in zip(buffer.split(send_sizes), parts, strict=False)]


def orthogonalize(matrix: Tensor) -> Tensor:
    """Approximate the nearest orthogonal matrix in bfloat16, with PyTorch's Newton-Schulz iteration.

    PyTorch exposes the iteration only through `torch.optim.Muon`. One step from zero, without momentum or weight decay,
    yields its result. A tall matrix is transposed first, because the optimizer would scale it.
    """
    tall = matrix.shape[0] > matrix.shape[1]
    wide = matrix.T if tall else matrix
    zero = torch.nn.Parameter(torch.zeros_like(wide, memory_format=torch.contiguous_format))
    zero.grad = -wide
    torch.optim.Muon([zero], lr=1.0, weight_decay=0.0, momentum=0.0, nesterov=False).step()
    return zero.data.T if tall else zero.data
