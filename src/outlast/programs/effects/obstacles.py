"""Interrupts a batch that is computed ahead, and stands in for the objects that it can't use."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_running_batches: list[list[str]] = []
"""For each batch that is being computed ahead, the obstacles that it has met."""


class Obstacle(BaseException):
    """A batch has to run in order, for the reason in the message. A script's `except Exception` lets it pass."""


@contextmanager
def interruptible() -> Iterator[None]:
    """Context manager for the code of a batch that is computed ahead.

    Raises:
        Obstacle: That code has been interrupted, even if it has caught the exception or has raised another.
    """
    obstacles = list[str]()
    _running_batches.append(obstacles)
    try:
        yield
    finally:
        _running_batches.pop()
        if obstacles:
            raise Obstacle(obstacles[0])


def interrupt(obstacle: str) -> None:
    """Raise `Obstacle` inside `interruptible`. Elsewhere do nothing, because the exception would end the run."""
    if _running_batches:
        _running_batches[-1].append(obstacle)
        raise Obstacle(obstacle)


class Unavailable:
    """Stands in for an object that a batch can't use while it is computed ahead.

    Any use interrupts such a batch. Other code gets the object's own answers, in case it has kept the stand-in.

    Args:
        original: The object.
        obstacle: Describes a batch's use of it.
    """

    def __init__(self, original: Any, obstacle: str) -> None:
        self._original = original
        self._obstacle = obstacle

    def _use(self) -> Any:
        interrupt(self._obstacle)
        return self._original

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        """The object's class, which `isinstance` reads."""
        return type(self._use())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._use(), name)

    def __bool__(self) -> bool:
        return bool(self._use())

    def __len__(self) -> int:
        return len(self._use())

    def __iter__(self) -> Iterator[Any]:
        return iter(self._use())

    def __getitem__(self, key: Any) -> Any:
        return self._use()[key]

    def __eq__(self, other: object) -> bool:
        return self._use() == other

    def __repr__(self) -> str:
        return repr(self._use())
