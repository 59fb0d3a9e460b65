"""Checks that a host has the GPUs that a run needs, and configures NCCL. Imports no torch."""

import os
import subprocess
import sys

_COUNT = "import torch; print(torch.cuda.device_count() if torch.cuda.is_available() else 0)"
_COUNT_S = 120.0
_DRIVER_FILES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg", "/proc/driver/nvidia/version")
"""A container that was given no GPU sees only the last one."""


def has_driver() -> bool:
    """Return whether a GPU driver's file (NVIDIA, AMD or WSL) exists. This is a cheap precheck."""
    return any(map(os.path.exists, _DRIVER_FILES))


def count_gpus() -> int | None:
    """Return the number of GPUs that torch sees, or None if the query fails.

    The query runs in a subprocess, because a process that has initialized CUDA can't fork.
    """
    try:
        return int(subprocess.run([sys.executable, "-P", "-c", _COUNT], capture_output=True, timeout=_COUNT_S).stdout)
    except (subprocess.TimeoutExpired, ValueError):
        return None


def gpu_shortage_error(num_gpus: int, device: str, nccl_ranks: int, gpus_per_rank: int = 1) -> str:
    """Return an error message if this host has too few GPUs for a run, else "".

    Args:
        num_gpus: The number of GPUs on this host.
        device: The value of `training.device`.
        nccl_ranks: The number of ranks on this host that would use NCCL when on GPUs.
        gpus_per_rank: The number of GPUs that each rank takes.
    """
    if device == "cuda" and not num_gpus:
        return 'training.device = "cuda", but torch sees no GPU; use "cpu" or "auto"'
    if 0 < num_gpus < nccl_ranks * gpus_per_rank:
        noun = "GPUs" if num_gpus > 1 else "GPU"
        return (
            f"this run puts at least {nccl_ranks} ranks on a host with {num_gpus} {noun}: "
            f"NCCL needs {'one GPU' if gpus_per_rank == 1 else f'{gpus_per_rank} separate GPUs'} per rank; "
            'start fewer ranks, or use single-rank groups with fault_tolerance.process_group = "gloo"'
        )
    return ""


def pin_nccl_algorithm() -> None:
    """Fix the order in which NCCL adds floats, unless the user has. It affects only communicators created later."""
    os.environ.setdefault("NCCL_ALGO", "Ring")
