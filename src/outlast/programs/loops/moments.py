"""Records and restores the moments of `cursor.py`, and decides which passes are worth their cost.

Recording a moment makes the tracker examine the whole script, which may take longer than a short pass, such as that of
a GAN whose innermost loop trains the critic five times. So a short pass gets moments only if a checkpoint is expected
during it. Any other checkpoint, such as that of a stop, waits for the next pass.

A long pass can do without them too if it is a single step, as in transformers' `Trainer`, whose innermost loop has the
microbatches. A checkpoint then waits for the end of that pass, which a restarted script needn't repeat.
"""

import itertools
import math
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from outlast.core.checkpoint.schedule import passes_multiple
from outlast.core.gradients.numerics.rng import generator_states, global_generators, load_generator_states
from outlast.programs.state.tracking.tracker import StateTracker

SHORT_PASS_S = 2.0
"""How long a stop's checkpoint may wait for a pass to end."""
MAX_UNRECORDED_STEPS = 100
"""The most steps between two passes with moments, in which checkpoints by time can be written."""
MIN_SHORT_PASSES = 3
"""How many short passes a loop must have made before one lacks moments. A warm-up may precede a stage of hours."""
_AFFORDABLE_S = 1.0
_AFFORDABLE_SHARE = 0.01
"""Moments that no checkpoint needs may take `_AFFORDABLE_S`, and this share of the training's time."""
_BEFORE_TRAINING = 0
"""The number of the first moment, at which every process has the same values anyway."""


@dataclass
class PassLengths:
    """The longest pass of an outer loop that this process has seen.

    Attributes:
        ends_after_step: Whether each pass has ended soon after a step, and no inner loop has made a pass in between.
    """

    began_at: float
    began_at_step: int
    num_passes: int = 0
    seconds: float = 0.0
    steps: int | None = None
    ends_after_step: bool = True

    @property
    def is_long_step(self) -> bool:
        """Whether a stop couldn't wait for the next pass, but can wait for the end of this one, after its only step."""
        return self.seconds > SHORT_PASS_S and self.steps == 1 and self.ends_after_step

    def begin_pass(self, now: float, step: int) -> None:
        """Note that a pass has ended, and another begins."""
        self.seconds = max(self.seconds, now - self.began_at)
        self.steps = max(self.steps or 0, step - self.began_at_step)
        self.num_passes += 1
        self.began_at = now
        self.began_at_step = step

    def may_hold_checkpoint(self, interval: int, steps_left: int | None = None) -> bool:
        """Return whether the present pass may go on for long after a step, or may reach a multiple or the last step."""
        if not self.steps or (self.seconds > SHORT_PASS_S and not self.is_long_step):
            return True
        if steps_left is not None and steps_left <= self.steps:  # a longer run would continue from this pass
            return True
        step = self.began_at_step
        return any(passes_multiple(step, step + self.steps, each) for each in (interval, MAX_UNRECORDED_STEPS))


class Moments:
    """The script's values and RNGs at the moments that lead to its position.

    Args:
        tracker: Records the values, and stores them in checkpoints.
        rngs: The RNG states of a loaded checkpoint's moments.

    Attributes:
        rngs: The RNG states at each moment.
    """

    def __init__(self, tracker: StateTracker, rngs: Mapping[int, Mapping[str, Any]]) -> None:
        self._tracker = tracker
        self.rngs = dict(rngs)
        # A checkpoint between two passes also holds the moments of an earlier pass, whose numbers are taken too.
        stored = map(int, tracker.loaded.epoch_starts if tracker.loaded else ())
        self._numbers = itertools.count(max([*rngs, *stored], default=_BEFORE_TRAINING - 1) + 1)
        self._lengths = dict[int, PassLengths]()
        self._stepped_at = -math.inf
        """When the last step has ended, unless a pass has begun since."""
        self._began_at = time.monotonic()
        self._recording_s = 0.0

    @property
    def are_affordable(self) -> bool:
        """Whether the moments so far have taken so little time that any pass may have them."""
        return self._recording_s < _AFFORDABLE_S + _AFFORDABLE_SHARE * (time.monotonic() - self._began_at)

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Context manager whose time counts for `are_affordable`, once even if it is nested."""
        before_s = self._recording_s
        started_at = time.monotonic()
        yield
        self._recording_s = before_s + time.monotonic() - started_at

    @property
    def has_long_steps(self) -> bool:
        """Whether an outer loop's passes lack moments because a checkpoint can wait for their ends."""
        return any(each.is_long_step for each in self._lengths.values())

    def on_step(self) -> None:
        """Note that a step has ended."""
        self._stepped_at = time.monotonic()

    def on_pass(self) -> None:
        """Note that any loop begins a pass."""
        self._stepped_at = -math.inf

    def on_pass_end(self, depth: int) -> None:
        """Note that a loop has ended a pass, without an update since the last step."""
        if depth in self._lengths and time.monotonic() - self._stepped_at > SHORT_PASS_S:
            self._lengths[depth].ends_after_step = False

    def are_worthwhile(self, depth: int, step: int, interval: int, steps_left: int | None = None) -> bool:
        """Note that an outer loop begins a pass after some steps, and return whether that should get moments."""
        if depth in self._lengths:
            self._lengths[depth].begin_pass(time.monotonic(), step)
        else:
            self._lengths[depth] = PassLengths(time.monotonic(), step)
        lengths = self._lengths[depth]
        if lengths.num_passes < MIN_SHORT_PASSES and lengths.seconds <= SHORT_PASS_S:
            return True
        return lengths.may_hold_checkpoint(interval, steps_left)

    def record(self, kept: Collection[int]) -> int:
        """Record a moment, and return its number. Forget all earlier ones but some."""
        number = next(self._numbers)
        self.rngs = {each: self.rngs[each] for each in kept} | {number: read_rngs()}
        if number != _BEFORE_TRAINING:
            self._tracker.begin_epoch(number, kept)
            self._tracker.program.frames.release_values()
        return number

    def restore(self, number: int) -> None:
        """Give the script the values and RNGs of a loaded moment."""
        if number != _BEFORE_TRAINING:
            self._tracker.restore(number)
        write_rngs(self.rngs[number])


def read_rngs() -> dict[str, Any]:
    """Return the states of the global RNGs."""
    return generator_states(global_generators())


def write_rngs(states: Mapping[str, Any]) -> None:
    """Load the result of `read_rngs`."""
    load_generator_states(global_generators(), states)
