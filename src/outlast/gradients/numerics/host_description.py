"""Descriptions of a host's hardware, and of the settings and versions on which its rounding depends."""

import platform
import socket
import sys
from pathlib import Path
from typing import Any

import torch
import xxhash

_LIBRARIES = (
    *("torch", "numpy", "torchvision", "transformers", "accelerate", "datasets", "peft", "trl"),
    *("lightning", "pytorch_lightning", "torchtitan"),
)
"""The libraries whose versions are recorded if a program has imported them."""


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


def describe_hardware(device: torch.device, group: int) -> str:
    """Return a label for a replica group's hardware, to name the suspect after silent data corruption.

    The label is the host name with the GPU's UUID or, on a CPU, with the group's number.
    """
    if device.type == "cuda":
        return f"{socket.gethostname()}, GPU {torch.cuda.get_device_properties(device).uuid}"
    return f"{socket.gethostname()}, group {group}"
