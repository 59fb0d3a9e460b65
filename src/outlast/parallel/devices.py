"""Device selection, determinism settings and CUDA stream helpers."""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import takewhile

import torch

from outlast.config import Training
from outlast.errors import ConfigError
from outlast.utils.gpus import count_gpus, gpu_shortage_error, has_driver

_NO_DETERMINISTIC_KERNEL = re.compile(r"^(.+?) does not have a deterministic implementation", re.MULTILINE)


def pick_device(requested: str, local_rank: int, nccl: bool = False) -> torch.device:
    """Select this rank's device, and make it the current one if it is a GPU.

    Args:
        requested: The value of `training.device`.
        local_rank: This rank's index among all ranks on the host.
        nccl: Whether NCCL will connect this rank to others, which rules out sharing a GPU.

    Raises:
        ConfigError: A GPU is requested but unavailable, or NCCL ranks would have to share one.
    """
    if requested != "cpu" and not nccl and _mig_names() and not torch.cuda.is_initialized():
        restrict_visible_gpu(local_rank)  # CUDA shows a process only one MIG instance of a GPU
    num_gpus = torch.cuda.device_count() if requested != "cpu" and torch.cuda.is_available() else 0
    if error := gpu_shortage_error(num_gpus, requested, 0):
        raise ConfigError(error)
    if not num_gpus:
        return torch.device("cpu")
    device = torch.device("cuda", _gpu_index(local_rank, num_gpus, nccl))
    torch.cuda.set_device(device)
    return device


def set_numerics(training: Training) -> None:
    """Apply the TF32 and determinism settings. Call before CUDA initializes: cuBLAS reads its environment only then."""
    # Check for MIG first: is_available() would pin the MIG instance.
    if training.device == "cpu" or not (_mig_names() or torch.cuda.is_available()):
        return
    torch.set_float32_matmul_precision("high" if training.tf32 else "highest")
    torch.backends.cudnn.allow_tf32 = training.tf32
    if training.deterministic:
        _use_deterministic_kernels()


def use_script_device(device: torch.device, deterministic: bool) -> None:
    """Make the device of a script's model the current one. The script's matmul precision is left unchanged.

    Triton launches kernels on the current GPU, and the RNG is seeded there, regardless of which GPU holds the model.
    """
    set_thread_device(device)
    if deterministic and device.type == "cuda":
        _use_deterministic_kernels()


def _use_deterministic_kernels() -> None:
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    os.environ["FLASH_ATTENTION_DETERMINISTIC"] = "1"  # transformers reads this for flash-attn, not torch's flag
    torch.backends.cudnn.benchmark = False
    torch.backends.cudnn.deterministic = True
    torch.use_deterministic_algorithms(True)
    # Nothing reads uninitialized memory, and filling it takes time.
    setattr(torch.utils.deterministic, "fill_uninitialized_memory", False)  # noqa: B010


def nondeterminism_message(error: BaseException) -> str:
    """Return an explanation if torch raised `error` because an operation has no deterministic kernel, else ""."""
    found = _NO_DETERMINISTIC_KERNEL.search(str(error)) if isinstance(error, RuntimeError) else None
    if not found:
        return ""
    return (
        f"{found[1].strip()} has no deterministic kernel, which bitwise identical recovery needs: replace the "
        "operation, or turn determinism off with --training.deterministic=false (deterministic=False in outlast.run "
        "or survive) and remove any request for it from the script"
    )


def restrict_visible_gpu(local_rank: int, nccl: bool = False) -> None:
    """Set `CUDA_VISIBLE_DEVICES` to this rank's GPU alone, so that "cuda" in a script refers to that GPU.

    The arguments are those of `pick_device`.
    """
    num_gpus = _count_without_cuda()
    if num_gpus:
        names = _visible_names() or [str(number) for number in range(num_gpus)]
        os.environ["CUDA_VISIBLE_DEVICES"] = names[_gpu_index(local_rank, min(num_gpus, len(names)), nccl)]


def _visible_names() -> list[str]:
    return [name.strip() for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if name.strip()]


def _mig_names() -> list[str]:
    """Return the MIG instances at the start of `CUDA_VISIBLE_DEVICES`; torch ignores the list after any other name."""
    names = _visible_names() if torch.backends.cuda.is_built() else []
    return list(takewhile(lambda name: name.startswith("MIG-"), names))


def _count_without_cuda() -> int:
    """Count the visible GPUs without initializing CUDA, which reads `CUDA_VISIBLE_DEVICES` only once.

    `torch.cuda.device_count()` initializes CUDA whenever the management library fails, as it does for MIG names.
    """
    if not torch.backends.cuda.is_built():
        return 0
    if names := _mig_names():
        return len(names)
    query_count = getattr(torch.cuda, "_device_count_amdsmi" if torch.version.hip else "_device_count_nvml", None)
    if query_count and (count := query_count()) >= 0:
        return count
    return (count_gpus() or 0) if has_driver() else 0


def check_nccl(process_group: str, device: torch.device) -> None:
    """Check that the model is on a GPU if `fault_tolerance.process_group` is "nccl".

    Raises:
        ConfigError: NCCL is configured for a model that isn't on a GPU.
    """
    if process_group == "nccl" and device.type != "cuda":
        raise ConfigError(
            f'fault_tolerance.process_group = "nccl", but the model is on the {device.type.upper()}: expected a GPU '
            'for each group; move the model to a GPU, or use "gloo"'
        )


def to_device(batch: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a batch to a device without waiting for queued GPU work."""
    return batch.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else batch.to(device)


def read_scalar_async(scalar: torch.Tensor) -> Callable[[], float]:
    """Start copying a scalar to the host. Return a function that waits for that copy alone and returns the value."""
    if not scalar.is_cuda:
        return lambda: float(scalar)
    copy, copied = scalar.to("cpu", non_blocking=True), torch.cuda.Event(blocking=True)
    copied.record(torch.cuda.current_stream(scalar.device))

    def wait() -> float:
        copied.synchronize()
        return float(copy)

    return wait


def synchronize(device: torch.device) -> None:
    """Wait for all work queued on the device's current stream. A no-op on a CPU."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


class RunAheadLimiter:
    """Lets the host run at most one microbatch ahead of the GPU, which is enough to keep the GPU busy."""

    def __init__(self, device: torch.device) -> None:
        self._on_gpu = device.type == "cuda"
        self._previous: torch.cuda.Event | None = None

    def wait_for_previous(self) -> None:
        """Mark the end of the microbatch that was just queued, and wait for the previous one to finish."""
        if self._on_gpu:
            previous, self._previous = self._previous, torch.cuda.Event(blocking=True)
            self._previous.record()
            if previous:
                previous.synchronize()


def set_thread_device(device: torch.device) -> None:
    """Make `device` this thread's current GPU, since every new thread starts on GPU 0. A no-op on a CPU."""
    if device.type == "cuda":
        torch.cuda.set_device(device)


@contextmanager
def on_stream(stream: torch.cuda.Stream | None) -> Iterator[None]:
    """Queue the enclosed work on a stream, and synchronize that stream on exit, even after an error.

    The thread's device is set first. Otherwise leaving the stream would create a CUDA context on GPU 0, which takes
    hundreds of MB from the process that trains there.
    """
    if stream is None:
        yield
        return
    set_thread_device(stream.device)
    try:
        with torch.cuda.stream(stream):
            yield
    finally:
        stream.synchronize()


@cache
def _stream_for(device: torch.device, purpose: str) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


def side_stream(device: torch.device, purpose: str = "") -> torch.cuda.Stream | None:
    """Return a stream for background work that starts after the currently queued work, or None on a CPU.

    Each purpose keeps its stream, because torch hands out 32 in turn, so a later one may already be in use.
    """
    if device.type != "cuda":
        return None
    stream = _stream_for(device, purpose)
    stream.wait_stream(torch.cuda.current_stream(device))
    return stream


def _gpu_index(local_rank: int, num_gpus: int, nccl: bool) -> int:
    """Return the index of a rank's GPU. With more ranks than GPUs, some ranks share one."""
    if nccl and (error := gpu_shortage_error(num_gpus, "cuda", local_rank + 1)):
        raise ConfigError(error)
    return local_rank % num_gpus
