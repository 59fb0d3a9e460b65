"""Point-to-point implementations of FSDP2's all-gather and reduce-scatter for Gloo.

Gloo's all-gather needs an extra buffer and copy, and its reduce-scatter all-reduces a copy and discards all but one
part. Here each rank sends its part directly to every other rank: nothing is sent twice, and sums are in rank order.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import P2POp, ProcessGroup

_ReduceOp = dist.ReduceOp | dist.ReduceOp.RedOpType
_TIMEOUTS: dict[str, timedelta] = {}
"""Process group name -> the timeout that replaces its initial one."""


def set_timeout(group: ProcessGroup, timeout: timedelta) -> None:
    """Set a process group's timeout, both for its collectives and for this module's point-to-point transfers.

    Gloo's send and recv ignore `ProcessGroup.set_timeout`.
    """
    group.set_timeout(timeout)
    _TIMEOUTS[group.group_name] = timeout


def default_group_timeout_s() -> float:
    """Return the timeout with which a script has created the default process group, or 0 if that isn't known."""
    group: Any = dist.group.WORLD
    timeouts = [timedelta()]
    for device in group._device_types if group else ():
        with suppress(AttributeError, RuntimeError):  # torch has no public getter, and not every backend has options
            timeouts.append(group._get_backend(device).options._timeout)
    return max(timeouts).total_seconds()


class _BufferAllocator:
    """A base class with the `allocate` method that FSDP2 requires of a custom collective; FSDP2's own is private."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocate a send or receive buffer."""
        return torch.empty(*size, dtype=dtype, device=device)


class DirectAllGather(_BufferAllocator):
    """An all-gather in which each rank sends its shard directly to every other rank."""

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: ProcessGroup, async_op: bool = False
    ) -> dist.Work:
        """Start the all-gather and return a handle to wait on. The input may alias this rank's part of the output."""
        parts = list(output_tensor.chunk(group.size()))
        if parts[group.rank()].data_ptr() != input_tensor.data_ptr():
            parts[group.rank()].copy_(input_tensor)
        return PairwiseExchange([input_tensor] * group.size(), parts, group)


class DirectReduceScatter(_BufferAllocator):
    """A reduce-scatter that sums the ranks' inputs in rank order."""

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: ProcessGroup, op: _ReduceOp, async_op: bool = False
    ) -> None:
        """Run the reduce-scatter synchronously, without modifying the input."""
        assert op == dist.ReduceOp.SUM, op
        if group.size() == 1:
            output_tensor.copy_(input_tensor)
            return
        chunks = list(input_tensor.chunk(group.size()))
        parts = [torch.empty_like(output_tensor) for _ in chunks]
        parts[group.rank()] = chunks[group.rank()]
        PairwiseExchange(chunks, parts, group).wait()
        torch.add(parts[0], parts[1], out=output_tensor)
        for part in parts[2:]:
            output_tensor.add_(part)


class WeightedReduceScatter(DirectReduceScatter):
    """A reduce-scatter that first passes this rank's gradient to `weight`, which may change it in place."""

    def __init__(self, weight: Callable[[Tensor], None]) -> None:
        self._weight = weight

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: ProcessGroup, op: _ReduceOp, async_op: bool = False
    ) -> None:
        """Run the reduce-scatter. On a GPU it is the backend's, as without outlast."""
        self._weight(input_tensor)
        if input_tensor.is_cpu:
            reduce_scatter = super().__call__
        else:
            from outlast.core.parallel.torch_versions import reduce_scatter_single as reduce_scatter
        reduce_scatter(output_tensor, input_tensor, group=group, op=dist.ReduceOp.SUM)


class UnreducedScatter(_BufferAllocator):
    """A reduce-scatter that also passes each rank its shard of every rank's gradient, unsummed.

    Args:
        prepare: Maps this rank's gradient to the tensor to send.
        received: Called with FSDP2's output and the shards, [ranks, elements].
    """

    def __init__(self, prepare: Callable[[Tensor], Tensor], received: Callable[[Tensor, Tensor], None]) -> None:
        self._prepare = prepare
        self._received = received

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: ProcessGroup, op: _ReduceOp, async_op: bool = False
    ) -> None:
        """Reduce-scatter the gradient into the output, and pass the unsummed shards to the `received` callback."""
        to_send = self._prepare(input_tensor).view(group.size(), -1)
        shards = torch.empty_like(to_send)
        if to_send.device.type == "cpu":
            shards[group.rank()] = to_send[group.rank()]
            PairwiseExchange(list(to_send), list(shards), group).wait()
        else:
            dist.all_to_all_single(shards, to_send, group=group)
        output_tensor.copy_(shards.sum(0))
        self._received(output_tensor, shards)


class PairwiseExchange(dist.Work):
    """An asynchronous all-to-all: sends `to_send[r]` to, and receives `to_receive[r]` from, each other rank `r`."""

    def __init__(self, to_send: Sequence[Tensor], to_receive: Sequence[Tensor], group: ProcessGroup) -> None:
        super().__init__()
        others = [(group.rank() + i) % group.size() for i in range(1, group.size())]
        # Post the receives first, so that incoming data goes straight into its buffer.
        ops = [P2POp(dist.irecv, to_receive[r], group=group, group_peer=r) for r in others]
        ops += [P2POp(dist.isend, to_send[r], group=group, group_peer=r) for r in others]
        self._works = dist.batch_isend_irecv(ops)
        self._timeout = _TIMEOUTS.get(group.group_name, timedelta())  # zero means the group's initial timeout

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for all transfers. The process group's timeout applies, and `timeout` is ignored."""
        for work in self._works:
            work.wait(self._timeout)
        return True
