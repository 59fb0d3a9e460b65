"""Conversion between sharded and full tensors, for exchanging state between groups with different numbers of ranks."""

from collections.abc import Iterator, Mapping

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor, distribute_tensor

from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import full_tensor, local


class FullStateView(Mapping[str, Tensor]):
    """A view of a sharded state that all-gathers each tensor on access. All ranks must access the same tensors."""

    def __init__(self, state: Mapping[str, Tensor]) -> None:
        self._state = state

    def __getitem__(self, name: str) -> Tensor:
        return full_tensor(self._state[name].detach())

    def __iter__(self) -> Iterator[str]:
        return iter(self._state)

    def __len__(self) -> int:
        return len(self._state)


def gather(state: Mapping[str, Tensor], ranks: Ranks) -> dict[str, Tensor]:
    """Gather an unsharded state into rank 0's host memory. The other ranks get an empty dictionary."""
    out: dict[str, Tensor] = {}
    for name, t in FullStateView(state).items():
        if ranks.rank == 0:
            out[name] = t.cpu()
    return out


def distribute_(into: Tensor, value: Tensor | None, ranks: Ranks) -> None:
    """Copy a full tensor from rank 0 into each rank's shard or replica of it.

    Args:
        into: The destination, sharded or replicated.
        value: The full tensor on rank 0. Its contents are ignored on the other ranks.
        ranks: The ranks of this group, which all call this together.
    """
    shard = local(into)
    if ranks.size == 1:
        assert value is not None
        shard.copy_(value)
        return
    if value is None:
        value = torch.empty(into.shape, dtype=into.dtype, device="cpu")
    value = value.to(shard.device, into.dtype)
    if isinstance(into, DTensor):
        shard.copy_(distribute_tensor(value, into.device_mesh, into.placements).to_local())
    else:
        value = value.contiguous()
        # A script's default process group may support only NCCL.
        dist.broadcast(value, 0, ranks.group if value.is_cpu else None)
        shard.copy_(value)
