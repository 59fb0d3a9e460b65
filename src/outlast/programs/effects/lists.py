"""Stands in for a list that a batch may append to. Out of turn, that list lacks what earlier batches append.

Appends can be replayed in order, so they are no obstacle. A read is one, if earlier batches have changed the list.
"""

import operator
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from outlast.programs.effects.obstacles import interrupt
from outlast.programs.effects.watch import Reference, Watch
from outlast.programs.state.tracking.objects import fill
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.snapshot import Entry

_NOT_READS = {
    *("append", "extend", "__iadd__", "maxlen"),
    *("__new__", "__init__", "__class_getitem__", "__getattribute__", "__hash__", "__doc__", "__module__"),
}
"""The members of a list or deque whose result and effect don't depend on the items. Any other counts as a read."""


class ListStandIn:
    """The base of a list and of a deque that note whether they have been read.

    A read interrupts a batch that is `interruptible`. Once the stand-in is released, it passes all calls on to the
    original, in case the program has kept it.

    Attributes:
        was_read: Whether it has been used for anything but appending, or has been replaced.
    """

    was_read = False
    _is_released = False
    _original: Any
    _name = ""
    _has_items = True
    _initial: list[Any]
    """The items with which it began."""

    @staticmethod
    def of(original: Any, name: str, has_items: bool) -> "ListStandIn":
        """Return a stand-in for a list or deque.

        Args:
            original: The list or deque.
            name: Its name in the program.
            has_items: Whether it gets a copy of the items, and gives the original its changes when it is released.
                Otherwise it is only for a batch that is `interruptible`, and leaves the original as it is.
        """
        is_deque = isinstance(original, deque)
        stand_in = _Deque((), original.maxlen if has_items else None) if is_deque else _List()
        stand_in._original = original
        stand_in._name = name
        stand_in._has_items = has_items
        stand_in._initial = [*original] if has_items else [_Tripwire(None)]
        stand_in.extend(stand_in._initial)
        return stand_in

    def appended(self) -> list[Any]:
        """Return the items that it has got, if it hasn't been read."""
        return self._items()[len(self._initial) :]

    def note_read(self) -> None:
        """Note a read, and interrupt the batch if that is possible."""
        interrupt(f"a batch reads {summarize([self._name])}, to which earlier ones have appended")
        self.was_read = True

    def release(self) -> None:
        """End the batch's use of the stand-in."""
        self._is_released = True
        if not self._has_items:
            return
        items = self._items()
        if len(items) >= len(self._initial) and all(map(operator.is_, items, self._initial)):
            self._original.extend(self.appended())  # it keeps what was appended to it under another name
        else:
            fill(self._original, items)

    def append(self, item: Any) -> None:
        """Append an item."""
        self.extend([item])

    def extend(self, items: Iterable[Any]) -> None:
        """Append several items."""
        if self._is_released:
            self._original.extend(items)
        else:
            self._extend(items)

    def __iadd__(self, items: Iterable[Any]) -> Any:
        self.extend(items)
        return self

    def _extend(self, items: Iterable[Any]) -> None:
        raise NotImplementedError

    def _items(self) -> list[Any]:
        """Return the items, without counting as a read."""
        raise NotImplementedError


class _Deque(ListStandIn, deque[Any]):
    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """Make a deep copy or a pickle a plain deque."""
        return deque, ([*self], self.maxlen)

    def _extend(self, items: Iterable[Any]) -> None:
        extend: Any = deque.extend
        if torch.compiler.is_compiling():  # in torch 2.16, the code that changes a deque's subclass has a NameError
            extend = torch.compiler.disable(extend)
        extend(self, items)

    def _items(self) -> list[Any]:
        return [*deque.__iter__(self)]


class _List(ListStandIn, list[Any]):
    """Until its first read, it holds a tensor at its start inside a `_Tripwire`."""

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """Make a copy or a pickle a plain list."""
        return list, ([*self],)

    def __radd__(self, other: list[Any]) -> list[Any]:
        return [*other, *self]

    def note_read(self) -> None:
        super().note_read()
        if type(first := next(list.__iter__(self), None)) is _Tripwire and self._has_items:
            list.__setitem__(self, 0, first.tensor)

    def _extend(self, items: Iterable[Any]) -> None:
        list.extend(self, items)
        if torch.compiler.is_compiling():  # its guards read the list, so they must not depend on `was_read`
            return
        if not self.was_read and type(first := next(list.__iter__(self), None)) is Tensor:
            list.__setitem__(self, 0, _Tripwire(first))

    def _items(self) -> list[Any]:
        items = [*list.__iter__(self)]
        if items and type(items[0]) is _Tripwire:
            items[0] = items[0].tensor
        return items


class _Tripwire:
    """The first item of a stand-in, which notices that the list is passed to a function of PyTorch.

    Native functions such as `torch.stack` read a list's memory without calling a method. In a stand-in without the
    original's items, any other native function fails on it.

    Args:
        tensor: The item that it stands for, if any.
    """

    def __init__(self, tensor: Tensor | None) -> None:
        self.tensor = tensor

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        for value in (*args, *(kwargs or {}).values()):
            if isinstance(value, _List):
                value.note_read()
        return function(*args, **(kwargs or {}))


def _noting_read(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def read(self: ListStandIn, *args: Any, **kwargs: Any) -> Any:
        if self._is_released:
            return getattr(self._original, name)(*args, **kwargs)
        is_guard = self._has_items and torch.compiler.is_compiling()
        for value in () if is_guard else (self, *args):
            if isinstance(value, ListStandIn):
                value.note_read()
        return method(self, *args, **kwargs)

    return read


for _kind, _base in ((_List, list), (_Deque, deque)):
    for _name in vars(_base).keys() - _NOT_READS:
        setattr(_kind, _name, _noting_read(_name, getattr(_base, _name)))


def is_plain_list(entry: Entry) -> bool:
    """Return whether a watched object is a list or deque for which a stand-in can be put into its owner."""
    return type(entry.value) in (list, deque) and entry.parent is not None


@contextmanager
def standing_in(
    watch: Watch, lists: Collection[Entry], references: Mapping[int, list[Reference]], has_items: bool
) -> Iterator[dict[Entry, ListStandIn]]:
    """Context manager in which the program has stand-ins in place of some lists. It yields those.

    Args:
        watch: Has the lists and their owners.
        lists: The lists.
        references: The result of `watch.references_to` for at least those lists.
        has_items: See `ListStandIn.of`.
    """
    stand_ins = {entry: ListStandIn.of(entry.value, entry.name, has_items) for entry in lists}
    for entry, stand_in in stand_ins.items():
        watch.redirect(references[id(entry.value)], entry.value, stand_in)
    try:
        yield stand_ins
    finally:
        for entry, stand_in in stand_ins.items():
            is_in_place = watch.redirect(references[id(entry.value)], stand_in, entry.value)
            stand_in.was_read |= not is_in_place
            stand_in.release()
