"""What a transport needs for tensors on a GPU: NCCL that can be aborted, and copies to host memory for TCP."""

# pyright: reportPrivateImportUsage=false

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import AllToAllOptions, PrefixStore, Store, TCPStore

from outlast.core.parallel.devices import set_thread_device, side_stream


def connect_store(address: tuple[str, int], prefix: str, timeout: timedelta) -> Store:
    """Connect to a TCPStore and return a view of the keys under `prefix`."""
    return PrefixStore(prefix, TCPStore(*address, is_master=False, wait_for_workers=False, timeout=timeout))


class Nccl:
    """An NCCL process group that can be aborted at any moment.

    After an error, torch's watchdog terminates the process unless waits are blocking, in which case the wait raises
    instead. This class therefore uses blocking waits, and callers wait in a separate thread.

    Args:
        timeout: Time limit for the rendezvous.
        device: The device of the tensors.
    """

    def __init__(self, timeout: timedelta, device: torch.device) -> None:
        self.timeout = timeout
        self._device = device
        self.backend: Any = None
        """torch's process group, once `connect` has created it."""
        self._connected = False
        self._wait_stream = side_stream(device, "NCCL waits")
        self.aborted = False
        """Whether the group was aborted. Pending operations may then finish without an error but with invalid data."""

    def connect(self, store: Store, rank: int, size: int) -> None:
        """Rendezvous at `store` and connect to every peer.

        NCCL connects lazily and blocks the first sender meanwhile, so the first send happens here, in a thread that can
        be abandoned.
        """
        set_thread_device(self._device)
        with blocking_waits():
            self.backend = self._make(store, rank, size)
        self.backend.eager_connect_single_device(self._device)
        if self.aborted:
            self.abort()
            return
        with self.waiting():
            received, sent = torch.zeros(2, size, device=self._device)
            self.backend.alltoall_base(received, sent, [1] * size, [1] * size, AllToAllOptions()).wait(self.timeout)
        self._connected = True

    def waiting(self) -> AbstractContextManager[Any]:
        """Return a context manager that moves waits to a side stream, because a wait blocks the current stream too.

        If the training stream were blocked, the trainer would hang inside CUDA and not notice that a peer has died. A
        wait returns only after the data has arrived, so any stream may read it afterward.
        """
        return torch.cuda.stream(self._wait_stream) if self._wait_stream else nullcontext()

    def _make(self, store: Store, rank: int, size: int) -> Any:
        from outlast.core.parallel.torch_versions import create_backend

        return create_backend(store, rank, size, self._device, self.timeout)

    def abort(self) -> None:
        """Abort the NCCL process group, ending its pending operations. Thread-safe."""
        self.aborted = True  # set first, because waiting threads check it when they wake up
        if self._connected:
            self.backend.abort()
        elif self.backend is not None:  # torch's abort needs a lock that is held until all have connected.
            threading.Thread(target=self._abort_later, name="abort", daemon=True).start()

    def _abort_later(self) -> None:
        set_thread_device(self._device)
        with suppress(RuntimeError):  # connecting may have failed meanwhile; the outcome is not needed
            self.backend.abort()


@contextmanager
def blocking_waits() -> Iterator[None]:
    """Set `TORCH_NCCL_BLOCKING_WAIT` only for process groups created in the block.

    Blocking waits would stall training in the process groups within a replica.
    """
    before = os.environ.get(_BLOCKING, "0")
    os.environ[_BLOCKING] = "1"
    try:
        yield
    finally:
        os.environ[_BLOCKING] = before


_BLOCKING = "TORCH_NCCL_BLOCKING_WAIT"
"""torch reads this variable whenever it creates a process group."""


class PinnedCopies:
    """Copies GPU tensors to pinned host memory for the network, overlapping with computation."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def start_copies(self, tensors: Sequence[torch.Tensor]) -> tuple[list[torch.Tensor], Callable[[], None]]:
        """Start copying tensors to pinned host memory, and return the copies and a function that waits for them.

        A tensor that appears several times is copied once.
        """
        stream = side_stream(self._device, "pinned copies")
        assert stream is not None
        copies = {id(t): self.buffer_for(t) for t in tensors}
        with torch.cuda.stream(stream):
            for t in {id(t): t for t in tensors}.values():
                if t.device.type == "cuda":
                    copies[id(t)].copy_(t, non_blocking=True)
                    t.record_stream(stream)  # keep its memory from being reused during the copy
        event = stream.record_event()

        def wait() -> None:
            set_thread_device(self._device)  # a sending thread calls this
            event.synchronize()

        return [copies[id(t)] for t in tensors], wait

    def buffer_for(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a pinned buffer like `tensor`, or the tensor itself if it isn't on a GPU."""
        return (
            torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=True, device="cpu") if tensor.is_cuda else tensor
        )
