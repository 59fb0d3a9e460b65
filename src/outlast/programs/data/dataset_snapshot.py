"""Detection of changes to a dataset, which make the copies in worker processes stale."""

from collections.abc import Iterator
from typing import Any

from torch.utils.data import ConcatDataset, DataLoader, Dataset


class DatasetSnapshot:
    """A record of a dataset's attributes, used to detect that the loader workers' copies have become stale.

    It also covers the datasets that the dataset wraps, and the loader's collate function.

    The snapshot is shallow, so that it can be compared for every batch: an attribute that is assigned counts as a
    change, a list or tensor that is modified in place doesn't.
    """

    def __init__(self, loader: "DataLoader[Any]") -> None:
        self._loader = loader
        self._values = self._read()

    def is_current(self) -> bool:
        """Return whether the dataset's attributes are unchanged since the snapshot was taken."""
        values = self._read()
        return len(values) == len(self._values) and all(map(_is_same, values, self._values))

    def _read(self) -> list[Any]:
        owners = (*_with_wrapped(self._loader.dataset, set()), self._loader.collate_fn)
        return [value for owner in owners for value in getattr(owner, "__dict__", {}).values()]


def _with_wrapped(dataset: Any, seen: set[int]) -> Iterator[Any]:
    """Yield a dataset and, recursively, those that it wraps."""
    seen.add(id(dataset))
    yield dataset
    inner = dataset.datasets if isinstance(dataset, ConcatDataset) else getattr(dataset, "__dict__", {}).values()
    for value in inner:
        if (isinstance(value, Dataset) or hasattr(type(value), "set_epoch")) and id(value) not in seen:
            yield from _with_wrapped(value, seen)


def _is_same(new: Any, old: Any) -> bool:
    return new is old or (type(new) is type(old) and isinstance(new, int | float | str) and new == old)
