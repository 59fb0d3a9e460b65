"""Separation of a loader that accelerate has prepared into the plain loader and what accelerate adds to it."""

import sys
from typing import Any

from torch.utils.data import DataLoader, IterableDataset


class PreparedLoader:
    """Any training data, which accelerate may have prepared.

    outlast divides the batches among ranks itself, so accelerate's division is undone.

    Args:
        data: A loader, a sequence or an iterable.
    """

    def __init__(self, data: Any) -> None:
        module: Any = sys.modules.get("accelerate.data_loader")
        self._prepared: Any = data if module and isinstance(data, module.DataLoaderAdapter) else None
        self._epoch: int | None = None
        self.plain: Any = data if self._prepared is None else _without_sharding(data.base_dataloader, module)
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
    names = ("num_workers", "timeout", "worker_init_fn", "multiprocessing_context", "prefetch_factor")
    return {name: getattr(loader, name) for name in (*names, "persistent_workers", "pin_memory")}


def _without_sharding(loader: "DataLoader[Any]", accelerate: Any) -> "DataLoader[Any]":
    dataset = loader.dataset
    options: dict[str, Any] = {**worker_options(loader), "collate_fn": loader.collate_fn}
    if isinstance(dataset, IterableDataset):
        if not isinstance(dataset, accelerate.IterableDatasetShard) or dataset.num_processes == 1:  # pyright: ignore
            return loader
        return DataLoader(dataset.dataset, loader.batch_size, drop_last=loader.drop_last, **options)  # pyright: ignore
    shard: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if not isinstance(shard, accelerate.BatchSamplerShard) or shard.num_processes == 1:
        return loader
    if loader.batch_sampler is None:
        return DataLoader(dataset, None, sampler=shard.batch_sampler, **options)
    return DataLoader(dataset, batch_sampler=shard.batch_sampler, **options)
