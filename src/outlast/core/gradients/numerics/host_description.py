"""Descriptions of a host's hardware, and of the settings and versions on which its rounding depends."""

import platform
import socket
import sys
from collections.abc import Iterable
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any

import torch
import xxhash

_LIBRARIES = (
    *("torch", "numpy", "torchvision", "transformers", "accelerate", "datasets", "peft", "trl"),
    *("lightning", "pytorch_lightning", "torchtitan"),
)
"""The libraries whose versions are recorded if a program has imported them."""
_KERNEL_LIBRARIES = ("triton", "bitsandbytes", "flash_attn", "liger_kernel")


def describe_processor(device: torch.device) -> str:
    """Return a description of the GPU or CPU. Hosts with the same description are about equally fast."""
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    try:
        names = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    except OSError:
        names = []
    name = names[0].partition(":")[2].strip() if names else platform.processor() or platform.machine()
    return f"{name} with {torch.get_num_threads()} threads"


def describe_platform(device: torch.device, deterministic: bool) -> dict[str, Any]:
    """Return the hardware, settings and versions on which this process's rounding depends, as JSON."""
    modules = {name: vars(sys.modules[name]) for name in _LIBRARIES if sys.modules.get(name)}
    values = (torch.arange(96 * 1024, device=device) * 7919 % 1009).to(torch.float32).view(96, 1024) / 1009 - 0.5
    results = torch.cat(((values @ values.T).float(), values.softmax(1), values.sum(1, keepdim=True)), 1)
    return {
        "device": device.type,
        "processor": describe_processor(device),
        "kernels": xxhash.xxh3_64_hexdigest(results.cpu().numpy().tobytes()),
        "threads": torch.get_num_threads(),
        "deterministic": deterministic,
        "versions": {
            name: str(members["__version__"]) for name, members in modules.items() if "__version__" in members
        },
    }


def describe_gpu(device: torch.device) -> dict[str, str]:
    """Return what can change a GPU's rounding although the numerics probe agrees, or nothing for a CPU.

    flash-attn and Liger split their sums by the number of multiprocessors. Only imported libraries count.
    """
    if device.type != "cuda":
        return {}
    gpu = torch.cuda.get_device_properties(device)
    versions = {name: _version(name) for name in _KERNEL_LIBRARIES if sys.modules.get(name)}
    return {"GPU": f"{gpu.name} with {gpu.multi_processor_count} multiprocessors", **versions}


@cache
def _version(name: str) -> str:
    installed = (each.version for each in metadata.distributions(name=name))
    return str(getattr(sys.modules[name], "__version__", None) or next(installed, "unknown"))


def gpu_differences(descriptions: Iterable[object]) -> str:
    """Name the entries in which results of `describe_gpu` differ, or return "". Anything else is ignored."""
    valid = [each for each in descriptions if isinstance(each, dict)]
    values = {key: dict.fromkeys(str(d[key]) for d in valid if key in d) for key in ("GPU", *_KERNEL_LIBRARIES)}
    return " and ".join(f"{key} ({' vs. '.join(found)})" for key, found in values.items() if len(found) > 1)


def describe_hardware(device: torch.device, group: int) -> str:
    """Return a label for a replica group's hardware, to name the suspect after silent data corruption.

    The label is the host name with the GPU's UUID or, on a CPU, with the group's number.
    """
    if device.type == "cuda":
        return f"{socket.gethostname()}, GPU {torch.cuda.get_device_properties(device).uuid}"
    return f"{socket.gethostname()}, group {group}"
