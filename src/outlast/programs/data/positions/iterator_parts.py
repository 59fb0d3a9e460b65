"""Measures how far an iterator has come, without changing it, and advances another one as far.

An iterator is a tree. Its leaves are generators, which `generator_counts.py` counts, iterators over containers, which
know how many items remain, and files. The other parts are wrappers such as `zip` and `itertools.cycle`.
"""

import csv
import ctypes
import gc
import io
import itertools
import math
import operator
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from types import GeneratorType
from typing import Any, NamedTuple

from outlast.programs.data.positions.generator_counts import counted_of, has_length, is_advanced_elsewhere
from outlast.programs.data.positions.observed_iterator import ObservedIterator
from outlast.utils.messages.replay_progress import replaying

MAX_ADVANCE_S = 3600.0
"""After this time, an iterator is taken for another one than the earlier process had."""
_WRAPPERS = (
    *(enumerate, zip, map, filter, type(csv.reader([]))),
    *(itertools.accumulate, itertools.batched, itertools.chain, itertools.compress, itertools.cycle),
    *(itertools.dropwhile, itertools.filterfalse, itertools.islice, itertools.pairwise, itertools.starmap),
    *(itertools.takewhile, itertools.zip_longest),
)
_STATELESS = (itertools.repeat, type(iter(int, 0)))
_EXHAUSTED = object()
_PROBES: dict[type, tuple[Callable[[], Any], list[int]]] = {
    enumerate: (lambda: enumerate("abcdefg", 100), [103, 104]),
    itertools.cycle: (lambda: itertools.cycle("ab"), [1, 0]),
    itertools.islice: (lambda: itertools.islice(itertools.count(), 0, None, 5), [11, 16]),
    io.TextIOWrapper: (lambda: io.TextIOWrapper(io.BytesIO(b"abcdef\n" * 9), "ascii"), [21, 28]),
}
"""For each type with a `_hidden_counter`: a function that makes one, and that counter after three and four items."""


class Position(NamedTuple):
    """How far an iterator has come.

    Attributes:
        progress: Numbers that grow, in lexicographic order, as it advances.
        turns: The index of each `itertools.cycle` in its items, which returns to 0.
        labels: The next number of each `enumerate`. It affects nothing else, so it is simply assigned.
    """

    progress: list[float]
    turns: list[int]
    labels: list[int]


def parts_of(iterator: Any) -> list[Any]:
    """Return an iterator and all those that it wraps, the outer ones first."""
    return [iterator, *(part for wrapped in wrapped_by(iterator) for part in parts_of(wrapped))]


def wrapped_by(iterator: Any) -> list[Any]:
    """Return the iterators that a wrapper reads."""
    if type(iterator) is csv.DictReader:
        return [iterator.reader]
    referents = gc.get_referents(iterator) if type(iterator) in _WRAPPERS else ()
    held = (part for each in referents for part in (each if type(each) is tuple else [each]))
    return [part for part in held if isinstance(part, Iterator)]


def reads_loader(iterator: Any) -> bool:
    """Return whether a part of an iterator gets its position from `LoaderPositions`, or from another thread."""
    parts = parts_of(iterator)
    generators = [part for part in parts if isinstance(part, GeneratorType)]
    return any(isinstance(part, ObservedIterator) for part in parts) or any(map(is_advanced_elsewhere, generators))


def position_of(iterator: Any) -> Position | None:
    """Return an iterator's position, or None if that of a part can't be measured."""
    position = Position([], [], [])
    for part in parts_of(iterator):
        progress = _progress_of(part)
        if progress is None:
            return None
        position.progress.extend(progress)
        if type(part) is itertools.cycle:
            position.turns.append(_hidden_counter(part).value)
        if type(part) is enumerate:
            position.labels.append(_hidden_counter(part).value)
    return position


def advance(iterator: Any, target: Position, on_item: Callable[[], None]) -> None:
    """Take items from an iterator until it has a position. If it can't get there, the resume's check will tell."""
    deadline = time.monotonic() + MAX_ADVANCE_S
    # The user's code may fail, as when it expects values from `send`.
    with suppress(Exception), replaying(None) as note_item:
        if isinstance(iterator, io.IOBase):
            _seek(iterator, target)
        while _is_before(position_of(iterator), target) and time.monotonic() < deadline:
            on_item()
            if next(iterator, _EXHAUSTED) is _EXHAUSTED:
                break
            note_item()
    enumerations = [part for part in parts_of(iterator) if type(part) is enumerate]
    for enumeration, label in zip(enumerations, target.labels, strict=False):
        _hidden_counter(enumeration).value = label


def _is_before(position: Position | None, target: Position) -> bool:
    if position is None:
        return False
    return position.progress < target.progress or (
        position.progress == target.progress and position.turns != target.turns
    )


def _seek(file: Any, target: Position) -> None:
    """Move a file to its position. If its lines were read by `next`, only rewind it, if that is necessary."""
    progress = _progress_of_file(file) or []
    if len(target.progress) == 1:
        file.seek(target.progress[0])
    elif progress > target.progress:
        file.seek(0)


def _progress_of(part: Any) -> list[float] | None:
    """Return the numbers that a part adds to `Position.progress`, or None if there is no way to tell."""
    cls = type(part)
    if cls is GeneratorType:
        return _progress_of_generator(part)
    if isinstance(part, io.IOBase):
        return _progress_of_file(part)
    if has_length(part):
        return [-operator.length_hint(part)]
    if cls is itertools.count:  # only its `repr` shows the next item
        start, _, step = repr(part).removeprefix("count(").removesuffix(")").partition(", ")
        with suppress(ValueError, ZeroDivisionError):  # it counts with other numbers than integers and floats
            return [float(start) / float(step or 1)]
        return None
    if cls is itertools.cycle:
        return [len(_kept_items(part)), not wrapped_by(part)]
    if cls is itertools.islice:
        return [_hidden_counter(part).value]
    if cls is itertools.chain:  # which gets a present argument at its start, and releases all at its end
        return [len(wrapped_by(part)) or math.inf]
    return [] if cls in (*_WRAPPERS, *_STATELESS, csv.DictReader, ObservedIterator) else None


def _progress_of_generator(generator: Any) -> list[float] | None:
    if generator.gi_frame is None:
        return [math.inf]
    if is_advanced_elsewhere(generator):
        return [0]
    counted = counted_of(generator)
    if counted:
        return [counted.count]
    return None if generator.gi_suspended else [0]


def _progress_of_file(file: Any) -> list[float] | None:
    """Return the position of a file that is only being read."""
    with suppress(OSError, ValueError):  # it is closed
        if not file.readable() or file.writable() or not file.seekable():
            return None
        with suppress(OSError):  # `next` disables this for a text file
            return [file.tell()]
        if isinstance(file, io.TextIOWrapper):  # the end of its decoded chunk, and how much of that it has given
            return [file.buffer.tell(), _hidden_counter(file).value]
    return None


def _kept_items(cycle: Any) -> list[Any]:
    """Return the list in which an `itertools.cycle` keeps its items."""
    return next(each for each in gc.get_referents(cycle) if type(each) is list)


def _hidden_counter(iterator: Any) -> ctypes.c_ssize_t:
    """Return a view of the counter of a built-in iterator, for which Python has no interface."""
    cls = next(cls for cls in _PROBES if isinstance(iterator, cls))
    return ctypes.c_ssize_t.from_address(id(iterator) + _offset_of_counter(cls))


@cache
def _offset_of_counter(cls: type) -> int:
    """Find the counter in an example's memory, so that nothing depends on the layout of one version of Python."""
    make, counts = _PROBES[cls]
    probe = make()
    offsets = range(object.__basicsize__, cls.__basicsize__, ctypes.sizeof(ctypes.c_ssize_t))
    for _ in range(2):
        next(probe)
    for count in counts:
        next(probe)
        offsets = [each for each in offsets if ctypes.c_ssize_t.from_address(id(probe) + each).value == count]
    (offset,) = offsets
    return offset
