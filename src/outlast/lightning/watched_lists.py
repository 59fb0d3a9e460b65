"""Detection of the lists that a batch reads. Out of turn, they lack what the step's earlier batches append."""

import operator
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from outlast.lightning.attributes import describe
from outlast.state.tracking.objects import assign, fill, resolve
from outlast.state.tracking.snapshot import KEYED, Entry, Snapshot

_READS = (
    *("__len__", "__iter__", "__getitem__", "__contains__", "__reversed__", "__add__", "__mul__", "__eq__"),
    *("__repr__", "clear", "pop", "popleft", "copy", "count", "index", "sort"),
)


@contextmanager
def watching_lists(attributes: Snapshot, reads: set[str]) -> Iterator[None]:
    """Context manager that adds to `reads` the names of the module's lists and deques that are read or replaced."""
    entries = filter(_is_watched, attributes.entries.values())
    copies = {entry: _watched_copy(entry.value) for entry in entries}
    for entry, watched in copies.items():
        assign(entry.owners[-2].value, entry.key, watched)
    try:
        yield
    finally:
        for entry, watched in copies.items():
            owner = entry.owners[-2].value
            is_in_place = resolve({"": owner}, ("", entry.key)) is watched
            if watched.was_read or not is_in_place:
                reads.add(describe(tuple(each.key for each in entry.owners)))
            items = [*watched]
            if is_in_place:
                assign(owner, entry.key, entry.value)
                # Otherwise the original keeps what was appended to it under another name.
                if len(items) != len(entry.contents) or not all(map(operator.is_, items, entry.contents)):
                    fill(entry.value, items)


def _is_watched(entry: Entry) -> bool:
    """Return whether an entry is a list of the module itself, or of its dictionaries and plain objects."""
    if type(entry.value) not in (list, deque) or entry.contents is None or entry.owners[0].key != "module":
        return False
    return all(owner.kind in KEYED and not isinstance(owner.value, nn.Module) for owner in entry.owners[1:-1])


def _watched_copy(items: Any) -> Any:
    if isinstance(items, deque):
        return _WatchedDeque(items, items.maxlen)
    watched = _WatchedList()
    watched.extend(items)
    return watched


class _WatchedDeque(deque[Any]):
    """A deque that notes whether it has been read."""

    was_read = False

    def note_read(self) -> None:
        self.was_read = True


class _WatchedList(list[Any]):
    """A list that notes whether it has been read.

    Functions such as `torch.stack` read a list's memory without calling a method. So until the first read, a tensor at
    the start of the list is replaced by a `_WatchedTensor`.
    """

    was_read = False

    def append(self, item: Any) -> None:
        self.extend([item])

    def extend(self, items: Any) -> None:
        super().extend(items)
        if torch.compiler.is_compiling():  # its guards read the list, so they must not depend on `was_read`
            return
        if not self.was_read and type(first := next(super().__iter__(), None)) is Tensor:
            super().__setitem__(0, _WatchedTensor(first))

    def __iadd__(self, items: Any) -> Any:
        self.extend(items)
        return self

    def __radd__(self, other: list[Any]) -> list[Any]:
        return [*other, *self]

    def note_read(self) -> None:
        if not self.was_read:
            self.was_read = True
            self[:] = [item.tensor if isinstance(item, _WatchedTensor) else item for item in super().__iter__()]


class _WatchedTensor:
    """Stands for a tensor in a `_WatchedList`, and puts it back when that list is passed to a function of PyTorch."""

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        for value in (*args, *(kwargs or {}).values()):
            if isinstance(value, _WatchedList):
                value.note_read()
        return function(*args, **(kwargs or {}))


def _noting_read(method: Callable[..., Any]) -> Callable[..., Any]:
    def read(self: Any, *args: Any, **kwargs: Any) -> Any:
        for value in () if torch.compiler.is_compiling() else (self, *args):
            if isinstance(value, _WatchedList | _WatchedDeque):
                value.note_read()
        return method(self, *args, **kwargs)

    return read


for _kind in (_WatchedList, _WatchedDeque):
    for _name in _READS:
        if hasattr(_kind, _name):
            setattr(_kind, _name, _noting_read(getattr(_kind, _name)))
