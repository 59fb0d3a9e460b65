"""The choice of a `BatchSource` for a user's loader."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader

from outlast.data.batch_source import BatchSource
from outlast.data.indexed_loader import Batches


def open_source(data: Any, seed: int) -> BatchSource:
    """Return the batches of a `DataLoader`, or of a sequence whose items are batches.

    Raises:
        DataError: The data can't be read identically by all groups.
    """
    loader = data if isinstance(data, DataLoader) else DataLoader(data, batch_size=None, collate_fn=lambda item: item)
    return IndexedSource(Batches(loader, seed))


class IndexedSource:
    """A `BatchSource` over a map-style dataset."""

    is_indexed = True

    def __init__(self, batches: Batches) -> None:
        self._batches, self.length = batches, len(batches)
        self.refresh, self.close = batches.refresh, batches.close

    def available(self, epoch: int, start: int, limit: int) -> int:
        return max(0, min(limit, self.length - start))

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        return self._batches[epoch * self.length + index]

    def commit(self, epoch: int, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        pass

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        pass
