"""The items of a `for` loop that drives a generator with training loops, as in `for loss in train():`.

Such a loop is the generator's *caller*. It belongs to the nest, but for the cursor its whole execution is one pass, in
which the generator's loops run. A resume doesn't repeat its body. Its header may count the items, though, as
`enumerate` does. So the generator first yields a stand-in for each earlier item, which the caller discards.

The updates, and further loops of the nest, may also be in the caller's body; see `header_generators.py`.
"""

import itertools
from collections.abc import Iterable, Iterator
from typing import Any, Self

from outlast.programs.data.positions.iterator_parts import parts_of, wrapped_by

_PASSING_WRAPPERS = (enumerate, zip, itertools.chain, itertools.islice)
"""The built-in iterators that pass an item on without using it."""


def passes_items_on(items: Iterator[Any]) -> bool:
    """Return whether all wrappers in an iterator pass their items on without using them."""
    return all(type(part) in _PASSING_WRAPPERS or not wrapped_by(part) for part in parts_of(items))


class CallerItems:
    """Iterates over the value of a caller's header.

    Attributes:
        count: How many items that has given, including the stand-ins.
    """

    def __init__(self, iterable: Iterable[Any]) -> None:
        self._items = iter(iterable)
        self._accepts_stand_ins = passes_items_on(self._items)
        self._is_waiting = False
        self._is_stand_in = False
        self.count = 0

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        self._is_waiting = True
        try:
            while True:
                self._is_stand_in = False
                item = next(self._items)
                self.count += 1
                if not self._is_stand_in:
                    return item
        finally:
            self._is_waiting = False

    @property
    def is_ready(self) -> bool:
        """Whether the caller is waiting for an item, and could take a stand-in for it after a restart."""
        return self._is_waiting and self._accepts_stand_ins

    def stand_ins(self, count: int) -> Iterator[None]:
        """Yield what the generator must yield so that the header has given some number of items."""
        while self.count < count:
            self._is_stand_in = True
            yield None
