"""Estimates a training's number of steps and its remaining time from the lengths and the positions of its loops.

An *epoch* is a pass of the outermost loop, if that has another loop inside it. Lengths only say how many passes a loop
may make. How many steps a pass has is observed, which accounts for gradient accumulation and for an inner loop that
ends early. A script can leave its loops at any time, so the results are only shown, and decide nothing.
"""

from collections import deque
from collections.abc import Callable, Sequence
from statistics import median_low
from typing import NamedTuple

from outlast.core.events import MAX_EPOCHS, OPEN_ENDED_STEPS, kinds
from outlast.programs.loops.cursor import LoopPosition
from outlast.programs.loops.trainer_adapters import TrainerPlan

_NUM_TIMED_STEPS = 2000
"""How many recent steps give the time of a step. They should include an evaluation that runs every so many steps."""
_NUM_TIMED_EPOCHS = 3


class _OpenLoop(NamedTuple):
    position: LoopPosition
    length: int | None


class _FirstUpdate(NamedTuple):
    """The pass and the step at which this process has first seen an update in a loop."""

    position: LoopPosition
    num_passes: int
    step: int


class ProgressEstimator:
    """Follows the steps of one training in one process.

    Args:
        read_plan: Returns what a framework's trainer intends, which takes precedence over the loops' lengths.

    Attributes:
        lengths: By depth, the length of each loop's latest header, or None. The caller of a generator has no entry.
    """

    def __init__(self, read_plan: Callable[[], TrainerPlan | None]) -> None:
        self._read_plan = read_plan
        self.lengths = dict[int, int | None]()
        self._first_update: _FirstUpdate | None = None
        self._epoch: int | None = None
        self._step_times = deque[float]()
        self._total_s = 0.0
        """The sum of `_step_times`."""
        self._first_step_times = deque[float](maxlen=_NUM_TIMED_EPOCHS)
        """The times of the epochs' first steps, which include what the script does between two epochs."""

    def on_step(self, step: int, positions: Sequence[LoopPosition], seconds: float) -> kinds.LoopFields:
        """Return the progress after a step, given the open loops and the time since the previous step."""
        loops = [_OpenLoop(each, self.lengths[depth]) for depth, each in enumerate(positions) if depth in self.lengths]
        epoch, epochs, steps_left = self._read_plan() or self._plan_of(loops, step)
        self._add_time(epoch, seconds)
        if not epochs or epochs >= MAX_EPOCHS:  # such a number only stands for "until the script stops"
            epochs = 0
        fields = kinds.LoopFields(expected_steps=0)
        if steps_left is not None and 0 <= steps_left < OPEN_ENDED_STEPS:
            fields["expected_steps"] = step + steps_left
            if self._step_times:
                fields["left_s"] = round(self._estimate_seconds(steps_left, max(0, epochs - epoch)), 1)
        if epoch:
            fields["epoch"] = epoch
            fields["epochs"] = epochs
        return fields

    def _plan_of(self, loops: Sequence[_OpenLoop], step: int) -> TrainerPlan:
        if not loops:  # the script has left them in its last step
            return TrainerPlan(0, None, 0)
        total = self._count_steps(loops, 0, step)
        steps_left = None if total is None else int(total) - step
        if len(self.lengths) < 2:
            return TrainerPlan(0, None, steps_left)
        return TrainerPlan(loops[0].position.num_passes, loops[0].length, steps_left)

    def _count_steps(self, loops: Sequence[_OpenLoop], steps_before: int, step: int) -> float | None:
        """Return how many steps the first of some nested loops will have made, given the run's steps before it."""
        (position, length), *inner = loops
        if length is None or position.num_passes > length:
            return None
        passes_left = length - position.num_passes
        steps_so_far = step - steps_before
        # A checkpoint of a release up to 0.7.0 lacks the step at which the pass began.
        if not inner or position.steps_before is None:
            return steps_so_far + int(passes_left * self._steps_per_pass(position, steps_so_far, step))
        steps_in_earlier_passes = position.steps_before - steps_before
        if steps_in_earlier_passes and position.num_passes > 1:
            steps_per_pass = steps_in_earlier_passes / (position.num_passes - 1)
        else:
            steps_per_pass = self._count_steps(inner, position.steps_before, step)
        if steps_per_pass is None:
            return None
        steps_in_this_pass = max(steps_per_pass, step - position.steps_before)
        return steps_in_earlier_passes + steps_in_this_pass + passes_left * steps_per_pass

    def _steps_per_pass(self, position: LoopPosition, steps_so_far: int, step: int) -> float:
        """Return the rate of the innermost loop since its first update, before which it may only have gathered data."""
        first = self._first_update
        if first is None or first.position is not position:
            first = self._first_update = _FirstUpdate(position, position.num_passes, step)
        if position.num_passes > first.num_passes:
            return (step - first.step) / (position.num_passes - first.num_passes)
        return steps_so_far / max(position.num_passes, 1)

    def _add_time(self, epoch: int, seconds: float) -> None:
        previous, self._epoch = self._epoch, epoch
        if previous is None:  # a process's first step also starts workers and compiles
            return
        if epoch != previous:
            self._first_step_times.append(seconds)
            if self._step_times:
                return
        self._step_times.append(seconds)
        self._total_s += seconds
        if len(self._step_times) > _NUM_TIMED_STEPS:
            self._total_s -= self._step_times.popleft()

    def _estimate_seconds(self, steps_left: int, epochs_left: int) -> float:
        step_s = self._total_s / len(self._step_times)
        first_step_s = median_low(self._first_step_times) if self._first_step_times else step_s
        num_first_steps = min(epochs_left, steps_left)
        return num_first_steps * first_step_s + (steps_left - num_first_steps) * step_s
