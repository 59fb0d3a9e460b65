"""Recognizes what a microbatch has left in the script's variables, when the update passes it to a collective.

Tracing the update's operations would change which kernels it uses. So an argument is recognized by its memory or by its
numbers, which covers copies and conversions, but not arithmetic.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, TypeGuard

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from outlast.programs.effects.watch import watch_objects
from outlast.programs.state.fingerprint.initial_state import leaves
from outlast.programs.state.tracking.frames import Frames, user_frames
from outlast.programs.state.tracking.objects import Kind
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.program import TrackedProgram
from outlast.programs.state.tracking.snapshot import KEYED, Limits, is_readable

_LIMITS = Limits(objects=5000, items=16, length=100_000, elements=0, hashed_bytes=None)
_MAX_NUMBERS = 1024
"""The size of the largest tensor whose numbers are compared."""


class MicrobatchValues:
    """Reads the variables that microbatches assign, but only in a step whose update is expected to call a collective.

    Each place that calls one is examined once. It is expected in the next step, and again after its last interval.

    Args:
        program: Knows the script's variables, and which of them microbatches change.
        current_step: Returns the number of the open step.
    """

    def __init__(self, program: TrackedProgram, current_step: Callable[[], int]) -> None:
        self._program = program
        self._current_step = current_step
        self._step = 0
        self._due_steps = set[int]()
        self._last_calls: dict[tuple[Any, ...], int | None] = {}
        """For each call stack, the step in which it has last called a collective, or None once it is examined."""
        self._names: dict[StorageWeakRef | float, str] = {}
        """The variable that has held each tensor and number after a microbatch of `_step`, if that step was due."""

    def after_microbatch(self) -> None:
        """Record the values that a microbatch has left, if its step is due."""
        if (step := self._current_step()) != self._step:
            self._step = step
            self._names = {}
        if step not in self._due_steps:
            return
        for name, value in self._assigned_values():
            if _is_plain_tensor(value):
                self._names.setdefault(StorageWeakRef(value.untyped_storage()), name)
            for number in _numbers(value, max_count=1):
                self._names.setdefault(number, name)

    def source_of(self, arguments: Any) -> str:
        """Return the variable of a microbatch that a collective's arguments come from, or "" if none is known."""
        place = tuple((frame.f_code, frame.f_lineno) for frame in user_frames(self._program.scope))
        if (previous := self._last_calls.get(place, 0)) is None:
            return ""
        if self._step not in self._due_steps:
            self._last_calls[place] = self._step
            self._due_steps |= {self._step + 1, 2 * self._step - previous} - {self._step}
            return ""
        self._last_calls[place] = None
        return summarize(filter(None, (self._name_of(value) for _, value in leaves(arguments, ""))))

    def _name_of(self, value: Any) -> str:
        if _is_plain_tensor(value) and (name := self._names.get(StorageWeakRef(value.untyped_storage()))):
            return name
        numbers = _numbers(value, _MAX_NUMBERS)
        known = [number for number in numbers if number in self._names]
        if len(known) < len(numbers):  # among other numbers, a short one such as a count may be a coincidence
            known = [number for number in known if not (math.frexp(number)[0] * 2**12).is_integer()]
        return self._names[known[0]] if known else ""

    def _assigned_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the name and value of each number and tensor in the places that microbatches change."""
        program = self._program
        frames = Frames(self._program.scope)
        frames.read(ignored=())
        for entry in watch_objects(program.roots | frames.mirrors | frames.globals, program.scope, _LIMITS).entries:
            if entry.contents is None or entry.kind not in (*KEYED, Kind.SEQUENCE):
                continue
            for key, value in entry.contents.items() if entry.kind in KEYED else enumerate(entry.contents):
                if type(value) in (int, float, Tensor) and program.is_per_group(name := entry.name_of(key)):
                    yield name, value


def _is_plain_tensor(value: Any) -> TypeGuard[Tensor]:
    return type(value) is Tensor and is_readable(value)


def _numbers(value: Any, max_count: int) -> list[float]:
    """Return a number or a small tensor's elements, rounded to float32. 0 and 1 are too common to tell anything."""
    if type(value) is float or (type(value) is int and value.bit_length() < 64):
        value = torch.tensor(value, dtype=torch.float64, device="cpu")
    if not _is_plain_tensor(value) or value.numel() > max_count or value.is_complex():
        return []
    return [number for number in value.detach().float().flatten().tolist() if number not in (0, 1)]
