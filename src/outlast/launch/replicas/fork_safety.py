"""Detects whether this process has initialized a GPU driver, after which its forks can't use the GPU."""

import ctypes
import os

from outlast.utils.host.sockets import open_descriptors

_CUDA_SUCCESS = 0


def is_gpu_driver_initialized() -> bool:
    """Return whether any library in this process has initialized CUDA or ROCm, without initializing either.

    `torch.cuda.is_initialized()` can't tell: `torch.cuda.is_available()` calls `cuInit` and leaves that flag unset.
    """
    return _is_cuda_initialized() or "/dev/kfd" in open_descriptors().values()


def _is_cuda_initialized() -> bool:
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:  # not loaded
        return False
    # Before cuInit, this returns CUDA_ERROR_NOT_INITIALIZED.
    return driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == _CUDA_SUCCESS
