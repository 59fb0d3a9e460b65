"""Reusable host memory for copies of tensors. Checkpoints and heals take turns with one such buffer per rank."""

import mmap
import os
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from outlast.core.gradients.numerics.tensor_hash import flat_bytes, tensor_bytes
from outlast.core.parallel.shards import local

SMALL_BYTES = 64 << 20
"""Nothing is delayed or discarded to save less host memory than this."""
_OWN_PAGES_BYTES = 4 << 20


class HostBuffer:
    """Host memory that is lent to one user at a time, and is pinned if the device is a GPU.

    A loan ends with the last reference to the lent memory, including views and tensors. So the buffer is never
    overwritten while any thread can still read it.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._pid = os.getpid()
        self._memory: NDArray[np.uint8] = np.empty(0, np.uint8)
        self._loan: Callable[[], object] = lambda: None
        self._lock = threading.Lock()
        self.growth_s = 0.0
        """The total seconds that growing has taken, which later loans don't pay again."""

    @property
    def is_small(self) -> bool:
        """Whether a second buffer of this size costs less than waiting for this one."""
        return len(self._memory) < SMALL_BYTES

    @property
    def is_lent(self) -> bool:
        """Whether anything still refers to the last loan."""
        return self._loan() is not None

    def reserve(self, num_bytes: int) -> None:
        """Grow the buffer in the background and touch its pages, since page faults can take longer than a copy."""

        def grow() -> None:
            with self._lock, suppress(MemoryError):  # `borrow` reports the error if memory is still short
                if num_bytes > len(self._memory) and not self.is_lent:
                    self._grow(num_bytes)
                    self._memory[:: mmap.PAGESIZE] = 0

        threading.Thread(target=grow, name="host buffer", daemon=True).start()

    def borrow(self, num_bytes: int) -> memoryview:
        """Return uninitialized memory: this buffer if it is free, or else a temporary one."""
        if os.getpid() != self._pid:  # a forked child has no pinned memory
            return allocate_buffer(num_bytes)
        with self._lock:
            if self.is_lent:
                return allocate_buffer(num_bytes)
            if num_bytes > len(self._memory):
                self._grow(num_bytes)
            lent = self._memory[:num_bytes]
            self._loan = weakref.ref(lent)
            return lent.data  # whatever derives from a memoryview keeps `lent` alive, which an array's views don't

    def wait_until_free(self, timeout_s: float) -> None:
        """Wait until the current loan has ended, or the time is up."""
        until = time.monotonic() + timeout_s
        while self.is_lent and time.monotonic() < until:
            time.sleep(0.005)

    def _grow(self, num_bytes: int) -> None:
        self._memory = np.empty(0, np.uint8)  # frees the old memory first
        started = time.perf_counter()
        if self._device.type == "cuda":
            from outlast.core.checkpoint.pinned_memory import allocate_pinned  # only a GPU needs it

            self._memory = allocate_pinned(num_bytes, self._device)
        else:
            self._memory = np.empty(num_bytes, np.uint8)
        self.growth_s += time.perf_counter() - started


def allocate_buffer(num_bytes: int) -> memoryview:
    """Return new, uninitialized host memory."""
    return np.empty(num_bytes, np.uint8).data  # uses huge pages if available


def temporary_like(t: Tensor) -> Tensor:
    """Return an uninitialized tensor like a given one, which returns its host memory to the system when it is freed.

    malloc would retain that memory, and a checkpoint's buffer can't reuse it if that is larger, or is pinned.
    """
    if type(t) is not Tensor or not t.is_cpu or t.nbytes < _OWN_PAGES_BYTES:
        return t
    pages = mmap.mmap(-1, t.untyped_storage().nbytes(), mmap.MAP_PRIVATE)
    return torch.frombuffer(pages, dtype=t.dtype).as_strided(t.shape, t.stride())


def shard_bytes(tensors: Mapping[str, Tensor]) -> int:
    """Return the total size of this rank's shards of the tensors."""
    return sum(local(t).nbytes for t in tensors.values())


def copy_to_host(
    tensors: Mapping[str, Tensor], memory: memoryview, in_background: bool = False
) -> dict[str, memoryview]:
    """Copy this rank's shards into `memory`, without gaps and in row-major order, and return each one's bytes.

    The GIL isn't held for long, however large they are. A copy from a GPU uses the current stream, and is complete on
    return.

    Args:
        tensors: They must not change during the copy.
        memory: At least `shard_bytes(tensors)` bytes.
        in_background: Whether training continues meanwhile, and so needs torch's CPU threads.
    """
    parts = dict[str, memoryview]()
    offset = 0
    uses_threads = not in_background and torch.get_num_threads() > 1
    for name, t in tensors.items():
        shard = local(t)
        part = parts[name] = memory[offset : offset + shard.nbytes]
        offset += len(part)
        if not part:
            continue
        if shard.is_cuda or uses_threads:
            torch.frombuffer(part, dtype=torch.uint8).copy_(flat_bytes(shard.detach()))
        else:
            np.copyto(np.frombuffer(part, np.uint8), np.frombuffer(tensor_bytes(shard), np.uint8))
    return parts
