"""A check of `DataLoader` subclasses that override `__iter__`, which reading batches by index bypasses."""

import copy
import random
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from outlast.data.dataset_snapshot import DatasetSnapshot
from outlast.data.loader_workers import CPU, isolated_rng
from outlast.errors import ConfigError
from outlast.fingerprint.entries import FingerprintEntries
from outlast.log import logger
from outlast.numerics.rng import seed_all

PROBED_BATCHES = 4


def check_iteration(loader: "DataLoader[Any]") -> None:
    """Check that a DataLoader's custom `__iter__` can be bypassed, by comparing two short epochs with the default.

    Raises:
        ConfigError: The override changes the batches or the dataset, or draws random numbers.
    """
    if type(loader).__iter__.__module__.startswith(("torch.", "torchdata.")):
        return
    with isolated_rng():
        seed_all(0, CPU)
        probe, name = copy.copy(loader), "sampler" if loader.batch_sampler is None else "batch_sampler"
        vars(probe).update(num_workers=min(1, loader.num_workers), persistent_workers=False)
        vars(probe)[name] = _ShortSampler(getattr(loader, name))
        expected, snapshot = _epoch_hash(probe, DataLoader), DatasetSnapshot(loader)
        is_same = all(_epoch_hash(probe, type(loader)) == expected and snapshot.is_current() for _ in range(2))
    if not is_same:
        raise ConfigError(
            f"{type(loader).__name__}.__iter__ changes the batches or the dataset, but groups read batches by index "
            "and bypass it: move the change to collate_fn, on_after_batch_transfer or on_train_epoch_start"
        )
    logger.info(
        f"outlast: {type(loader).__name__}.__iter__ left the first batches unchanged and is bypassed; batches come "
        "from the loader's dataset, sampler and collate_fn"
    )


def _epoch_hash(loader: "DataLoader[Any]", kind: Any) -> dict[str, str]:
    """Hash the first batches that a class's `__iter__` yields, and the random numbers that follow them."""
    seed_all(0, CPU)
    loader.generator = torch.Generator().manual_seed(0)
    batches = [*islice(kind.__iter__(loader), PROBED_BATCHES + 1)][:PROBED_BATCHES]
    return FingerprintEntries(
        {"batches": batches, "draws": [random.random(), np.random.random(), torch.rand(())]}
    ).entries


class _ShortSampler:
    """A sampler wrapper that yields only the first few indices, the same ones in every epoch."""

    def __init__(self, sampler: Iterable[Any]) -> None:
        self._sampler, self._indices = sampler, [*islice(sampler, PROBED_BATCHES)]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._indices)

    def __len__(self) -> int:
        return len(self._indices)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)
