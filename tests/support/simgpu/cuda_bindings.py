"""The functions and classes that a CUDA build has in `torch._C`, on which `torch.cuda` is built.

This module is imported while torch is, just before `torch.cuda`, so at first only `torch._C` is complete.
"""

import ctypes
import functools
import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import _C

from simgpu.library import backend, counters

TOTAL_MEMORY = 2 << 30
"""The size that is reported, but not enforced. It is small because `outlast check` fills it."""
_CUDA_DEVICE_TYPE = 1
_CUDA_SUCCESS = 0


# --- Devices ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class DeviceProperties:
    """The properties of an A100, except for the name and the memory."""

    uuid: str
    name: str = "Simulated GPU"
    total_memory: int = TOTAL_MEMORY
    major: int = 8
    minor: int = 0
    multi_processor_count: int = 108
    max_threads_per_multi_processor: int = 2048
    regs_per_multiprocessor: int = 65536
    warp_size: int = 32
    L2_cache_size: int = 40 << 20
    gcnArchName: str = ""


MODELS = {
    "": {},
    "H100": {"name": "Simulated H100 SXM", "major": 9, "multi_processor_count": 132},
    "H100-PCIe": {"name": "Simulated H100 PCIe", "major": 9, "multi_processor_count": 114},
}
"""The models that `SIMGPU_MODELS` can list, separated by commas. A host's GPUs have them in turn."""


def _properties(name: str) -> DeviceProperties:
    """Return the properties of the GPU that has this name in `CUDA_VISIBLE_DEVICES`."""
    models = os.environ.get("SIMGPU_MODELS", "").split(",")
    return DeviceProperties(f"simulated-{name}", **MODELS[models[int(name) % len(models) if name.isdigit() else 0]])


def _device_count() -> int:
    return backend().simgpu_initialize_driver()


def _initialize() -> None:
    """Do what `torch.cuda.init` leaves to C++."""
    if not _device_count():
        raise RuntimeError("No CUDA GPUs are available")
    _register_out_dtype_kernels()
    names = os.environ["CUDA_VISIBLE_DEVICES"].split(",") if "CUDA_VISIBLE_DEVICES" in os.environ else range(8)
    torch.cuda._get_device_properties = lambda index: _properties(str(names[index]))
    torch.cuda.default_generators = tuple(torch.Generator(f"cuda:{index}") for index in range(_device_count()))
    for index, generator in enumerate(torch.cuda.default_generators):
        generator.seed()
        backend().simgpu_set_default_generator(index, ctypes.c_void_p(generator._cdata))


def _get_device() -> int:
    torch.cuda._lazy_init()
    return backend().simgpu_get_device()


def _exchange_device(index: int) -> int:
    """Make a GPU the current one and return the previous one. A negative index changes nothing."""
    if index < 0:
        return -1
    previous = _get_device()
    if index >= _device_count():
        raise RuntimeError("CUDA error: invalid device ordinal")
    backend().simgpu_set_device(index)
    return previous


# --- Streams ---------------------------------------------------------------------------------------


class StreamBase(_C.Stream):
    """The base class of `torch.cuda.Stream`."""

    priority = 0

    def __new__(cls, priority: int = 0, **ids: int) -> "StreamBase":
        return super().__new__(cls, **(ids or {"device": torch.device("cuda", _get_device())}))

    @property
    def cuda_stream(self) -> int:
        return self.stream_id


class EventBase(_C.Event):
    """The base class of `torch.cuda.Event`."""

    cuda_event = 0

    def __new__(cls, external: bool = False, **options: bool) -> "EventBase":
        return super().__new__(cls, device="cuda", **options)

    def elapsed_time(self, end: "EventBase") -> float:
        """Return the milliseconds until another event. The inherited method accepts no subclass."""
        if not (self.event_id and end.event_id):
            raise RuntimeError("Both events must be recorded before calculating elapsed time.")
        elapsed_ms = backend().simgpu_elapsed_ms
        elapsed_ms.restype = ctypes.c_double
        milliseconds = elapsed_ms(ctypes.c_void_p(self.event_id), ctypes.c_void_p(end.event_id))
        if math.isnan(milliseconds):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return milliseconds


class GraphBase:
    """The base class of `torch.cuda.CUDAGraph`."""

    def __new__(cls, *args: Any, **options: Any) -> NoReturn:
        raise NotImplementedError("the simulated GPU has no CUDA graphs")


def _get_current_stream(index: int) -> tuple[int, int, int]:
    stream = _C._accelerator_getStream(index)
    return stream.stream_id, stream.device_index, stream.device_type


# --- Memory ----------------------------------------------------------------------------------------


class Runtime:
    """The part of the CUDA runtime that `torch.cuda.cudart` exposes."""

    def cudaHostRegister(self, address: int, num_bytes: int, flags: int) -> int:
        backend().simgpu_register_pinned(ctypes.c_void_p(address), ctypes.c_size_t(num_bytes))
        return _CUDA_SUCCESS

    def cudaHostUnregister(self, address: int) -> int:
        backend().simgpu_unregister_pinned(ctypes.c_void_p(address))
        return _CUDA_SUCCESS

    def cudaMemGetInfo(self, index: int) -> tuple[int, int]:
        return TOTAL_MEMORY - counters().allocated_bytes, TOTAL_MEMORY


def _memory_stats(index: int) -> dict[str, Any]:
    """Return the allocator's statistics. They cover all GPUs, and nothing is cached."""
    now = counters()
    sizes = {"all": {"current": now.allocated_bytes, "peak": now.peak_bytes, "allocated": 0, "freed": 0}}
    kinds = ("allocated_bytes", "reserved_bytes", "active_bytes", "requested_bytes")
    return dict.fromkeys(kinds, sizes) | {"num_alloc_retries": 0, "num_ooms": 0}


def _new_storage(cls: type, *args: Any, **options: Any) -> Any:
    """Create an `UntypedStorage`. For "cuda", torch's own method bypasses the simulator."""
    device = options.get("device")
    if device is None or torch.device(device).type != "cuda":
        return _C.StorageBase.__new__(cls, *args, **options)
    return torch.empty(args[0] if args else 0, dtype=torch.uint8, device=device).untyped_storage()


def _resize_storage(storage: Any, num_bytes: int) -> Any:
    """Resize an `UntypedStorage`. For "cuda", torch's own method bypasses the simulator."""
    if storage.device.type != "cuda":
        return _C.StorageBase.resize_(storage, num_bytes)
    backend().simgpu_resize_storage(ctypes.c_void_p(storage._cdata), ctypes.c_size_t(num_bytes))
    return storage


# --- Kernels that only CUDA has --------------------------------------------------------------------


def _with_out_dtype(product: Callable[..., Any]) -> Callable[..., Any]:
    """Return the overload of a matrix product whose last argument is the dtype of the result."""

    def kernel(*args: Any, out: Any = None, **options: Any) -> Any:
        *matrices, dtype = args
        result = product(*(matrix.to(dtype) for matrix in matrices), **options)
        return result if out is None else out.resize_(result.shape).copy_(result)

    return kernel


@functools.cache
def _register_out_dtype_kernels() -> object:
    """Register the kernels. The cache keeps the result alive, and with it the registrations."""
    library = _C._dispatch_library("IMPL", "aten", "CUDA", __file__, 0)
    for name in ("mm", "addmm", "bmm"):
        for overload in ("dtype", "dtype_out"):
            library.impl(f"{name}.{overload}", "CUDA", _with_out_dtype(getattr(torch, name)), False)
    return library


def _do_nothing(*args: object) -> None:
    pass


def install() -> None:
    """Add the bindings to `torch._C`."""
    torch.storage.UntypedStorage.__new__ = staticmethod(_new_storage)
    torch.storage.UntypedStorage.resize_ = _resize_storage
    vars(_C).update(
        _has_cuda=True,
        _cuda_init=_initialize,
        _cuda_isInBadFork=lambda: bool(backend().simgpu_is_in_bad_fork()),
        _cuda_hasPrimaryContext=lambda index: bool(backend().simgpu_is_driver_initialized()),
        _cuda_getArchFlags=lambda: "sm_80",
        _cuda_getDeviceCount=_device_count,
        _cuda_getDevice=_get_device,
        _cuda_setDevice=_exchange_device,
        _cuda_exchangeDevice=_exchange_device,
        _cuda_maybeExchangeDevice=_exchange_device,
        _CudaStreamBase=StreamBase,
        _CudaEventBase=EventBase,
        _cuda_getCurrentStream=_get_current_stream,
        _cuda_getCurrentRawStream=lambda index: _get_current_stream(index)[0],
        _cuda_getDefaultStream=lambda index: (0, index, _CUDA_DEVICE_TYPE),
        _cuda_setStream=lambda **ids: _C._accelerator_setStream(_C.Stream(**ids)),
        _cuda_synchronize=lambda: _C._accelerator_synchronizeDevice(_get_device()),
        _cudart=Runtime(),
        _cuda_memoryStats=_memory_stats,
        _cuda_resetPeakMemoryStats=lambda index: backend().simgpu_reset_peak_bytes(),
        _cuda_resetAccumulatedMemoryStats=_do_nothing,
        _cuda_emptyCache=_do_nothing,
        _cuda_clearCublasWorkspaces=_do_nothing,
        _accelerator_isAllocatorInitialized=lambda: False,
        _accelerator_emptyCache=_do_nothing,
        _CUDAGraph=GraphBase,
        _graph_pool_handle=_do_nothing,
        _cuda_isCurrentStreamCapturing=lambda: False,
        _nccl_version=lambda: 2 << 32 | 27 << 16,
        _nccl_version_suffix=lambda: b"",
    )


def patch_torch_cuda() -> None:
    """Replace the functions of `torch.cuda` that bypass `torch._C`. Call this once it is imported."""
    torch.cuda._device_count_nvml = lambda: backend().simgpu_count_visible_devices()
    torch.cuda.is_bf16_supported = lambda including_emulation=True: True
