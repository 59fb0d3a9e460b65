"""Separation of a loader that accelerate has prepared into the plain loader and what accelerate adds to it.

`Accelerator.prepare` wraps a loader so that it yields only this rank's batches, moves them to the device, and calls
`set_epoch`. But any group must be able to read any batch, to take over the work of a lost one. So outlast reads from
the plain loader, divides the batches itself, and calls accelerate only for the device and the epoch.
"""

import sys
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

_WORKER_OPTIONS = (
    "num_workers",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
    "pin_memory",
)


class PreparedLoader:
    """Training data, with or without accelerate's wrappers. Data that has none passes through unchanged.

    Args:
        data: A loader, a sequence or an iterable.
    """

    def __init__(self, data: Any) -> None:
        accelerate: Any = sys.modules.get("accelerate.data_loader")  # if it isn't imported, nothing is prepared
        is_prepared = accelerate is not None and isinstance(data, accelerate.DataLoaderAdapter)
        self._prepared: Any = data if is_prepared else None
        self._epoch: int | None = None
        self.plain: Any = _without_sharding(data.base_dataloader, accelerate) if is_prepared else data
        """The data without accelerate's wrappers."""

    def enter(self, epoch: int) -> None:
        """Call `set_epoch` if the epoch has changed, as a prepared loader does when it is iterated."""
        if self._prepared is not None and epoch != self._epoch:
            self._prepared.set_epoch(epoch)
        self._epoch = epoch

    def to_device(self, batch: Any) -> Any:
        """Move a batch to the device to which the prepared loader would."""
        if (loader := self._prepared) is None:
            return batch
        from accelerate.utils import send_to_device

        device = loader.device if hasattr(loader, "device") else loader.state.device
        return batch if device is None else send_to_device(batch, device, loader._non_blocking)


def worker_options(loader: "DataLoader[Any]") -> dict[str, Any]:
    """Return the arguments of a loader that configure its worker processes."""
    return {name: getattr(loader, name) for name in _WORKER_OPTIONS}


def _without_sharding(loader: "DataLoader[Any]", accelerate: Any) -> "DataLoader[Any]":
    """Return a loader that yields the batches of all ranks, given one that accelerate may have limited to one rank."""
    dataset: Any = loader.dataset
    options: dict[str, Any] = {**worker_options(loader), "collate_fn": loader.collate_fn}

    # accelerate shards an iterable dataset by wrapping the dataset.
    if isinstance(loader.dataset, IterableDataset):
        if not _is_sharded(dataset, accelerate.IterableDatasetShard):
            return loader
        return DataLoader(dataset.dataset, batch_size=loader.batch_size, drop_last=loader.drop_last, **options)

    # It shards any other by wrapping the sampler of batches, which is `sampler` if automatic batching is disabled.
    has_automatic_batching = loader.batch_sampler is not None
    sampler: Any = loader.batch_sampler if has_automatic_batching else loader.sampler
    if not _is_sharded(sampler, accelerate.BatchSamplerShard):
        return loader
    if has_automatic_batching:
        return DataLoader(dataset, batch_sampler=sampler.batch_sampler, **options)
    return DataLoader(dataset, batch_size=None, sampler=sampler.batch_sampler, **options)


def _is_sharded(source: Any, wrapper_class: Any) -> bool:
    """Return whether a dataset or sampler is accelerate's wrapper, and divides the data among several processes."""
    return isinstance(source, wrapper_class) and source.num_processes != 1
