"""Loads the compiled backend, and reads its counters. Use this only in a process that has the simulator."""

import atexit
import ctypes
import functools
import json
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from simgpu.build import ensure_libraries, is_cuda_build

_STACK_DEPTH = 20
_Handler = ctypes.CFUNCTYPE(None, ctypes.c_char_p)


class Counters(ctypes.Structure):
    """What this process has done on all its GPUs so far.

    Attributes:
        kernels: The number of kernels, copies included.
        host_waits: How often any thread has waited for a GPU, explicitly or by reading a result.
        thread_host_waits: How often the calling thread has.
        allocated_bytes: The device memory in use.
        peak_bytes: Its maximum since `torch.cuda.reset_peak_memory_stats`.
        bytes_to_host: The total size of the copies from a GPU to the host.
    """

    _fields_ = tuple(
        (name, ctypes.c_int64)
        for name in ("kernels", "host_waits", "thread_host_waits", "allocated_bytes", "peak_bytes", "bytes_to_host")
    )


@functools.cache
def backend() -> ctypes.CDLL:
    """Return the library, whose functions are at the end of csrc/simgpu.cpp."""
    return ctypes.CDLL(str(ensure_libraries() / "simgpu.so"))


def counters() -> Counters:
    """Return the current values of the counters."""
    result = Counters()
    backend().simgpu_read_counters(ctypes.byref(result))
    return result


@contextmanager
def on_host_wait(callback: Callable[[], None]) -> Iterator[None]:
    """Context manager in which each thread that waits for a GPU calls `callback`, which can inspect the stack."""
    handler = _Handler(lambda message: callback())
    backend().simgpu_set_host_wait_handler(handler)
    try:
        yield
    finally:
        backend().simgpu_set_host_wait_handler(None)


def install() -> None:
    """Register the backend with torch's dispatcher."""
    backend()  # first, because NVIDIA's libraries would otherwise load the real driver, if this host has one
    if is_cuda_build():
        ctypes.CDLL(str(ensure_libraries() / "cuda_build.so"))
    os.environ["TORCH_DISABLE_NATIVE_JIT"] = "1"  # or torch replaces some CUDA kernels with Triton's
    backend().simgpu_install()
    backend().simgpu_set_hazard_handler(_log_hazard)
    atexit.register(backend().simgpu_set_hazard_handler, None)


@_Handler
def _log_hazard(message: bytes) -> None:
    """Append a hazard and the Python stack to the log, as one line of JSON."""
    stack = "".join(traceback.format_stack(limit=_STACK_DEPTH)[:-1])
    if path := os.environ.get("SIMGPU_LOG"):
        with open(path, "ab", buffering=0) as log:  # noqa: PTH123
            log.write(f"{json.dumps({'message': message.decode(), 'stack': stack})}\n".encode())
    else:
        print(f"stream hazard: {message.decode()}\n{stack}", file=sys.stderr)
