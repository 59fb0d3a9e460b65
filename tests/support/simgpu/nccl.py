"""A `ProcessGroupNCCL` whose data is carried by Gloo. csrc/collectives.h handles the calls of torch.distributed."""

import os
import threading
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
from torch._C import _distributed_c10d as c10d

from simgpu.cuda_bindings import patch_torch_cuda

_UNSUPPORTED_DTYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)


class AllToAllWork:
    """An all-to-all on NCCL's own stream, which reads its input as late as NCCL may: when the caller waits for it.

    Args:
        queue: The process group's collectives.
        output: The tensor that receives the result.
        source: The tensor to send. As in torch, this object keeps it only until `wait` begins.
        start: Starts the all-to-all on Gloo, given the output and the input in host memory.
    """

    def __init__(
        self,
        queue: "CollectiveQueue",
        output: torch.Tensor,
        source: torch.Tensor,
        start: Callable[[torch.Tensor, torch.Tensor], c10d.Work],
    ) -> None:
        self._queue, self._output, self._start = queue, output, start
        self._source: torch.Tensor | None = source
        self._caller_stream = torch.cuda.current_stream(source.device)
        self._received = torch.empty_like(output, device="cpu")
        self._work: c10d.Work | None = None

    def wait(self, *timeout: timedelta) -> bool:
        """Transfer the data, and block until it has arrived, as with `TORCH_NCCL_BLOCKING_WAIT`."""
        with self._queue.lock:
            while self._work is None:
                oldest = self._queue.unsent.popleft()
                oldest._send(releases_source=oldest is self)
        self._work.wait(*timeout)
        with torch.cuda.stream(self._queue.stream):
            self._output.copy_(self._received)
        self._queue.stream.synchronize()
        return True

    def _send(self, releases_source: bool) -> None:
        """Read the input on NCCL's stream, and pass it to Gloo."""
        stream = self._queue.stream
        with torch.cuda.stream(stream):
            sent = self._source.clone()
        if releases_source:
            torch.cuda.current_stream(stream.device).wait_stream(stream)
            self._source = None
            with torch.cuda.stream(self._caller_stream):
                torch.empty(1, device=stream.device)  # a hazard if it could get the memory that is being read
        with torch.cuda.stream(stream):
            self._work = self._start(self._received, sent.cpu())


class CollectiveQueue:
    """A process group's stream, and the collectives that it has yet to send, in the order of the calls."""

    def __init__(self, device: torch.device) -> None:
        self.stream = torch.cuda.Stream(device)
        self.unsent = deque[AllToAllWork]()
        self.lock = threading.Lock()


class ProcessGroupNCCL(c10d.ProcessGroupGloo):
    """Gloo that torch registers for "cuda" alone, so that CPU tensors are rejected as they are with NCCL.

    Between groups, outlast calls `alltoall_base` on this object, which bypasses the dispatcher.
    """

    class Options:
        if torch.__version__ >= "2.15":  # outlast recognizes `nccl2` by this option
            lazy_init = False

        def __init__(self, is_high_priority_stream: bool = False) -> None:
            self.config = SimpleNamespace()
            self.split_from = None
            self._timeout = c10d._DEFAULT_PG_TIMEOUT

    def __init__(
        self, store: c10d.Store, rank: int, size: int, options: Options, device_id: torch.device | None = None
    ) -> None:
        if device_id and "SIMGPU_CHECK_BINDING" in os.environ:
            _check_binding(device_id)
        super().__init__(store, rank, size, options._timeout)
        self._queue: CollectiveQueue | None = None

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Do nothing, since Gloo has connected already."""

    def alltoall_base(self, output: torch.Tensor, source: torch.Tensor, *args: Any) -> AllToAllWork:
        _check_tensor(output)
        _check_tensor(source)
        self._queue = self._queue or CollectiveQueue(source.device)
        self._queue.stream.wait_stream(torch.cuda.current_stream(source.device))
        on_gloo = super().alltoall_base
        work = AllToAllWork(self._queue, output, source, lambda received, sent: on_gloo(received, sent, *args))
        self._queue.unsent.append(work)
        return work


def _check_binding(device: torch.device) -> None:
    """Raise the error that `nccl2` would raise in its first collective on the current GPU."""
    if device.index != (current := torch.cuda.current_device()):
        raise RuntimeError(f"ProcessGroupNCCL is bound to device {device} but is used on cuda:{current}")


def _check_tensor(tensor: torch.Tensor) -> None:
    """Raise NCCL's error for a tensor that it doesn't accept."""
    if not tensor.is_cuda:
        raise ValueError("Tensors must be CUDA and dense")
    if not tensor.is_contiguous():
        raise ValueError("Tensors must be contiguous")
    if tensor.dtype in _UNSUPPORTED_DTYPES:
        raise TypeError(f"Input tensor data type is not supported for NCCL process group: {tensor.dtype}")


def install() -> None:
    """Make NCCL available to torch.distributed."""
    patch_torch_cuda()  # this is the first step after the import of `torch.cuda`
    c10d.ProcessGroupNCCL = c10d.ProcessGroupNCCL2 = ProcessGroupNCCL
    c10d._DEFAULT_PG_NCCL_TIMEOUT = c10d._DEFAULT_PG_TIMEOUT
