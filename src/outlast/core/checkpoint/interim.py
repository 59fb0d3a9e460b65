"""Interim checkpoints, which come between those by step: by time, with a trainer's own, and before evaluations.

Only the leader watches the clock. When the other groups see a state hash in its quorum request, all groups send theirs
after the next step.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from outlast.config.settings import CheckpointSettings
from outlast.core.checkpoint.writer import free_bytes
from outlast.core.run_dir import checkpoint_files
from outlast.utils.messages.formatting import format_duration

MAX_PAUSE_FRACTION = 0.01
"""The largest fraction of the time for which checkpoints by time may pause training."""
MAX_BUSY_FRACTION = 1 / 3
"""The largest fraction of the time that writing them, or uploading them, may take."""
MIN_PROTECTED_S = 3.0
"""The least training time that is worth a checkpoint before an evaluation."""


@dataclass(frozen=True)
class CheckpointCost:
    """What the last checkpoint took. A value is 0 until it has been measured.

    Attributes:
        num_bytes: Its size.
        pause_s: Seconds for which it paused training.
        write_s: Seconds that writing it took.
        upload_s: Seconds that uploading it took.
        capture_s: Seconds that finding and copying the state took, before the write. They are part of the pause.
    """

    num_bytes: int = 0
    pause_s: float = 0.0
    write_s: float = 0.0
    upload_s: float = 0.0
    capture_s: float = 0.0

    @property
    def save_s(self) -> float:
        """Seconds until a checkpoint that starts now is in the store, or without one, on disk."""
        return self.capture_s + self.write_s + self.upload_s

    @property
    def min_interval_s(self) -> float:
        """The shortest interval at which checkpoints stay within their fractions of the time."""
        return max(self.pause_s / MAX_PAUSE_FRACTION, max(self.write_s, self.upload_s) / MAX_BUSY_FRACTION)


def is_due_by_time(interval_s: float, cost: CheckpointCost, age_s: float, step_s: float, steps_left: int) -> bool:
    """Return whether to start a checkpoint at this step boundary, because the next one would be too late.

    Args:
        interval_s: The longest wanted interval between checkpoints.
        cost: What the last checkpoint took.
        age_s: Seconds since the last checkpoint was started.
        step_s: Seconds that the last step took.
        steps_left: Steps until the next checkpoint by step, which must not have to wait for this one.
    """
    return age_s + step_s > interval_s and age_s >= cost.min_interval_s and steps_left * step_s > 2 * cost.write_s


def describe_schedule(
    interval_s: float, cost: CheckpointCost, step_s: float, interval: int, grace_s: float, has_store: bool
) -> str:
    """Return a line with the time between checkpoints, the work at risk and the traffic.

    It is a warning if a checkpoint doesn't fit into the grace period of a stop. `interval` is in steps.
    """
    every_s = max(min(max(interval_s, cost.min_interval_s), interval * step_s), step_s, cost.write_s)
    text = (
        f"checkpointing every {format_duration(every_s)}, so a failure loses at most "
        f"{format_duration(every_s + cost.save_s)} of work; that {'uploads' if has_store else 'writes'} "
        f"{cost.num_bytes / 1e9 * 3600 / every_s:,.2f} GB per hour"
    )
    if cost.save_s <= grace_s:
        return text
    return (
        f"warning: {text}. A stop may lose as much, because saving takes {cost.save_s:.0f} s, and "
        f"checkpoint.stop_grace_s allows {grace_s:g} s: raise that if the machine stays up for longer"
    )


class EvaluationForecast:
    """Predicts the next step whose code after the update takes so long that a stop couldn't wait for it.

    The state can't be captured in such code: the weights have changed, but the script hasn't finished the step. A front
    end announces the evaluations that it knows of. They count as long until one has turned out to be short. Any other
    long step is expected to recur at the same distance.

    Args:
        limit_s: The seconds by which a step must exceed the fastest one to count as long.

    Attributes:
        fastest_s: The duration of the fastest step so far.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self.fastest_s = math.inf
        self._announced_step = 0
        self._is_announced_long = True
        self._long_step = self._recurring_step = 0

    def announce(self, step: int) -> None:
        """Note the next step that will evaluate."""
        self._announced_step = step

    def observe(self, step: int, seconds: float) -> None:
        """Note how long a step has taken."""
        self.fastest_s = min(self.fastest_s, seconds)
        is_long = seconds - self.fastest_s > self._limit_s
        if step == self._announced_step and seconds > self.fastest_s:
            self._is_announced_long = is_long
        elif is_long:
            self._recurring_step = 2 * step - self._long_step
            self._long_step = step

    def is_long(self, step: int) -> bool:
        """Return whether a coming step is expected to be long."""
        return step == self._recurring_step or (step == self._announced_step and self._is_announced_long)


class InterimSchedule:
    """Times the steps of one process, and tells the leader when to write an interim checkpoint.

    Args:
        run_dir: The run directory.
        settings: The run's checkpoint settings.
        interval: Steps between the checkpoints by step.
        log: Prints a console line.

    Attributes:
        interval_s: The longest wanted interval between checkpoints. 0: there are no interim ones.
        started_at: When the last checkpoint was started, on the `time.monotonic` clock.
    """

    def __init__(self, run_dir: Path, settings: CheckpointSettings, interval: int, log: Callable[[str], None]) -> None:
        self._run_dir = run_dir
        self._settings = settings
        self._interval = interval
        self._log = log
        self.interval_s = settings.interval_s
        self._requested_step = 0
        self._step_s = 0.0
        self._evaluations = EvaluationForecast(settings.stop_grace_s / 4)
        self._next_evaluation: Callable[[int], int] = lambda _: 0
        self._has_described = self._lacked_space = False
        self.begin(0)

    def begin(self, step: int) -> None:
        """Start the clock, because training begins after a step."""
        self._step = step
        self._first_step = 0
        """The first step that this process has made. After a heal, that is later than the one after `step`."""
        self._began_at = self._stepped_at = self.started_at = time.monotonic()

    def request(self, step: int) -> None:
        """Ask for a checkpoint of a step, because a trainer saves that step itself."""
        self._requested_step = step

    def expect_evaluations(self, next_evaluation: Callable[[int], int]) -> None:
        """Set the function that returns the first step after a given one in which the program evaluates, or 0."""
        self._next_evaluation = next_evaluation

    def advance(self, step: int) -> bool:
        """Note a step boundary. Return whether it is a new one, at which an interim checkpoint may be due."""
        if step == self._step or not self.interval_s:
            return False
        now = time.monotonic()
        self._first_step = min(self._first_step or step, step)
        self._step_s = (now - self._stepped_at) / abs(step - self._step)
        self._step = step
        self._stepped_at = now
        self._evaluations.observe(step, self._step_s)
        self._evaluations.announce(self._next_evaluation(step))
        return True

    def is_due(
        self, cost: CheckpointCost, saved_step: int, next_step: int, is_uploading: bool, awaits_verification: bool
    ) -> bool:
        """Return whether to start an interim checkpoint now.

        Args:
            cost: What the last checkpoint took.
            saved_step: The step of the newest checkpoint.
            next_step: The step of the next checkpoint by step.
            is_uploading: Whether a checkpoint is being uploaded.
            awaits_verification: Whether peers must hash their states first, which delays a checkpoint by one step.
        """
        self._describe_once(cost)
        age_s = self._age_s(saved_step)
        steps_left = next_step - self._step
        is_late = not is_uploading and is_due_by_time(self.interval_s, cost, age_s, self._step_s, steps_left)
        is_requested = saved_step < self._requested_step <= self._step
        coming_steps = range(self._step + 1, self._step + (3 if awaits_verification else 2))
        at_risk_s = (self._step - saved_step) * self._evaluations.fastest_s
        is_worth_saving = at_risk_s >= MIN_PROTECTED_S and age_s >= cost.min_interval_s
        precedes_evaluation = is_worth_saving and any(map(self._evaluations.is_long, coming_steps))
        return (is_late or is_requested or precedes_evaluation) and self._has_space(cost, saved_step)

    def _age_s(self, saved_step: int) -> float:
        """Return the training time since the newest checkpoint, including an estimate for steps that peers have made.

        By its own clock alone, no leader that is replaced within `interval_s` would ever write a checkpoint.
        """
        num_earlier_steps = max(0, self._first_step - 1 - saved_step)
        return time.monotonic() - self.started_at + num_earlier_steps * self._step_s

    def _describe_once(self, cost: CheckpointCost) -> None:
        has_store = bool(self._settings.store)
        grace_s = self._settings.stop_grace_s
        is_measured = cost.write_s and (cost.upload_s or not has_store)
        is_long_run = self.started_at + self._step_s > self._began_at + self.interval_s
        if is_measured and is_long_run and not self._has_described:
            self._has_described = True
            self._log(describe_schedule(self.interval_s, cost, self._step_s, self._interval, grace_s, has_store))

    def _has_space(self, cost: CheckpointCost, saved_step: int) -> bool:
        """Return whether an interim checkpoint leaves disk space for the next checkpoint, and say so once if not."""
        replaces = (checkpoint_files.read_metadata(self._run_dir, saved_step) or {}).get(checkpoint_files.INTERIM)
        needed = cost.num_bytes * (1 if replaces else 2)
        free = free_bytes(self._run_dir)
        if free < needed and not self._lacked_space:
            self._lacked_space = True
            self._log(
                f"notice: checkpointing only every {self._interval} steps, because more often needs {needed / 1e9:.3g} "
                f"GB, and the disk has {free / 1e9:.3g} GB free: free disk space, or lower checkpoint.keep_latest_k"
            )
        return free >= needed
