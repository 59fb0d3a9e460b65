"""Follows the position of a nest's loops, and leads a restarted script back to a stored position.

A restarted script has to run the code between two loops again, such as the start of an epoch, in order to get from
one to the other. That code must see the values and the random numbers that it first saw. So the cursor has a *moment*
recorded at the top of each outer pass and at the entry into each loop, and has these restored on the way back.

This module touches no tensor, clock or file. `CursorListener` does all that.
"""

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from outlast.errors import UserError

_EXHAUSTED = object()


@dataclass
class LoopPosition:
    """How far an open loop has come. Checkpoints store these fields.

    Attributes:
        entry: How often the enclosing pass had entered this loop before, as when one function trains and evaluates.
        num_passes: How many passes it has begun.
        first_item: Its first item, if that is an integer. Only `migrations/own_resume.py` reads it.
        item: Its latest item, if that is an integer.
        at_entry: The number of the moment before its header was evaluated, if that was recorded.
        at_pass: The number of the moment at the top of its latest pass, if that was recorded.
    """

    entry: int = 0
    num_passes: int = 0
    first_item: int | None = None
    item: int | None = None
    at_entry: int | None = None
    at_pass: int | None = None


class CursorListener(Protocol):
    """Interface through which a cursor acts on the training."""

    def wants_moments(self, depth: int) -> bool:
        """Return whether a checkpoint may be needed in the pass that an outer loop begins now."""
        ...

    def record_moment(self) -> int:
        """Record the script's values and RNGs, and return a number for them."""
        ...

    def restore_moment(self, number: int, repeats_pass: bool) -> None:
        """Give the script the values and RNGs of a loaded moment, which is at the top of a pass or before a header."""
        ...

    def on_request(self) -> None:
        """Handle a loop's request for its next item, which ends a step if the script has made an update."""
        ...

    def on_pass(self) -> None:
        """Note that a loop begins a new pass."""
        ...

    def on_arrival(self) -> None:
        """Restore the whole state, because all loops have reached their stored positions."""
        ...


class Cursor:
    """The positions of the open loops of one training.

    Args:
        names: Describes each loop of the nest, outermost first.
        listener: Acts on the training.
        target: The stored positions to return to, if any.

    Attributes:
        positions: Those of the open loops, outermost first.
    """

    def __init__(self, names: Sequence[str], listener: CursorListener, target: Sequence[LoopPosition] = ()) -> None:
        self._names = names
        self._listener = listener
        self._target = target
        self.positions: list[LoopPosition] = []
        self._num_entries = [0] * (len(names) + 1)
        """By depth, how often the enclosing pass has entered that loop."""
        self._is_repeating_pass = False
        """Whether the innermost open loop is about to begin its stored pass again."""

    @property
    def is_returning(self) -> bool:
        """Whether the script is on its way to a stored position."""
        return bool(self._target)

    @property
    def is_resumable(self) -> bool:
        """Whether all moments were recorded that lead to the present position."""
        return self.positions[-1].at_entry is not None

    @property
    def moments(self) -> list[int]:
        """The numbers of those moments."""
        return [n for each in self.positions for n in (each.at_entry, each.at_pass) if n is not None]

    def enter(self) -> bool:
        """Open the next loop of the nest. Return False if a returning script must run this entry without the cursor."""
        depth = len(self.positions)
        entry = self._num_entries[depth]
        self._num_entries[depth] += 1
        if not self.is_returning:
            is_needed = not depth or self.positions[-1].at_pass is not None
            self.positions.append(LoopPosition(entry, at_entry=self._listener.record_moment() if is_needed else None))
            return True
        position = self._target[depth]
        if entry != position.entry:
            return False
        assert position.at_entry is not None
        self.positions.append(position)
        self._is_repeating_pass = True
        self._listener.restore_moment(position.at_entry, repeats_pass=False)
        return True

    def leave(self) -> None:
        """Close the innermost open loop."""
        self.positions.pop()

    def seek(self, items: Iterator[Any]) -> Iterator[Any]:
        """Return the items that a `for` loop has yet to get, given all. A repeated pass gets its item again.

        Raises:
            UserError: They aren't the items that the loop had.
        """
        if not self.is_returning:
            return items
        position = self.positions[-1]
        if not position.num_passes:
            return items
        deque(itertools.islice(items, position.num_passes - 1), maxlen=0)
        item = next(items, _EXHAUSTED)
        if item is _EXHAUSTED or _as_integer(item) != position.item:
            found = "no item" if item is _EXHAUSTED else _describe_item(_as_integer(item))
            raise self._rejection(f"it had {_describe_item(position.item)} there, and has {found} now")
        return items if self._is_at_last_loop() else itertools.chain([item], items)

    def request(self) -> None:
        """Note that the innermost open loop asks for another pass.

        Raises:
            UserError: A repeated pass has ended without entering the next loop.
        """
        if not self.is_returning:
            self._listener.on_request()
        elif self._is_at_last_loop():
            self._target = ()
            self._listener.on_arrival()
        elif not self._is_repeating_pass:
            raise self.lost_way()

    def note_item(self, item: Any) -> None:
        """Note the item that a `for` loop has got."""
        position = self.positions[-1]
        position.item = _as_integer(item)
        if not position.num_passes:
            position.first_item = position.item

    def begin_pass(self) -> None:
        """Note that the innermost open loop has assigned its item or passed its test, and begins its body."""
        depth = len(self.positions) - 1
        position = self.positions[-1]
        self._num_entries[depth + 1] = 0
        if self.is_returning:
            assert position.at_pass is not None
            self._is_repeating_pass = False
            self._listener.restore_moment(position.at_pass, repeats_pass=True)
            return
        self._listener.on_pass()
        position.num_passes += 1
        position.at_pass = None
        if depth + 1 < len(self._names) and self._listener.wants_moments(depth) and self.is_resumable:
            position.at_pass = self._listener.record_moment()

    def lost_way(self) -> UserError:
        """Return the error for a script that has left a repeated pass without reaching the stored position."""
        return self._rejection("the script has now left that pass without reaching the checkpoint's place in it")

    def _is_at_last_loop(self) -> bool:
        return len(self.positions) == len(self._target)

    def _rejection(self, problem: str) -> UserError:
        return UserError(
            f"the checkpoint was written in pass {self.positions[-1].num_passes} of "
            f"{self._names[len(self.positions) - 1]}, but {problem}: run the script with the code, the arguments and "
            "the data that it had, or start a new run in another directory or store"
        )


def _as_integer(item: Any) -> int | None:
    return item if type(item) is int else None


def _describe_item(integer: int | None) -> str:
    return "an item" if integer is None else f"the item {integer}"
