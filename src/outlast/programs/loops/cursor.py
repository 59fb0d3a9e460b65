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
        length: The length of its header, if that is a range, a list or a tuple.
        batch_size: The first dimension of the first tensor in its first item, if that had one.
        num_early_exits: For the outermost loop, how often the script has left an inner one that hadn't run out.
        num_yields: In a generator, how many items its caller had got when it last asked for one; see `caller_items.py`.
        steps_before: The run's steps before its latest pass. Only `progress.py` reads it.
    """

    entry: int = 0
    num_passes: int = 0
    first_item: int | None = None
    item: int | None = None
    at_entry: int | None = None
    at_pass: int | None = None
    length: int | None = None
    batch_size: int | None = None
    num_early_exits: int = 0
    num_yields: int = 0
    steps_before: int | None = None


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
        test: The key of the exit test in the last of those loops to return to. By default, it is the end of the pass.

    Attributes:
        positions: Those of the open loops, outermost first.
    """

    def __init__(
        self,
        names: Sequence[str],
        listener: CursorListener,
        target: Sequence[LoopPosition] = (),
        test: str | None = None,
    ) -> None:
        self._names = names
        self._listener = listener
        self._target = target
        self._test = test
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
        """The numbers of those moments, and of those that a returning script has yet to pass."""
        positions = self._target or self.positions
        return [n for each in positions for n in (each.at_entry, each.at_pass) if n is not None]

    @property
    def is_innermost(self) -> bool:
        """Whether all loops of the nest are open."""
        return len(self.positions) == len(self._names)

    @property
    def target_depth(self) -> int:
        """The depth of the innermost loop of the stored position."""
        return len(self._target) - 1

    @property
    def target_test(self) -> str | None:
        """The key of the exit test that the innermost open loop must skip to, if any; see `exit_tests.py`."""
        return self._test if len(self.positions) == len(self._target) else None

    def begin_again(self, depth: int) -> None:
        """Return to the start of one of the stored loops, instead of to their position."""
        self._target = self._target[: depth + 1]
        self._target[depth].num_passes = 0
        self._test = None

    def arrive(self) -> None:
        """Note that the script has reached the stored position."""
        self._target = ()
        self._test = None
        self._listener.on_arrival()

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

    def leave(self, is_exhausted: bool) -> None:
        """Close the innermost open loop."""
        self.positions[0].num_early_exits += not is_exhausted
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
            self.arrive()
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
            self._is_repeating_pass = False
            if not self.target_test:  # otherwise no code of this pass runs before the arrival
                assert position.at_pass is not None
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
        return len(self.positions) == len(self._target) and not self._test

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
