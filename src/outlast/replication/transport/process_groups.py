"""Wrappers for torch's backends: Gloo bound to one address, and NCCL that can be aborted."""

# pyright: reportPrivateImportUsage=false

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed import AllToAllOptions, PrefixStore, Store, TCPStore, Work

from outlast.parallel.devices import set_thread_device, side_stream
from outlast.utils.background import DaemonThreadPool
from outlast.utils.cpu_cores import usable_cores
from outlast.utils.sockets import gloo_address

MIN_PIECE_BYTES = 1 << 18
_ALL_GATHER_TAGS = 1023 << 21
"""The first tag of `Gloo.all_gather`. Those of `Gloo.swap` are lower."""
Messages = Iterable[tuple[int, torch.Tensor]]


def connect_store(address: tuple[str, int], prefix: str, timeout: timedelta) -> Store:
    """Connect to a TCPStore and return a view of the keys under `prefix`."""
    return PrefixStore(prefix, TCPStore(*address, is_master=False, wait_for_workers=False, timeout=timeout))


class Gloo:
    """A Gloo process group that is independent of torch.distributed's default group.

    Args:
        timeout: Time limit for the rendezvous.
        threads: Where the connections are made.
        host: Local address to bind. If empty, torch chooses one, honoring `GLOO_SOCKET_IFNAME`.
        connections: The number of TCP connections to each peer.
    """

    def __init__(self, timeout: timedelta, threads: DaemonThreadPool, host: str = "", connections: int = 1) -> None:
        self.timeout, self._threads, self._connections = timeout, threads, connections
        self._address = gloo_address(host) if host else ""
        self._num_gathers = 0
        self.backends: list[Any] = []
        """One of torch's process groups for each connection, once `connect` has created them."""

    def connect(self, store: Store, rank: int, size: int) -> None:
        """Rendezvous at `store` and connect to every peer. One backend with several devices would take them in turn."""
        gloo: Any = dist.ProcessGroupGloo
        create = partial(gloo.create_device, lazy_init=False)  # backends can't share a lazy device
        names = [] if self._address else os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")
        default = partial(create, self._address) if self._address else partial(gloo.create_default_device, False)
        # A device's thread can fill two connections, but it polls 100 times per second, and takes 10 ms to stop.
        num_threads = max(1, min(self._connections // 2, usable_cores() // 4))
        devices = [[create(interface=name) for name in names if name] or [default()] for _ in range(num_threads)]

        def connect(index: int) -> Any:
            options = gloo._Options()
            options._devices, options._timeout = devices[index % num_threads], self.timeout
            return gloo(PrefixStore(str(index), cast(Any, store).clone() if index else store), rank, size, options)

        started = [self._threads.submit(partial(connect, index)) for index in range(self._connections)]
        self.backends = [future.result() for future in started]

    def swap(self, sent: Messages, received: Messages, number: int, splits: bool) -> Iterator[Work]:
        """Start sending and receiving (peer, 1-D tensor) pairs. If `splits` is set, large ones use all connections."""
        for operation, messages in (("recv", received), ("send", sent)):  # receive first, so that data lands in place
            for peer, tensor in messages:
                count = min(len(self.backends), tensor.nbytes // MIN_PIECE_BYTES) if splits else 1
                # The tag covers the size, so that pieces with other bounds than their buffers' are never delivered.
                pieces, size = (tensor.tensor_split(count), 1 + tensor.nbytes % 1021) if count > 1 else ([tensor], 0)
                for backend, piece in zip(self.backends, pieces, strict=False):
                    yield getattr(backend, operation)([piece], peer, (size << 21) + number % (1 << 21))

    def all_gather(self, own: torch.Tensor, received: Mapping[int, torch.Tensor]) -> Iterator[Work]:
        """Start sending a small tensor to each peer in `received`, and receiving theirs."""
        self._num_gathers += 1
        backend, tag = self.backends[0], _ALL_GATHER_TAGS + self._num_gathers % (1 << 21)
        for peer, buffer in received.items():
            yield backend.recv([buffer], peer, tag)
        for peer in received:
            yield backend.send([own], peer, tag)


class Nccl:
    """An NCCL process group that can be aborted at any moment.

    After an error, torch's watchdog terminates the process unless waits are blocking, in which case the wait raises
    instead. This class therefore uses blocking waits, and callers wait in a separate thread.

    Args:
        timeout: Time limit for the rendezvous.
        device: The device of the tensors.
    """

    def __init__(self, timeout: timedelta, device: torch.device) -> None:
        self.timeout, self._device = timeout, device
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
        from outlast.parallel.torch_versions import create_backend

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
        return [copies[id(t)] for t in tensors], stream.record_event().synchronize

    def buffer_for(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a pinned buffer like `tensor`, or the tensor itself if it isn't on a GPU."""
        return (
            torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=True, device="cpu") if tensor.is_cuda else tensor
        )
