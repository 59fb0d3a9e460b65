"""Page-locked host memory of any size, which forked processes don't inherit."""

import ctypes
import mmap
import os
import threading
import weakref
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from outlast.utils.host.memory import MADV_HUGEPAGE

_unforked = weakref.WeakSet[mmap.mmap]()
"""The mappings that a forked child lacks."""


def allocate_pinned(num_bytes: int, device: torch.device) -> NDArray[np.uint8]:
    """Return page-locked memory, or ordinary memory if the driver rejects that, which only makes copies slower.

    torch's pinned allocator would round the size up to a power of two, and never free it.
    """
    memory = np.frombuffer(mapping := _map_unforked(num_bytes), np.uint8)
    address = memory.ctypes.data
    pid = os.getpid()

    def unpin(runtime: Any, _mapping: mmap.mmap) -> None:
        if os.getpid() == pid:
            with torch.cuda.device(device):
                runtime.cudaHostUnregister(address)

    def pin() -> None:
        with torch.cuda.device(device):
            runtime: Any = torch.cuda.cudart()
            if int(runtime.cudaHostRegister(address, num_bytes, 0)) == 0:
                weakref.finalize(memory, unpin, runtime, mapping).atexit = False  # unpin before unmapping

    # CUDA would report a failure again at the same thread's next kernel launch.
    thread = threading.Thread(target=pin, name="pin", daemon=True)
    thread.start()
    thread.join()
    return memory


def _map_unforked(num_bytes: int) -> mmap.mmap:
    """Return memory that forks omit. Linux can't share pinned pages with a child, so it would copy them at once."""
    try:
        mapping = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE)
    except OSError as e:
        raise MemoryError(f"unable to allocate {num_bytes:,} bytes of host memory") from e
    _unforked.add(mapping)
    with suppress(OSError):  # a kernel may lack either, which only costs memory or time
        mapping.madvise(mmap.MADV_DONTFORK)
        mapping.madvise(MADV_HUGEPAGE)
    return mapping


def _leak_unforked() -> None:
    """Keep a forked child from ever unmapping those addresses, which it may reuse for other memory."""
    for mapping in _unforked:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(mapping))


os.register_at_fork(after_in_child=_leak_unforked)
