"""The `BatchSource` of a module's training loaders. Uses private names of Lightning."""

import copy
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import DataLoader

from outlast.data.batch_source import BatchSource
from outlast.data.open_source import open_source
from outlast.errors import ConfigError
from outlast.lightning.combined_source import MODES, PASS_STRIDE, CombinedSource


def open_loaders(loop: Any, loaders: Sequence[Any], seed: int) -> BatchSource:
    """Return a source of the batches that `training_step` receives.

    Args:
        loop: Lightning's fit loop, after `setup_data`.
        loaders: The flattened training loaders.
        seed: The seed of the sample order and of random augmentation.

    Raises:
        UserError: The groups can't read the same batches.
    """
    combined = loop._combined_loader
    if combined._mode not in MODES:
        raise ConfigError(
            f"the training loaders have the mode {combined._mode!r}, which Lightning can't train on: expected one of "
            f"{', '.join(MODES)}"
        )
    if combined._spec.is_leaf():
        return open_source(loaders[0], seed)
    cycles = combined._mode == "max_size_cycle" and len(loaders) > 1
    sources = [
        open_source(_with_epoch_sampler(loader) if cycles and _needs_epoch(loader) else loader, seed + (i << 32))
        for i, loader in enumerate(loaders)
    ]
    return CombinedSource(sources, combined._mode, combined._spec.unflatten)


def _sampler_name(loader: "DataLoader[Any]") -> str:
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


def _with_inner(sampler: Any) -> list[Any]:
    """Return a sampler and those that it wraps."""
    inner = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))
    return [sampler, *([] if inner is None else _with_inner(inner))]


def _needs_epoch(loader: Any) -> bool:
    """Return whether a loader's sampler has `set_epoch`, and covers the entire dataset."""
    samplers = _with_inner(getattr(loader, _sampler_name(loader))) if isinstance(loader, DataLoader) else []
    return any(hasattr(s, "set_epoch") for s in samplers) and all(getattr(s, "num_replicas", 1) == 1 for s in samplers)


def _with_epoch_sampler(loader: "DataLoader[Any]") -> "DataLoader[Any]":
    wrapped, name = copy.copy(loader), _sampler_name(loader)
    vars(wrapped)[name] = _EpochSampler(getattr(loader, name))
    return wrapped


class _EpochSampler:
    """A sampler wrapper that passes the trainer's epoch to `set_epoch`, in every pass of a loader that cycles."""

    def __init__(self, sampler: Any) -> None:
        self._samplers = _with_inner(sampler)
        generators = (getattr(s, "generator", None) for s in self._samplers)
        self.generator = next((g for g in generators if isinstance(g, torch.Generator)), None)

    def set_epoch(self, epoch: int) -> None:
        for sampler in self._samplers:
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch % PASS_STRIDE)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._samplers[0])

    def __len__(self) -> int:
        return len(self._samplers[0])
