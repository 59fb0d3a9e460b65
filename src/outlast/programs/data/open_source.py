"""The choice of a `BatchSource` for a user's training data."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from outlast.core.parallel import Ranks
from outlast.core.run_dir.checkpoint_files import checkpoint_steps, read_metadata
from outlast.errors import DataError
from outlast.programs.data.batch_contents import copy_batch
from outlast.programs.data.batch_source import BatchSource
from outlast.programs.data.custom_iteration import needs_own_iterator, overrides
from outlast.programs.data.indexed_loader import Batches
from outlast.programs.data.indexed_source import IndexedSource
from outlast.programs.data.prepared_loader import PreparedLoader
from outlast.programs.data.streams import is_hf_stream
from outlast.utils.background import run_briefly


def open_source(
    data: Any, seed: int, *, bypasses_iter: bool = True, was_indexed: bool = False, ranks: Ranks | None = None
) -> BatchSource:
    """Return the batches of a `DataLoader`, of a sequence of batches, or of anything else that can be iterated.

    Args:
        data: The training data.
        seed: The seed of the sample orders and of random augmentation.
        bypasses_iter: Read a map-style loader by index even if its class overrides `__iter__`, provided that the
            method can be applied to each batch. Otherwise such a loader is a stream.
        was_indexed: Read a map-style loader by index in any case, as a stored run must that has done so.
        ranks: The ranks that open the source and enter each epoch together, so that they can merge their shares.

    Raises:
        DataError: The data can't be read identically by all groups.
    """
    prepared = PreparedLoader(data)
    data = prepared.plain
    seed = seed % 2**64
    is_loader = isinstance(data, DataLoader)
    dataset = data.dataset if is_loader else data
    is_map_style = is_loader and not isinstance(dataset, IterableDataset) and _length(data) is not None
    may_index = is_map_style and (bypasses_iter or not overrides(data, ["__iter__"]))
    if may_index and (was_indexed or not needs_own_iterator(data)):
        batches = Batches(data, seed, ranks)
        if was_indexed or not batches.bypasses_iter:
            batches.warn_of_bypass("start a new run, on one device in Lightning, to use its iterator")
            return IndexedSource(data, prepared, batches)
        batches.close()
    if isinstance(data, Mapping | str) or not (isinstance(data, Iterable) or _is_sequence(data)):
        raise DataError(
            f"the training data is a {type(data).__name__}: expected a DataLoader, or a sequence or iterable of batches"
        )
    if _is_sequence(data):
        loader = as_loader(data)
        return IndexedSource(loader, prepared, Batches(loader, seed))
    from outlast.programs.data.streams.open_stream import open_stream  # deferred, because most runs have no stream

    return open_stream(prepared, seed, lambda: _length(data))


def as_loader(data: Any) -> Any:
    """Wrap a sequence, whose items are batches, in a `DataLoader`. Return other data as it is."""
    return DataLoader(data, batch_size=None, collate_fn=copy_batch) if _is_sequence(data) else data


def stored_metadata(run_dir: str | Path, store: str = "", is_newest: bool = False) -> Mapping[str, Any] | None:
    """Return the metadata of a checkpoint in a run directory, or else in a store, if there is one.

    With `is_newest`, the store's newest checkpoint takes precedence if it is ahead of the directory's.
    """
    metadata = next(filter(None, (read_metadata(run_dir, step) for step in checkpoint_steps(run_dir))), None)
    if store and (is_newest or not metadata):
        from outlast.core.store.checkpoint_store import CheckpointStore  # only a run with a store loads its code

        stored = run_briefly(lambda: CheckpointStore(store).steps()) or {}  # the run reports an unusable store
        metadata = max(filter(None, (metadata, *stored.values())), key=lambda each: each["step"], default=None)
    return metadata


def was_read_by_index(run_dir: str | Path, store: str = "") -> bool:
    """Return whether a run directory, or else a store, has a checkpoint, and that has no position in a stream."""
    metadata = stored_metadata(run_dir, store)
    return metadata is not None and not any(
        key.endswith((".StreamedSource", ".Stream")) for key in metadata.get("plain", ())
    )


def _is_sequence(data: Any) -> bool:
    is_indexed = hasattr(data, "__getitem__") and hasattr(data, "__len__")
    return is_indexed and not isinstance(data, IterableDataset) and not is_hf_stream(data)


def _length(data: Any) -> int | None:
    try:
        return len(data)
    except (TypeError, NotImplementedError):
        return None
