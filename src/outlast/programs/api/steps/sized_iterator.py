"""An iterator with a length, which takes the place of a loader or a range in a script's loop."""

from collections.abc import Callable, Generator


class SizedIterator[T]:
    """Yields a loop's remaining items, but has the length of the entire loop, so that a restart doesn't change that.

    Args:
        items: The remaining items.
        length: Returns the length, or raises `TypeError` if it is unknown.
    """

    def __init__(self, items: Generator[T], length: Callable[[], int]) -> None:
        self._items = items
        self._length = length

    def __iter__(self) -> Generator[T]:
        return self._items

    def __next__(self) -> T:
        return next(self._items)

    def close(self) -> None:
        """End the loop, like the `close` of a generator."""
        self._items.close()

    def __len__(self) -> int:
        return self._length()

    def __bool__(self) -> bool:
        return True  # even if the length is unknown
