"""Device selection and CUDA stream helpers."""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from itertools import takewhile
from typing import Any

import torch
from torch import nn

from outlast.config.settings import TrainingSettings
from outlast.errors import ConfigError
from outlast.utils.host.gpus import count_gpus, gpu_shortage_error, has_driver
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.processes.rank_env import RankEnv


def pick_device(requested: str, local_rank: int, nccl: bool = False, count: int = 1) -> torch.device:
    """Select this rank's device, and make it the current one if it is a GPU.

    Args:
        requested: The value of `training.device`.
        local_rank: This rank's index among all ranks on the host.
        nccl: Whether NCCL will connect this rank to others, which rules out sharing a GPU.
        count: The number of consecutive GPUs that each rank has. The first is selected.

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
    device = torch.device("cuda", _gpu_index(local_rank, num_gpus, nccl, count))
    torch.cuda.set_device(device)
    return device


@cache
def warn_if_gpu_is_unseen() -> None:
    """Warn, once per process, if this host has a GPU driver but torch sees no GPU, unless the user has hidden them."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1") or not has_driver() or torch.cuda.is_available():
        return
    remedy = (
        "give the container a GPU, add the driver's directory to LD_LIBRARY_PATH (on GKE, /usr/local/nvidia/lib64), "
        f"and check that the driver supports torch {torch.__version__}"
        if torch.backends.cuda.is_built()
        else f"replace torch {torch.__version__} with a build for GPUs"
    )
    message = (
        f"warning: this host has a GPU driver, but torch sees no GPU, so training uses the CPU: {remedy}; or set "
        "CUDA_VISIBLE_DEVICES= to use the CPU"
    )
    logger.warning(StartupNotice("unseen_gpu", message))


def set_numerics(training: TrainingSettings, tf32: bool = False) -> ExitStack:
    """Apply the TF32 and determinism settings, and return a context manager that undoes the latter on exit.

    Call before CUDA initializes: cuBLAS reads its environment only then.
    """
    stack = ExitStack()
    # Check for MIG first: is_available() would pin the MIG instance.
    if training.device != "cpu" and (_mig_names() or torch.cuda.is_available()):
        torch.set_float32_matmul_precision("high" if tf32 else "highest")
        torch.backends.cudnn.allow_tf32 = tf32
        if training.deterministic:
            from outlast.core.parallel.kernel_selection import deterministic_kernels  # only a GPU needs it

            stack.enter_context(deterministic_kernels(training.require_deterministic))
    return stack


def use_script_device(
    device: torch.device, deterministic: bool, is_required: bool = False, modules: Iterable[nn.Module] = ()
) -> ExitStack:
    """Make the device of a script's model the current one, and select deterministic kernels if any GPU is in use.

    For `is_required` and `modules`, see `deterministic_kernels`.

    Returns:
        A context manager that undoes both on exit.

    Raises:
        ConfigError: The device is neither the CPU nor a CUDA GPU.
    """
    if device.type not in ("cpu", "cuda", "meta"):
        raise ConfigError(
            f"the model is on {device}, but outlast supports only CPUs and CUDA GPUs: move it to one of those"
        )
    stack = ExitStack()
    if device.type == "cuda":
        stack.enter_context(torch.cuda.device(device))
    if deterministic and torch.cuda.is_initialized():
        if torch.backends.cudnn.benchmark and os.environ.get("RANK", "0") == "0":
            message = (
                "notice: cudnn.benchmark is turned off during the run, because it picks kernels by timing; "
                "--training.deterministic=false keeps it"
            )
            logger.info(StartupNotice("no_benchmark", message))
        from outlast.core.parallel.kernel_selection import deterministic_kernels  # only a GPU needs it

        stack.enter_context(deterministic_kernels(is_required, modules))
    return stack


def shared_gpu_warning(device: torch.device, rank_env: RankEnv, count: int) -> str:
    """Return a warning if a launched rank's model is on a GPU that belongs to another group of the host, else "".

    Args:
        device: The device of the model.
        rank_env: This process's rank.
        count: The number of GPUs that each rank has.
    """
    is_first_group = rank_env.local_rank < (rank_env.local_size or rank_env.size)
    if device.type != "cuda" or rank_env.size == 1 or is_first_group:  # a single rank sees only its own GPUs
        return ""
    first = _gpu_index(rank_env.local_rank, torch.cuda.device_count(), False, count)
    if device.index >= first:
        return ""
    return (
        f"warning: rank {rank_env.rank} of this group was given cuda:{first}, but its model is on {device}, which "
        'belongs to another group. The ranks of each group start at 0, so choose the GPU by LOCAL_RANK, or use "cuda"'
    )


def gpu_offset(device: torch.device) -> int:
    """Return a GPU's index relative to the current one. Unlike the index, that is equal in all groups and ranks."""
    return device.index - torch.cuda.current_device() if device.type == "cuda" and device.index is not None else 0


def encode_device(device: torch.device) -> int:
    """Return how a device is stored and sent: True for the CPU, and otherwise the `gpu_offset`."""
    return device.type == "cpu" or gpu_offset(device)


def decode_device(encoded: int) -> torch.device:
    """Return this process's device for a result of `encode_device`. That is the CPU if it uses no GPU."""
    if encoded is True or not torch.cuda.is_initialized():
        return torch.device("cpu")
    return torch.device("cuda", (torch.cuda.current_device() + encoded) % torch.cuda.device_count())


def restrict_visible_gpu(local_rank: int, nccl: bool = False, count: int = 1) -> None:
    """Set `CUDA_VISIBLE_DEVICES` to this rank's GPUs alone, so that "cuda" in a script refers to the first of them.

    The arguments are those of `pick_device`.
    """
    num_gpus = count_visible_gpus()
    if num_gpus:
        names = _visible_names() or [str(number) for number in range(num_gpus)]
        first = _gpu_index(local_rank, min(num_gpus, len(names)), nccl, count)
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(names[first : first + count])


def rotate_visible_gpus(local_rank: int, nccl: bool, max_count: int) -> int:
    """Make up to `max_count` GPUs visible, beginning with this rank's own, and return how many that are."""
    num_gpus = count_visible_gpus()
    if not num_gpus:
        return 0
    names = _visible_names()[:num_gpus] or [str(number) for number in range(num_gpus)]
    first = _gpu_index(local_rank, len(names), nccl, 1)
    visible = [*names[first:], *names[:first]][:max_count]
    if visible != names:  # a script may set the variable only if it is unset
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(visible)
    return len(visible)


def _visible_names() -> list[str]:
    return [name.strip() for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if name.strip()]


def _mig_names() -> list[str]:
    """Return the MIG instances at the start of `CUDA_VISIBLE_DEVICES`; torch ignores the list after any other name."""
    names = _visible_names() if torch.backends.cuda.is_built() else []
    return list(takewhile(lambda name: name.startswith("MIG-"), names))


def count_visible_gpus() -> int:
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
    copy = scalar.to("cpu", non_blocking=True)
    copied = torch.cuda.Event(blocking=True)
    copied.record(torch.cuda.current_stream(scalar.device))

    def wait() -> float:
        copied.synchronize()
        return float(copy)

    return wait


def synchronize(device: torch.device) -> None:
    """Wait for all work queued on the device's current stream. A no-op on a CPU."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


class DeviceTimer:
    """Measures the time from its creation until `stop`, as the device sees it.

    The host only queues a GPU's work. Its own clock would miss a backward pass, or count it for the next microbatch.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.cuda.current_stream(device) if device.type == "cuda" else None
        self._start = self._end = self._mark()

    def _mark(self) -> Any:
        if self._stream is None:
            return time.perf_counter()
        return self._stream.record_event(torch.cuda.Event(enable_timing=True))

    def stop(self) -> None:
        """Mark the end, without waiting for the device."""
        self._end = self._mark()

    def elapsed_s(self) -> float:
        """Return the seconds between the start and the end, which the device must have reached."""
        if self._stream is None:
            return self._end - self._start
        return self._start.elapsed_time(self._end) / 1e3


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


def _gpu_index(local_rank: int, num_gpus: int, nccl: bool, count: int) -> int:
    """Return the index of the first of a rank's `count` GPUs. If there are too few for all ranks, some ranks share."""
    if count > num_gpus:
        raise ConfigError(f"--gpus-per-rank {count}: expected at most {num_gpus}, the number of visible GPUs")
    if nccl and (error := gpu_shortage_error(num_gpus, "cuda", local_rank + 1, count)):
        raise ConfigError(error)
    return local_rank % (num_gpus // count) * count
