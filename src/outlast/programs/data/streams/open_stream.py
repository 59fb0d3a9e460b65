"""The choice of a `BatchSource` for data that can only be read in order."""

from collections.abc import Callable
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, IterDataPipe

from outlast.core.gradients.numerics.rng import derive_seed
from outlast.errors import DataError
from outlast.programs.data.batch_loading import pin_batch
from outlast.programs.data.batch_source import BatchSource
from outlast.programs.data.custom_iteration import overrides
from outlast.programs.data.prepared_loader import PreparedLoader, worker_options
from outlast.programs.data.streams import is_hf_stream
from outlast.programs.data.streams.fixed_shards import Shards
from outlast.programs.data.streams.reader import StreamReader
from outlast.programs.data.streams.sharded_source import ShardedSource
from outlast.programs.data.streams.source import StreamedSource
from outlast.programs.data.streams.worker import Stream


def open_stream(prepared: PreparedLoader, seed: int, length: Callable[[], int | None]) -> BatchSource:
    """Return the batches of a stream, given a function that returns its declared length. See `open_source`."""
    data = prepared.plain
    is_loader = isinstance(data, DataLoader)
    dataset = data.dataset if is_loader else data
    loaders = [data, *(dataset.parts if isinstance(dataset, Shards) else ())]
    pins = any(getattr(loader, "pin_memory", False) is True for loader in loaders)

    def deliver(batch: Any) -> Any:
        return prepared.to_device(pin_batch(batch) if pins else batch)

    if isinstance(dataset, Shards) and (not is_loader or _has_standard_iteration(data)):
        outer = data if is_loader else None
        readers = [_shard_reader(part, outer, derive_seed(seed, i)) for i, part in enumerate(dataset.parts)]
        return ShardedSource(readers, deliver, prepared.enter)
    _check_unsplit(dataset)
    return StreamedSource(_reader(data, seed), length, deliver, prepared.enter)


def _reader(data: Any, seed: int) -> StreamReader:
    if not _has_standard_iteration(data):
        return StreamReader(Stream(data), seed, {})
    stream = Stream(data.dataset, data.batch_size, data.drop_last, data.collate_fn)
    return StreamReader(stream, seed, worker_options(data))


def _shard_reader(part: Any, loader: "DataLoader[Any] | None", seed: int) -> StreamReader:
    if loader is None:
        return _reader(part, seed)
    options = worker_options(loader) | {"num_workers": min(1, loader.num_workers)}
    return StreamReader(Stream(part, loader.batch_size, loader.drop_last, loader.collate_fn), seed, options)


def _has_standard_iteration(data: Any) -> bool:
    """Return whether a loader only batches an iterable dataset, so that reading the dataset gives the same batches."""
    return (
        isinstance(data, DataLoader)
        and isinstance(data.dataset, IterableDataset)
        and not isinstance(data.dataset, IterDataPipe)  # the loader configures its sharding and shuffling
        and not overrides(data)
        and getattr(data, "next_iter_state", None) is None  # a state that was loaded into a StatefulDataLoader
    )


def _check_unsplit(dataset: Any) -> None:
    split = getattr(dataset, "_distributed", None) if is_hf_stream(dataset) else None
    if split and split.world_size > 1:
        raise DataError(
            f"the dataset is split among {split.world_size} ranks: expected the entire dataset, because outlast "
            "divides the batches among groups and ranks itself; remove split_dataset_by_node, or use outlast.shards"
        )
