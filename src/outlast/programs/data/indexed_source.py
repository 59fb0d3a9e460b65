"""A `BatchSource` over a map-style dataset."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader, default_collate

from outlast.core.events.phase_clock import timed_as
from outlast.programs.data.batch_contents import copy_batch
from outlast.programs.data.batch_source import ExpectedReads
from outlast.programs.data.indexed_loader import Batches
from outlast.programs.data.prepared_loader import PreparedLoader


class IndexedSource:
    """The batches of a map-style loader, any of which can be read at any time. See `BatchSource` for the methods.

    Args:
        loader: The plain loader.
        prepared: What accelerate adds to the loader.
        batches: The loader's batches.
    """

    is_indexed = True
    has_fixed_shards = False

    def __init__(self, loader: "DataLoader[Any]", prepared: PreparedLoader, batches: Batches) -> None:
        self._loader = loader
        self._prepared = prepared
        self._batches = batches

    @property
    def length(self) -> int:
        return len(self._loader) + self._batches.added_length

    @property
    def may_reuse_buffers(self) -> bool:
        return not self._loader.num_workers and self._loader.collate_fn not in (default_collate, copy_batch)

    def available(self, epoch: int, start: int, limit: int) -> int:
        self._prepared.enter(epoch)
        return max(0, min(limit, self._batches.epoch_length(epoch) - start))

    @timed_as("data")
    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        self._prepared.enter(epoch)
        return self._prepared.to_device(self._batches.read(epoch, index))

    def prefetch(self, epoch: int, reads: ExpectedReads) -> None:
        self._prepared.enter(epoch)
        self._batches.prefetch(epoch, reads)

    def commit(self, epoch: int, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        pass

    def refresh(self) -> None:
        self._batches.refresh()

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        pass

    def close(self) -> None:
        self._batches.close()
