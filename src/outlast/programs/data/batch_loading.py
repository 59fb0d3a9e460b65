"""Loading one batch so that it is the same in every process, with or without workers."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, _DatasetKind

from outlast.core.gradients.numerics.rng import RngState, seed_all

CPU = torch.device("cpu")


class BatchRequest(NamedTuple):
    """The description from which a worker loads one batch: its sample indices and RNG seed.

    Attributes:
        seed: The seed for random augmentation.
        indices: The sample indices, or a single index.
        is_batch: Whether `indices` is a list of samples to collate.
        checked_epoch: The batch's epoch, if a `ReadCheck` is to observe the read.
    """

    seed: int
    indices: Any
    is_batch: bool
    checked_epoch: int | None = None


def load_batch(dataset: Any, collate_fn: Callable[[Any], Any], request: BatchRequest) -> Any:
    """Seed the global RNGs from a batch request, then load it with `DataLoader`'s fetcher, which may be patched."""
    seed_all(request.seed)
    fetcher = _DatasetKind.create_fetcher(_DatasetKind.Map, dataset, request.is_batch, collate_fn, False)
    return fetcher.fetch(request.indices)


@contextmanager
def isolated_rng() -> Iterator[None]:
    """Context manager that restores the global RNG states on exit, and runs torch in one thread, as in a worker.

    The thread count affects rounding, so a batch would otherwise depend on the process that loads it.
    """
    rng = RngState()
    threads = torch.get_num_threads()
    try:
        if threads != 1:
            torch.set_num_threads(1)
        yield
    finally:
        rng.restore()
        if threads != 1:
            torch.set_num_threads(threads)


def pin_batch(batch: Any) -> Any:
    """Return a batch in pinned memory, as a loader with `pin_memory=True` would."""
    if torch.accelerator.is_available():
        loader = DataLoader(_OneBatch(batch), None, collate_fn=identity, pin_memory=True, generator=torch.Generator())
        with CPU:  # the loader draws its seed on the default device
            (batch,) = loader
    return batch


class _OneBatch(IterableDataset[Any]):
    """A finished batch as a stream, so that a replaced fetcher of map-style datasets doesn't process it again."""

    def __init__(self, batch: Any) -> None:
        self._batch = batch

    def __iter__(self) -> Iterator[Any]:
        yield self._batch


def identity(batch: Any) -> Any:
    """Return a batch as it is: the `collate_fn` of a loader whose items are batches."""
    return batch
