"""Helpers for models that FSDP2 shards, and for their DTensors."""

import typing
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from outlast.core.parallel import Ranks
from outlast.core.parallel.collectives import DirectAllGather, DirectReduceScatter, UnreducedScatter


def blocks(model: nn.Module) -> list[nn.Module]:
    """Return a model's blocks: the members of its outermost `nn.ModuleList`s."""
    out: list[nn.Module] = []
    for child in model.children():
        out += list(child) if isinstance(child, nn.ModuleList) else blocks(child)
    return out


def use_sum_reduction(model: nn.Module, ranks: Ranks, reduce_scatter: DirectReduceScatter | UnreducedScatter) -> None:
    """Make FSDP2 sum the ranks' gradients instead of averaging them.

    On CPUs, FSDP2 also gets the point-to-point all-gather and `reduce_scatter`. One that does more than a sum is
    installed on any device.
    """
    for module in fsdp_modules(model):
        module.set_gradient_divide_factor(1.0)
        module.set_force_sum_reduction_for_comms(True)
        if type(reduce_scatter) is not DirectReduceScatter:
            module.set_custom_reduce_scatter(typing.cast(Any, reduce_scatter))
        if ranks.device.type == "cpu":
            with suppress(ValueError):  # a block whose experts have another mesh accepts only torch's collectives
                module.set_custom_all_gather(typing.cast(Any, DirectAllGather()))
                module.set_custom_reduce_scatter(typing.cast(Any, reduce_scatter))


def reshard(model: nn.Module) -> None:
    """Free the weights that FSDP2 has all-gathered, so that the next forward pass doesn't reuse stale ones.

    This is needed after a forward pass without a backward pass.
    """
    for module in fsdp_modules(model):
        module.reshard()


def is_sharded(model: nn.Module) -> bool:
    """Return whether any of the model's parameters is sharded across ranks, even if it is all-gathered now."""
    # After a forward pass without a backward pass, FSDP2 may leave plain tensors in the place of its DTensors.
    return bool(fsdp_modules(model)) or any(isinstance(p, DTensor) for p in model.parameters())


def fsdp_parameter_ids(modules: Sequence[nn.Module]) -> set[int]:
    """Return the `id` of each parameter that FSDP2 shards."""
    wrapped = [m for module in modules for m in fsdp_modules(module) if isinstance(m, nn.Module)]
    return {id(p) for m in wrapped for p in m.parameters() if isinstance(p, DTensor)}


def fsdp_modules(model: nn.Module) -> list[FSDPModule]:
    """Return the modules of a model that FSDP2 shards."""
    return [m for m in model.modules() if isinstance(m, FSDPModule)]


# --- Shards ----------------------------------------------------------------------------------------


def local(t: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor without a copy, or a plain tensor unchanged."""
    if not isinstance(t, DTensor):
        return t
    needs_autograd = t.requires_grad or t._local_tensor.requires_grad
    return t.to_local() if needs_autograd else t._local_tensor


def detached_shard(t: Tensor) -> Tensor:
    """Return `local(t.detach())` for reading, without the cost of an operator on a DTensor."""
    return (t._local_tensor if isinstance(t, DTensor) else t).detach()


def full_tensor(t: Tensor) -> Tensor:
    """All-gather a DTensor, or return a plain tensor unchanged. All ranks call this together."""
    return t.full_tensor() if isinstance(t, DTensor) else t


def local_row_range(t: Tensor) -> tuple[int, int]:
    """Return the start and end of this rank's rows of a tensor: equal shares, rounded up, as FSDP2 shards them."""
    if not isinstance(t, DTensor):
        return 0, t.shape[0] if t.dim() else 0
    share = -(-t.shape[0] // t.device_mesh.size())
    lo = min(t.device_mesh.get_local_rank() * share, t.shape[0])
    return lo, lo + local(t).shape[0]


def from_local_like(part: Tensor, reference: Tensor) -> Tensor:
    """Wrap a local shard in a DTensor sharded like `reference`, or return it unchanged if `reference` isn't one."""
    if not isinstance(reference, DTensor):
        return part
    return DTensor.from_local(
        part,
        reference.device_mesh,
        reference.placements,
        run_check=False,
        shape=reference.shape,
        stride=reference.stride(),
    )
