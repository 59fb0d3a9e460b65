"""The positions of the iterators in a script's variables that read no `DataLoader`, such as its own generators.

An iterator can't be saved. So outlast observes how far it has come, and a restarted process advances its own as far.
That needs an iterator which the restarted process has too: one that exists when a loop of the training is entered.

The *sources* of an iterator are the parts whose progress can be measured: a generator, whose resumptions are counted,
an iterator over a container, which knows how many items remain, and `itertools.count`. Wrappers such as `enumerate` and
`zip` are advanced until their sources have made the same progress. A file that is being read is moved by `seek`.
"""

import gc
import io
import itertools
import operator
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import torch

from outlast.programs.data.positions.inputs import DrawLog, LoaderInputs, Values
from outlast.programs.data.positions.readers import MARKER, values_on_stack
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.utils.code_events import watch_code
from outlast.utils.messages.log import logger
from outlast.utils.messages.replay_progress import replaying

MAX_LOGGED_PER_STEP = 64
"""For how many of a generator's items in a step the RNG states are read, which takes tens of microseconds."""
_MAX_PINNED = 64
_WRAPPERS = (enumerate, zip, map, filter, itertools.islice, itertools.batched, itertools.starmap)
"""These keep no item from one call of `next` to the following one."""
_EXHAUSTED = object()


class _CountedGenerator:
    """Counts a generator's items, and logs the RNG states with which it has made them.

    Attributes:
        count: How often it was resumed, except by another counted generator, whose replay repeats that.
        draws: The log. It may be ahead of `count`, if it is an earlier process's.
        pinned: The log's entries from the latest steps in which one of its loops has begun, perhaps over a shuffled
            list. A long log drops entries, but later items depend on these.
        num_logged: How many resumptions were logged in this step.
        is_repeatable: Whether only the training's thread has resumed it, and it hasn't read a `DataLoader`.
    """

    def __init__(self, generator: Any) -> None:
        self.generator: Callable[[], Any] = weakref.ref(generator)
        self.count = 0
        self.draws = DrawLog()
        self.pinned = dict[int, Values]()
        self.num_logged = 0
        self.is_repeatable = True
        self._count_at_step = 0
        self._num_remaining = 0
        frame = generator.gi_frame
        named = (frame.f_globals[name] for name in frame.f_code.co_names if name in frame.f_globals)
        self._inputs = LoaderInputs(None, [*frame.f_locals.values()], [*named])
        self._before: Values | None = None

    def begin_step(self) -> None:
        """Pin the previous step's entries if the generator's loops now have more items left than before it."""
        loops = (each for each in gc.get_referents(self.generator()) if _has_length(each))
        num_remaining = sum(map(operator.length_hint, loops))
        if num_remaining > self._num_remaining:
            self.pinned |= {n: entry for n, entry in self.draws.entries.items() if n >= self._count_at_step}
            self.pinned = dict([*self.pinned.items()][-_MAX_PINNED:])
        self._num_remaining = num_remaining
        self._count_at_step = self.count
        self.num_logged = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the log."""
        return {"draws": vars(self.draws), "pinned": self.pinned}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Adopt a copy of an earlier process's log."""
        draws = state["draws"]
        self.draws = DrawLog(**draws | {"entries": dict(draws["entries"]), "last": dict(draws["last"])})
        self.pinned = dict(state["pinned"])
        self._count_at_step = self.draws.num_calls

    def on_resume(self) -> None:
        """Note that the generator is about to make an item, and give it the RNG states that it first had."""
        self.count += 1
        if self.count <= self.draws.num_calls:
            self._inputs.assign(self.draws.entries.get(self.count - 1) or self.pinned.get(self.count - 1, {}))
        elif self.num_logged < MAX_LOGGED_PER_STEP:
            self.num_logged += 1
            self._before = self._inputs.read()

    def on_suspend(self) -> None:
        """Note that it has made the item, or has ended."""
        if self._before is not None:
            self.draws.record(self.count - 1, self._before, self._inputs, is_sampler=False)
            self._before = None


class _WatchedIterator:
    """An iterator in a variable, and its sources.

    Attributes:
        iterator: Returns the iterator, or None if it was a generator, and is gone.
        generators: Its sources that are generators.
        precedence: Is larger for an iterator that may read another, and so must be advanced before that one.
    """

    def __init__(self, iterator: Any, generators: list[_CountedGenerator], others: list[Any]) -> None:
        is_generator = isinstance(iterator, types.GeneratorType)
        self.iterator: Callable[[], Any] = weakref.ref(iterator) if is_generator else lambda: iterator
        self.generators = generators
        self.precedence = bool(generators), _depth_of(iterator)
        self._others = [(source, _position_of(source)) for source in others]

    @property
    def is_restorable(self) -> bool:
        """Whether advancing the iterator in another process gives the same items, as far as that can be seen."""
        return all(each.is_repeatable for each in self.generators)

    def progress(self) -> int:
        """Return how many items the sources have given since the iterator was found."""
        others = sum(round(abs(_position_of(source) - start) / _stride_of(source)) for source, start in self._others)
        return others + sum(each.count for each in self.generators)


class IteratorPositions:
    """The positions of the iterators and files that `find` has seen in a script's variables."""

    def __init__(self) -> None:
        self._iterators = dict[str, _WatchedIterator]()
        self._files = weakref.WeakValueDictionary[str, io.IOBase]()
        self._counted = dict[int, _CountedGenerator]()
        """By the id of the generator's frame."""
        self._codes = dict[int, types.CodeType]()
        self._running: _CountedGenerator | None = None
        self._thread = threading.get_ident()
        self._stored: dict[str, Any] = {"iterators": {}, "files": {}}

    def find(self) -> None:
        """Begin to watch the iterators that are new. Every process calls this at the same places of the script."""
        known = {id(each.iterator()): each for each in self._iterators.values()}
        self._counted = {key: each for key, each in self._counted.items() if each.generator() is not None}
        self._iterators = {}
        for path, value in values_on_stack(enters_iterators=False):
            if isinstance(value, io.IOBase):
                self._files[path] = value
            elif isinstance(value, Iterator) and (watched := known.get(id(value)) or self._watch(path, value)):
                self._iterators[path] = watched

    def begin_step(self) -> None:
        """Note that a step begins."""
        self._running = None  # in case it has raised an exception
        for counted in self._counted.values():
            counted.begin_step()

    def note_loader_read(self) -> None:
        """Note that a `DataLoader` has delivered a batch. A generator that has read it is left to `LoaderPositions`."""
        if self._running is not None and threading.get_ident() == self._thread:
            self._running.is_repeatable = False

    def restores(self, value: Any) -> bool:
        """Return whether a value is an iterator or a file whose position is part of this state."""
        if isinstance(value, io.IOBase):
            return any(file is value and _read_position(file) is not None for file in self._files.values())
        return any(each.iterator() is value and each.is_restorable for each in self._iterators.values())

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the positions."""
        iterators = {
            path: {"progress": progress, "logs": [counted.state_dict() for counted in each.generators]}
            for path, each in self._iterators.items()
            if each.iterator() is not None and each.is_restorable and (progress := each.progress())
        }
        files = {path: position for path, file in self._files.items() if (position := _read_position(file)) is not None}
        if not (iterators or files):
            return {}
        encoded = encode_state({"iterators": iterators, "files": files})
        return {"encoded": torch.frombuffer(bytearray(encoded), dtype=torch.uint8)}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        """Adopt an earlier process's positions, before the first call of `find`."""
        if state:
            self._stored = decode_state(state["encoded"].cpu().numpy().tobytes())

    def finish_replay(self) -> None:
        """Move the iterators to their stored positions. The caller then restores the RNGs and the other values."""
        stored, self._stored = self._stored, {"iterators": {}, "files": {}}
        for path in sorted(stored["iterators"].keys() - self._iterators.keys()):
            logger.warning(f"warning: {path} didn't exist when training resumed. Create it before the loop")
        for path, watched in sorted(self._iterators.items(), key=lambda pair: pair[1].precedence, reverse=True):
            if path in stored["iterators"]:
                _advance(path, watched, stored["iterators"][path]["progress"])
        for path, position in stored["files"].items():
            if (file := self._files.get(path)) is not None and _read_position(file) is not None:
                file.seek(position)

    def close(self) -> None:
        """Stop counting."""
        for code in self._codes.values():
            watch_code(code, {})

    def _watch(self, path: str, iterator: Any) -> _WatchedIterator | None:
        if not (sources := _sources_of(iterator)):
            return None
        generators = [each for each in sources if isinstance(each, types.GeneratorType)]
        if not all(map(self._count_items, generators)):
            return None
        counted = [self._counted[id(each.gi_frame)] for each in generators]
        for each, log in zip(counted, self._stored["iterators"].get(path, {}).get("logs", ()), strict=False):
            each.load_state_dict(log)
        return _WatchedIterator(iterator, counted, [each for each in sources if each not in generators])

    def _count_items(self, generator: Any) -> bool:
        """Begin to count a generator's items, unless that has begun. Return False if that is impossible."""
        if generator.gi_running or generator.gi_frame is None or MARKER in generator.gi_frame.f_locals:
            return False
        if not self._counted_of(generator.gi_frame):
            self._counted[id(generator.gi_frame)] = _CountedGenerator(generator)
        events = sys.monitoring.events
        callbacks = dict.fromkeys((events.PY_START, events.PY_RESUME), self._on_resume)
        callbacks |= dict.fromkeys((events.PY_YIELD, events.PY_RETURN), self._on_suspend)
        self._codes[id(generator.gi_code)] = generator.gi_code
        return watch_code(generator.gi_code, callbacks)

    def _counted_of(self, frame: types.FrameType) -> _CountedGenerator | None:
        counted = self._counted.get(id(frame))
        return counted if counted and getattr(counted.generator(), "gi_frame", None) is frame else None

    def _on_resume(self, frame: types.FrameType) -> None:
        if not ((counted := self._counted_of(frame)) and counted.is_repeatable):
            return
        if threading.get_ident() != self._thread:
            counted.is_repeatable = False
        elif self._running is None:
            self._running = counted
            counted.on_resume()

    def _on_suspend(self, frame: types.FrameType) -> None:
        if self._running is not None and self._counted.get(id(frame)) is self._running:
            self._running.on_suspend()
            self._running = None


def _advance(path: str, watched: _WatchedIterator, progress: int) -> None:
    iterator = watched.iterator()
    try:
        with replaying(max(0, progress - watched.progress())) as note_item:
            while watched.progress() < progress and next(iterator, _EXHAUSTED) is not _EXHAUSTED:
                note_item()
    except Exception as e:  # the user's code, which may expect values from `send`
        logger.warning(f"warning: {path} couldn't be advanced to its position: {type(e).__name__}: {e}")


def _sources_of(iterator: Any) -> list[Any]:
    """Return an iterator's sources, or nothing unless all of its progress can be measured."""
    if type(iterator) in _WRAPPERS:
        sources = [*map(_sources_of, _wrapped_by(iterator))]
        return [*itertools.chain(*sources)] if all(sources) else []
    if isinstance(iterator, types.GeneratorType):
        return [iterator]
    if type(iterator) is itertools.count:
        with suppress(ValueError):  # it counts with other numbers than integers and floats
            return [iterator] if _stride_of(iterator) else []
    return [iterator] if _has_length(iterator) else []


def _has_length(value: Any) -> bool:
    """Return whether a value is a built-in iterator that knows how many items remain."""
    is_builtin = type(value).__module__ in ("builtins", "collections")
    return is_builtin and isinstance(value, Iterator) and operator.length_hint(value, -1) >= 0


def _wrapped_by(iterator: Any) -> list[Any]:
    """Return the iterators that one of `_WRAPPERS` reads."""
    referents = gc.get_referents(iterator) if type(iterator) in _WRAPPERS else ()
    held = (part for each in referents for part in (each if type(each) is tuple else [each]))
    return [part for part in held if isinstance(part, Iterator)]


def _depth_of(iterator: Any) -> int:
    return 1 + max(map(_depth_of, _wrapped_by(iterator)), default=0)


def _position_of(source: Any) -> float:
    """Return a number that changes by `_stride_of` with each item of a source that isn't a generator."""
    return _count_arguments(source)[0] if type(source) is itertools.count else operator.length_hint(source)


def _stride_of(source: Any) -> float:
    return abs(_count_arguments(source)[1]) if type(source) is itertools.count else 1


def _count_arguments(counter: Any) -> tuple[float, float]:
    """Return the next item and the step of `itertools.count`, which only its `repr` shows."""
    start, _, step = repr(counter).removeprefix("count(").removesuffix(")").partition(", ")
    return float(start), float(step or 1)


def _read_position(file: io.IOBase) -> int | None:
    """Return the position of a file that is only being read, or None for any other, or if Python can't tell it."""
    with suppress(OSError, ValueError):  # it is closed, or a text file whose lines are read by `next`
        return file.tell() if file.readable() and not file.writable() and file.seekable() else None
    return None
