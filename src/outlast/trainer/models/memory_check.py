"""Rejection of models that can't fit in memory, before anything is allocated.

A lower bound on the memory needed is compared with an upper bound on the memory that exists, so a run that could work
is never rejected.
"""

import contextlib
import math
from pathlib import Path

import torch
from torch import nn

from outlast.errors import ConfigError
from outlast.trainer.config import Config
from outlast.trainer.models.llama import Llama
from outlast.utils.host.cpu_cores import cgroup_dirs

MAX_LAYERS = 10_000
"""Maximum number of transformer blocks. Modules take time and memory to create even on the meta device."""
MAX_DIM = 1 << 24
"""Maximum `model.dim`, which keeps the size of every weight within 64 bits."""

_CPU = torch.device("cpu")


def host_capacity(root: Path = Path("/")) -> float:
    """Return the most bytes that this process could ever hold, including swap, or infinity if that is unknown.

    Args:
        root: The file system root under which /proc and the cgroup files are read.
    """
    limits = [math.inf]
    with contextlib.suppress(ImportError):  # Commands that run on Windows import this module.
        import resource

        if (address_space := resource.getrlimit(resource.RLIMIT_AS)[0]) != resource.RLIM_INFINITY:
            limits.append(address_space)
    with contextlib.suppress(OSError, ValueError, KeyError):
        sizes = dict(line.split()[:2] for line in (root / "proc/meminfo").read_text().splitlines())
        swap = int(sizes["SwapTotal:"]) * 1024
        limits.append(int(sizes["MemTotal:"]) * 1024 + swap)
        for group in cgroup_dirs("memory", root):
            for name in ("memory.max", "memory.limit_in_bytes"):
                with contextlib.suppress(OSError, ValueError):  # The limit is "max", or the file doesn't exist.
                    limits.append(int((group / name).read_text()) + swap)
    return min(limits)


def check_fits(num_bytes: int, subject: str, remedy: str, device: torch.device = _CPU) -> None:
    """Raise `ConfigError` if a device has less than `num_bytes` of memory in total, whether free or not."""
    is_gpu = device.type == "cuda"
    capacity = torch.cuda.get_device_properties(device).total_memory if is_gpu else host_capacity()
    if num_bytes > capacity:
        available = f"{device} has" if is_gpu else "this process can have at most"
        raise ConfigError(
            f"{subject} needs at least {num_bytes / 1e9:,.1f} GB of memory, but {available} {capacity / 1e9:,.1f} GB; "
            f"{remedy}"
        )


def check_training_fits(model: nn.Module, config: Config, ranks: int, device: torch.device, is_standard: bool) -> None:
    """Check that one rank's share of a built-in model's training state can fit on its device.

    Args:
        model: The unsharded model, which may be on the meta device.
        config: The run's configuration.
        ranks: The number of ranks over which the model will be sharded.
        device: The device that it will be trained on.
        is_standard: Whether the trainer is `Trainer` itself. A subclass may freeze parameters or replace the
            optimizer and the batches, so only its weights count.

    Raises:
        ConfigError: It can't fit.
    """
    params = list(model.parameters())
    t = config.training
    num_bytes = sum(p.numel() * p.itemsize for p in params)
    if is_standard:
        accumulator = 8 if t.accumulation == "exact" else 4
        moments = 8 if config.optimizer.name == "AdamW" else 4
        num_bytes += (accumulator + moments) * sum(p.numel() for p in params if p.requires_grad)
    num_bytes //= ranks
    subject = f"training a model of {sum(p.numel() for p in params):,} parameters"
    if ranks > 1:
        subject += f" on each of {ranks} ranks"
    check_fits(num_bytes, subject, "choose a smaller model, or shard it over more ranks (--ranks-per-group)", device)
    if is_standard and isinstance(model, Llama):
        # Backward needs each block's input, in 16 bits or more, even with activation checkpointing.
        activations = 2 * t.local_batch_size * t.seq_len * model.args.dim * model.args.n_layers
        subject = f"a microbatch of {t.local_batch_size:,} sequences of {t.seq_len:,} tokens"
        check_fits(activations, subject, "lower training.local_batch_size or training.seq_len", device)
