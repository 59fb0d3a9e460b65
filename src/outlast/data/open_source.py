"""The choice of a `BatchSource` for a user's training data."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from outlast.data.batch_contents import copy_batch
from outlast.data.batch_source import BatchSource
from outlast.data.indexed_source import IndexedSource
from outlast.data.prepared_loader import PreparedLoader
from outlast.data.streamed_source import StreamedSource
from outlast.errors import DataError


def open_source(data: Any, seed: int) -> BatchSource:
    """Return the batches of a `DataLoader`, of a sequence of batches, or of anything that can be iterated repeatedly.

    Raises:
        DataError: The data can't be read identically by all groups.
    """
    prepared = PreparedLoader(data)
    data, seed = prepared.plain, seed % 2**64
    if isinstance(data, DataLoader):
        if not isinstance(data.dataset, IterableDataset) and _length(data) is not None:
            return IndexedSource(data, prepared, seed)
    elif _is_sequence(data):
        return IndexedSource(DataLoader(data, batch_size=None, collate_fn=copy_batch), prepared, seed)
    elif isinstance(data, Iterator | Mapping | str) or not isinstance(data, Iterable):
        raise DataError(
            f"the training data is a {type(data).__name__}: expected a DataLoader, a sequence of batches, or an object "
            "whose __iter__ starts from the beginning each time"
        )
    return StreamedSource(data, seed, _length(data), prepared.to_device)


def _is_sequence(data: Any) -> bool:
    is_indexed = hasattr(data, "__getitem__") and hasattr(data, "__len__")
    return is_indexed and not isinstance(data, IterableDataset | Mapping | str)


def _length(data: Any) -> int | None:
    try:
        return len(data)
    except (TypeError, NotImplementedError):
        return None
