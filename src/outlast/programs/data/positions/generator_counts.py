"""Counts the items of a script's generators through `sys.monitoring`, and logs the RNG states that each has had."""

import gc
import inspect
import operator
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, FrameType
from typing import Any

import torch

from outlast.config.context.loop_plan import has_training_loop
from outlast.programs.data.positions.inputs import DrawLog, LoaderInputs, Values
from outlast.programs.data.positions.readers import MARKER
from outlast.utils.code_events import watch_code

MAX_LOGGED_PER_STEP = 64
"""For how many of a generator's items in a step the RNG states are read, which takes tens of microseconds."""
MAX_STARTS_PER_STEP = 16
"""How many new generators of one function are counted in a step. Searching for the RNGs of each takes a millisecond."""
_MAX_PINNED = 64
_COUNTER = "<outlast counter>"
"""The key of a `CountedGenerator` among its frame's variables, so that it lives exactly as long as these."""


class CountedGenerator:
    """What has been observed of a generator.

    Attributes:
        name: The qualified name of its function.
        count: How often it was resumed.
        draws: The log of its RNG states. It may be ahead of `count`, if it is an earlier process's.
        pinned: The log's entries from the latest steps in which one of its loops has begun, perhaps over a shuffled
            list. A long log drops entries, but later items depend on these.
        is_advanced_elsewhere: Whether it has read a `DataLoader`, or another thread has resumed it. The replay of that
            loader, or that thread, then advances it after a restart.
        arguments: What `GeneratorCounts.describe_arguments` has returned at its start, if that was observed.
    """

    def __init__(self, frame: FrameType) -> None:
        self.name = frame.f_code.co_qualname
        self.count = 0
        self.draws = DrawLog()
        self.pinned = dict[int, Values]()
        self.is_advanced_elsewhere = MARKER in frame.f_locals
        self.arguments: Any = None
        self._step: int | None = None
        self._count_at_step = 0
        self._num_remaining = 0
        named = (frame.f_globals[name] for name in frame.f_code.co_names if name in frame.f_globals)
        self._inputs = LoaderInputs(None, [*frame.f_locals.values()], [*named])
        self._before: Values | None = None

    def begin_step(self, generator: Any) -> None:
        """Pin the previous step's entries if the generator's loops now have more items left than before it."""
        num_remaining = sum(map(operator.length_hint, filter(has_length, gc.get_referents(generator))))
        if num_remaining > self._num_remaining:
            self.pinned |= {n: entry for n, entry in self.draws.entries.items() if n >= self._count_at_step}
            self.pinned = dict([*self.pinned.items()][-_MAX_PINNED:])
        self._num_remaining = num_remaining

    def state_dict(self) -> dict[str, Any]:
        """Return the log."""
        return {"draws": vars(self.draws), "pinned": self.pinned}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Adopt a copy of an earlier process's log."""
        draws = state["draws"]
        self.draws = DrawLog(**draws | {"entries": dict(draws["entries"]), "last": dict(draws["last"])})
        self.pinned = dict(state["pinned"])
        self._count_at_step = self.draws.num_calls

    def on_resume(self, step: int) -> None:
        """Note that the generator is about to make an item, and give it the RNG states that it first had."""
        self.count += 1
        self._before = None
        if self.count <= self.draws.num_calls:
            self._inputs.assign(self.draws.entries.get(self.count - 1) or self.pinned.get(self.count - 1, {}))
            return
        if step != self._step:
            self._step = step
            self._count_at_step = self.count - 1
        if self.count - self._count_at_step <= MAX_LOGGED_PER_STEP:
            self._before = self._inputs.read()

    def on_suspend(self) -> None:
        """Note that it has made the item."""
        if self._before is not None:
            self.draws.record(self.count - 1, self._before, self._inputs, is_sampler=False)
            self._before = None


class GeneratorCounts:
    """Counts the generators that it is given, and all later ones with the code that it watches.

    Args:
        describe_arguments: Given a frame that is about to start, returns what to keep of its arguments.

    Attributes:
        stored_logs: During a replay, the log for a generator that starts, by its function's qualified name.
    """

    def __init__(self, describe_arguments: Callable[[FrameType], Any]) -> None:
        self.describe_arguments = describe_arguments
        self.stored_logs = dict[str, Any]()
        self._codes = dict[int, CodeType]()
        self._num_starts = dict[int, int]()
        self._step = 0
        self._thread = threading.get_ident()
        events = sys.monitoring.events
        callbacks = {
            events.PY_START: self._on_start,
            events.PY_RESUME: self._on_resume,
            events.PY_YIELD: self._on_suspend,
        }
        # A compiled function may run a generator, and would then compile these too.
        self._callbacks: Any = {event: torch.compiler.disable(each) for event, each in callbacks.items()}

    def count(self, generator: Any) -> None:
        """Begin to count a generator's items, unless that has begun or is impossible."""
        frame = generator.gi_frame
        if frame is not None and self.watch(generator.gi_code) and _COUNTER not in frame.f_locals:
            frame.f_locals[_COUNTER] = counted = CountedGenerator(frame)
            counted.is_advanced_elsewhere |= generator.gi_running

    def watch(self, code: CodeType) -> bool:
        """Count the generators with some code that start from now on. Return False if that is impossible."""
        if has_training_loop(code):
            return False
        self._codes[id(code)] = code
        return watch_code(code, self._callbacks)

    def unwatch(self, kept: Iterable[CodeType] = ()) -> None:
        """Stop counting, except for the generators with some codes."""
        for key in self._codes.keys() - set(map(id, kept)):
            watch_code(self._codes.pop(key), {})

    def begin_step(self) -> None:
        """Note that a step begins, or that a replay asks for another item."""
        self._step += 1
        self._num_starts.clear()

    def note_loader_read(self) -> None:
        """Note that a `DataLoader` has delivered a batch to the generators on the stack."""
        frame = inspect.currentframe() if self._codes else None
        while frame:
            if id(frame.f_code) in self._codes and _COUNTER in frame.f_locals:
                frame.f_locals[_COUNTER].is_advanced_elsewhere = True
            frame = frame.f_back

    def _on_start(self, frame: FrameType) -> None:
        variables = frame.f_locals
        num_starts = self._num_starts[id(frame.f_code)] = self._num_starts.get(id(frame.f_code), 0) + 1
        if _COUNTER not in variables and num_starts <= MAX_STARTS_PER_STEP:
            variables[_COUNTER] = CountedGenerator(frame)
            if frame.f_code.co_qualname in self.stored_logs:
                variables[_COUNTER].load_state_dict(self.stored_logs[frame.f_code.co_qualname])
        if _COUNTER in variables and threading.get_ident() == self._thread:
            variables[_COUNTER].arguments = self.describe_arguments(frame)
        self._on_resume(frame)

    def _on_resume(self, frame: FrameType) -> None:
        variables = frame.f_locals
        counted = variables.get(_COUNTER)
        if MARKER in variables:
            variables[MARKER].num_later_items += 1
        elif counted and threading.get_ident() != self._thread:
            counted.is_advanced_elsewhere = True
        elif counted and not counted.is_advanced_elsewhere:
            counted.on_resume(self._step)

    def _on_suspend(self, frame: FrameType) -> None:
        counted = frame.f_locals.get(_COUNTER)
        if counted and not counted.is_advanced_elsewhere:
            counted.on_suspend()


def counted_of(generator: Any) -> CountedGenerator | None:
    """Return what has been observed of a generator, unless it has ended or isn't counted."""
    frame = generator.gi_frame
    return frame and frame.f_locals.get(_COUNTER)


def is_advanced_elsewhere(generator: Any) -> bool:
    """Return whether a generator reads a loader, or is resumed by another thread."""
    counted = counted_of(generator)
    frame = generator.gi_frame
    return bool(counted and counted.is_advanced_elsewhere) or (frame is not None and MARKER in frame.f_locals)


def has_length(value: Any) -> bool:
    """Return whether a value is a built-in iterator that knows how many items remain."""
    is_builtin = type(value).__module__ in ("builtins", "collections", "itertools")
    return is_builtin and isinstance(value, Iterator) and operator.length_hint(value, -1) >= 0
