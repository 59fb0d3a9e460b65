"""Checks that a custom loop has as many steps as its script expects.

A batch multiplier shortens the epochs, but not `len(loader)`. Whatever a script derives from that length can then
be longer than the run, or than the epochs in which it is used.
"""

import weakref
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import ChainedScheduler, LambdaLR, LRScheduler

from outlast.core.events import OPEN_ENDED_STEPS
from outlast.programs.api.checks.parity import require_parity
from outlast.programs.api.state.batch_feed import BatchFeed
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.state.structure_changes import StructureChanges
from outlast.utils.batch_multiplier import batch_multiplier, multiplier_flag
from outlast.utils.messages.startup_notices import StartupNotice

_REMEDY = "divide the batches of all ranks by outlast.get_data_parallel_size() (see `outlast docs ddp`)"
_NUM_PROBES = 64
"""At how many steps a schedule's function is evaluated, to find about where it ends."""


def cut_steps_notices(feed: BatchFeed, epochs: int, steps: int, allow_change: Collection[str]) -> list[str]:
    """Return the line for a run whose `epochs` end it before its `steps`.

    Raises:
        UserError: The batch multiplier is the reason.
    """
    total = epochs * _epoch_steps(feed)
    if not 0 < total < steps:
        return []
    line = f"epochs={epochs} ends the run after {total} steps, before steps={steps}"
    if steps > total * batch_multiplier():  # the script alone would end early too, so `steps` is only a limit
        return [StartupNotice("short_run", f"notice: {line}")]
    line = f"{line}, because {multiplier_flag()} shortens the epochs: omit epochs=, or {_REMEDY}"
    require_parity(line, allow_change)
    return [StartupNotice("short_run", f"warning: {line}")]


def _describe_sized_by_loader(scheduler: LRScheduler, feed: BatchFeed, steps: int) -> str | None:
    """Return a message if a schedule has the length that a run of `steps` would have without a batch multiplier."""
    batches = feed.source.length or 0
    length = _declared_length(scheduler)
    epochs = steps // feed.epoch_steps if feed.epoch_steps else steps - OPEN_ENDED_STEPS
    own = feed.microbatches // batch_multiplier()
    epoch_steps = _epoch_steps(feed)
    is_sized_by_loader = epochs * (batches // own) - 1 <= length <= epochs * -(-batches // own) + 1
    if not is_sized_by_loader or length <= epochs * epoch_steps + 1:
        return None
    return (
        f"{type(scheduler).__name__} is sized for {length} steps, but {multiplier_flag()} shortens "
        f"the epochs, and not len(loader): size it for {epochs * epoch_steps} steps, {epoch_steps} per epoch"
    )


@dataclass
class _Progress:
    """What is known of one scheduler.

    Attributes:
        positions: The last few steps, each with the scheduler's position at its start.
        is_projected: Whether its length has been compared with the run's.
    """

    positions: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=3))
    is_projected: bool = False

    def rate(self) -> int:
        """Return how far the scheduler advances per step, or 0 unless that was the same in the last two steps."""
        if len(self.positions) < 3:
            return 0
        (first_step, first), (_, second), (last_step, last) = self.positions
        return max(0, last - second) if last_step == first_step + 2 and last - second == second - first else 0


class _Unfinished(NamedTuple):
    """A schedule that an epoch has left at `position`. It is cut short unless it has moved on by `due_step`."""

    scheduler: "weakref.ref[LRScheduler]"
    position: int
    due_step: int
    difference: str


class ScheduleCheck:
    """Follows the schedulers that advance in every step, and rejects one that the shortened epochs leave unfinished.

    Args:
        loop: The run's workload.
        feed: The run's data.
        changes: Knows the schedulers that the script creates inside the run.
    """

    def __init__(self, loop: CustomLoop, feed: BatchFeed, changes: StructureChanges | None) -> None:
        self._engine = loop.engine
        self._reject = loop.reject_difference
        self._feed = feed
        self._changes = changes
        self._passed = loop.objects.schedulers()
        self._has_begun = False
        self._progress = weakref.WeakKeyDictionary[LRScheduler, _Progress]()
        self._unfinished = list[_Unfinished]()

    def before_step(self, step: int) -> None:
        """Look at the schedulers before the script runs a step.

        Raises:
            UserError: A schedule would have ended without the batch multiplier, but won't with it.
        """
        if not self._has_begun:
            self._has_begun = True
            self._check_declared_lengths()
        self._report_abandoned(step)
        created = self._changes.created_schedulers() if self._changes else []
        if _epoch_steps(self._feed) > 1:
            for scheduler in {id(each): each for each in (*self._passed, *created)}.values():
                self._follow(scheduler, step)

    def _check_declared_lengths(self) -> None:
        for scheduler in self._passed:
            if message := _describe_sized_by_loader(scheduler, self._feed, self._engine.total_steps):
                self._reject(f"{message}, in a new run" if self._engine.step else message)
                if isinstance(scheduler, Hashable):
                    self._progress[scheduler] = _Progress(is_projected=True)

    def _follow(self, scheduler: LRScheduler, step: int) -> None:
        """Record a scheduler's position, and compare its length with what is left of the run and of the epoch."""
        if (position := _position(scheduler)) is None or not isinstance(scheduler, Hashable):
            return
        progress = self._progress.setdefault(scheduler, _Progress())
        progress.positions.append((step, position))
        if not (rate := progress.rate()):
            return
        left_in_epoch, left_in_run = self._steps_left(step)
        ends_with_epoch = (left_in_run - left_in_epoch) % _epoch_steps(self._feed) == 0
        if ends_with_epoch and not progress.is_projected:  # otherwise `steps` ends the run, whatever the multiplier
            progress.is_projected = True
            difference = _describe_cut(scheduler, position + rate * left_in_run)
            if difference:
                self._reject(difference)
        difference = _describe_cut(scheduler, position + rate) if left_in_epoch == 1 else None
        if difference:
            due_step = step + 3  # it gets two steps to move on, because a loss scaler may skip one
            self._unfinished.append(_Unfinished(weakref.ref(scheduler), position + rate, due_step, difference))

    def _steps_left(self, step: int) -> tuple[int, int]:
        """Return the number of steps from this one to the end of its epoch, and to the end of the run."""
        epoch, index = self._feed.position(step)
        epoch_steps = _epoch_steps(self._feed)
        total = self._engine.total_steps
        in_epoch = epoch_steps - index // self._feed.microbatches
        if total > OPEN_ENDED_STEPS:  # see `BatchFeed.total_steps`
            return in_epoch, in_epoch + (total - OPEN_ENDED_STEPS - epoch - 1) * epoch_steps
        return in_epoch, total - step + 1

    def _report_abandoned(self, step: int) -> None:
        for each in self._unfinished:
            scheduler = each.scheduler()
            if step == each.due_step and (scheduler is None or _position(scheduler) == each.position):
                self._reject(each.difference)
        self._unfinished = [each for each in self._unfinished if step < each.due_step]


def _epoch_steps(feed: BatchFeed) -> int:
    """Return the steps in an epoch of the length that the data declares, or 0 if it declares none."""
    return -(-(feed.source.length or 0) // feed.microbatches)


def _position(scheduler: Any) -> int | None:
    """Return the number of steps that a scheduler has made, if it counts them."""
    counter = scheduler._schedulers[0] if isinstance(scheduler, ChainedScheduler) else scheduler
    return position if type(position := getattr(counter, "last_epoch", None)) is int else None


def _describe_cut(scheduler: LRScheduler, position: int) -> str | None:
    """Return a message if a schedule that stops at `position` is unfinished, but wouldn't be without the multiplier."""
    # Scripts round their lengths, and some add a few steps to be safe.
    shortest = position + position // 10 + 2
    longest = position * batch_multiplier() + 2
    if not (lengths := [end for end in _ends(scheduler, position, longest) if shortest <= end <= longest]):
        return None
    return (
        f"{type(scheduler).__name__} is sized for {max(lengths)} steps, but gets at most {position}, because "
        f"{multiplier_flag()} shortens the epochs: {_REMEDY}, in a new run"
    )


def _ends(scheduler: Any, position: int, limit: int) -> list[int]:
    """Return the steps at which a schedule or its parts end. Functions are searched from `position` to `limit`."""
    if parts := getattr(scheduler, "_schedulers", None):
        starts = [0, *getattr(scheduler, "_milestones", [0] * len(parts))]
        return [
            start + end
            for part, start in zip(parts, starts, strict=False)
            for end in _ends(part, max(0, position - start), limit - start)
        ]
    if isinstance(scheduler, LambdaLR):
        return [_end_of_slope(factor, position, limit) for factor in scheduler.lr_lambdas]
    periods = [getattr(scheduler, name, 0) for name in ("T_0", "step_size")]
    ends = [_declared_length(scheduler), *periods, *(getattr(scheduler, "milestones", None) or ())]
    return [int(end) for end in ends if isinstance(end, int | float)]


def _declared_length(scheduler: Any) -> int:
    """Return the step at which one of PyTorch's schedules ends, or 0 if it declares none."""
    if parts := getattr(scheduler, "_schedulers", None):
        milestones = getattr(scheduler, "_milestones", None)  # SequentialLR has them, and ChainedScheduler doesn't
        return milestones[-1] + _declared_length(parts[-1]) if milestones else max(map(_declared_length, parts))
    return max(getattr(scheduler, name, None) or 0 for name in ("total_steps", "T_max", "total_iters"))


def _end_of_slope(factor: Callable[[int], float], start: int, limit: int) -> int:
    """Return the step at which a function stops rising or falling as it does into `start`, or 0 if not by `limit`."""
    steps = range(max(1, start), limit + 1)

    def has_ended(step: int) -> bool:
        try:
            slope = factor(steps.start) - factor(steps.start - 1)
            return factor(step) <= 0 or (factor(step + 1) - factor(step)) * slope <= 0
        except Exception:  # the function may be undefined after its end
            return True

    # A cosine falls again after its end, so a bisection of the whole range could miss that.
    probes = [*steps[:: len(steps) // _NUM_PROBES + 1], *steps[-1:]]
    if (after_end := next(filter(has_ended, probes), None)) is None:
        return 0
    return steps[bisect_left(steps, True, hi=steps.index(after_end), key=has_ended)]
