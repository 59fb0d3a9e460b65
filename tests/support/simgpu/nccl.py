"""A `ProcessGroupNCCL` whose data is carried by Gloo. csrc/collectives.h handles the calls of torch.distributed."""

from collections.abc import Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
from torch._C import _distributed_c10d as c10d

from simgpu.cuda_bindings import patch_torch_cuda

_UNSUPPORTED_DTYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)


class StagedWork:
    """A collective on host copies, whose result reaches the device tensors when the caller waits for it."""

    def __init__(self, work: c10d.Work, outputs: Sequence[torch.Tensor], copies: Sequence[torch.Tensor]) -> None:
        self._work = work
        self._pending = [*zip(outputs, copies, strict=True)]

    def is_completed(self) -> bool:
        return self._work.is_completed()

    def wait(self, *timeout: timedelta) -> bool:
        self._work.wait(*timeout)
        while self._pending:
            output, copy = self._pending.pop()
            output.copy_(copy)
        return True


class ProcessGroupNCCL(c10d.ProcessGroupGloo):
    """Gloo that torch registers for "cuda" alone, so that CPU tensors are rejected as they are with NCCL.

    The collectives that outlast calls on this object bypass the dispatcher, so they copy their tensors to the host.
    """

    class Options:
        def __init__(self, is_high_priority_stream: bool = False) -> None:
            self.config = SimpleNamespace()
            self.split_from = None
            self._timeout = c10d._DEFAULT_PG_TIMEOUT

    def __init__(self, store: c10d.Store, rank: int, size: int, options: Options) -> None:
        super().__init__(store, rank, size, options._timeout)

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Do nothing, since Gloo has connected already."""

    def allreduce(self, tensors: Sequence[torch.Tensor], options: Any) -> StagedWork:
        copies = [*map(_to_host, tensors)]
        return StagedWork(super().allreduce(copies, options), tensors, copies)

    def alltoall_base(self, output: torch.Tensor, source: torch.Tensor, *args: Any) -> StagedWork:
        copy = _to_host(output)
        return StagedWork(super().alltoall_base(copy, _to_host(source), *args), [output], [copy])


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of a tensor that NCCL accepts, or raise NCCL's error."""
    if not tensor.is_cuda:
        raise ValueError("Tensors must be CUDA and dense")
    if not tensor.is_contiguous():
        raise ValueError("Tensors must be contiguous")
    if tensor.dtype in _UNSUPPORTED_DTYPES:
        raise TypeError(f"Input tensor data type is not supported for NCCL process group: {tensor.dtype}")
    return tensor.cpu()


def install() -> None:
    """Make NCCL available to torch.distributed."""
    patch_torch_cuda()  # this is the first step after the import of `torch.cuda`
    c10d.ProcessGroupNCCL = ProcessGroupNCCL
    c10d._DEFAULT_PG_NCCL_TIMEOUT = c10d._DEFAULT_PG_TIMEOUT
