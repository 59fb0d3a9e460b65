"""Reads some of an evaluation's batches, each with its own seed, and prefetches them in the loader's workers."""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

from outlast.programs.data.batch_loading import CPU, BatchRequest, isolated_rng, load_batch, pin_batch
from outlast.programs.data.custom_iteration import overrides
from outlast.programs.data.prepared_loader import worker_options
from outlast.programs.data.private_generators import PrivateGenerators
from outlast.programs.data.read_check import ReadCheck
from outlast.utils.processes.signals import shield_loader_workers


def is_indexed(loader: Any) -> bool:
    """Return whether any of a loader's batches can be read without the ones before it."""
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset) and not overrides(loader)


def draw_order(loader: Any, limit: int | None) -> list[Any]:
    """Return the sample indices of a loader's first batches, with the same random draws as when it is iterated."""
    sampler = iter(loader._index_sampler)
    torch.empty((), dtype=torch.int64, device="cpu").random_(generator=loader.generator)  # the seed of its workers
    return [[*indices] if type(indices) is list else indices for indices in islice(sampler, limit)]


@dataclass(frozen=True)
class LoadedBatch:
    """A batch, and the names of any position that reading it has advanced in a worker's copy of the dataset."""

    batch: Any
    positions: Sequence[str] = ()

    def pin_memory(self) -> "LoadedBatch":
        """Return a copy in pinned memory. `DataLoader` calls this."""
        return replace(self, batch=pin_batch(self.batch))


class PlannedReader:
    """Loads a loader's batches in any order that is announced in advance.

    Args:
        loader: Provides the dataset, the collate function and the worker options.
    """

    def __init__(self, loader: "DataLoader[Any]") -> None:
        self.loader = loader
        self._batches = _SeededBatches(loader)
        self._plan = list[BatchRequest]()
        self._pending = deque[BatchRequest]()
        self._workers: Any = None
        self._iterator: Any = None

    def read(self, request: BatchRequest, following: Iterable[BatchRequest]) -> LoadedBatch:
        """Load a batch. Unless it is the next one that has been announced, the workers then prefetch `following`."""
        if not self.loader.num_workers:
            with isolated_rng():
                loaded = self._batches[request]
            return loaded.pin_memory() if self.loader.pin_memory else loaded
        if not self._pending or self._pending[0] is not request:
            self._begin([request, *following])
        self._pending.popleft()
        with CPU:
            return next(self._iterator)

    def _begin(self, plan: list[BatchRequest]) -> None:
        from outlast.programs.data.loader_workers import (  # only a loader with workers needs them
            process_options,
            start_workers,
        )

        self._pending = deque(plan)
        self._plan[:] = plan
        if self._workers is None:
            options: dict[str, Any] = {**worker_options(self.loader), "persistent_workers": True}
            options |= process_options(self.loader.multiprocessing_context, self.loader.worker_init_fn)
            self._workers = DataLoader(self._batches, None, sampler=self._plan, generator=torch.Generator(), **options)
        sentinel = set[None]()  # while this object exists, new workers leave signals to this process
        shield_loader_workers(sentinel)
        self._iterator = start_workers(self._workers)

    def close(self) -> None:
        """Stop the workers. Reading another batch starts new ones."""
        if self._iterator is not None:
            self._iterator._shutdown_workers()
        self._workers = self._iterator = None
        self._pending.clear()


class _SeededBatches(Dataset[LoadedBatch]):
    """Returns the collated batch for a request, in this process or as a worker's dataset."""

    def __init__(self, loader: "DataLoader[Any]") -> None:
        self.dataset = loader.dataset
        self._collate_fn = loader.collate_fn
        self._generators = PrivateGenerators(self.dataset, self._collate_fn)
        self._check = ReadCheck()

    def __getitem__(self, request: BatchRequest) -> LoadedBatch:
        load = partial(load_batch, self.dataset, self._collate_fn, request)
        seeded_load = partial(self._generators.call, load, request.seed)
        if request.checked_epoch is None or get_worker_info() is None:  # `ProgramWatch` sees this process's changes
            return LoadedBatch(seeded_load())
        roots = {"dataset": self.dataset, "collate_fn": self._collate_fn}
        batch, finding = self._check.read(seeded_load, roots, request.checked_epoch)
        return LoadedBatch(batch, finding.names if finding and finding.has_position else ())
