"""The training time on which all groups agree, and Lightning's decisions by time. Uses private names of Lightning."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import inf, isfinite
from typing import Any

from outlast.lightning.hooks import inherits, is_builtin
from outlast.utils.patching import replaced

_KEY = "clock"
_VALIDATION = "validation"


class SharedClock:
    """Decides `max_time`, a time as `val_check_interval`, and `ModelCheckpoint(train_time_interval=…)` for all groups.

    Each microbatch carries a reading of its group's clock in its side values. The step's latest reading is the time
    of that step, also for a group that replays the step later. Time in which no group runs doesn't count.

    Lightning compares its own clock with the time of the last validation or checkpoint. Those times are set to an
    infinity, whose sign imposes the shared decision.
    """

    def __init__(self, trainer: Any) -> None:
        self.timers = [callback for callback in trainer.callbacks if inherits(callback, ["Timer"])]
        self._intervals: dict[str, tuple[float, Any, str]] = {
            callback.state_key: (interval.total_seconds(), callback, "_last_time_checked")
            for callback in trainer.checkpoint_callbacks
            if (interval := getattr(callback, "_train_time_interval", None)) is not None
        }
        """Name of a periodic action -> its interval, and the object and attribute that hold its last time."""
        if (seconds := getattr(trainer, "_val_check_time_interval", None)) is not None:
            self._intervals[_VALIDATION] = (seconds, trainer, "_last_val_time")
        self.is_used = bool(self.timers or self._intervals)
        self.load_state_dict({"elapsed": max((float(timer._offset) for timer in self.timers), default=0.0)})

    def state_dict(self) -> dict[str, Any]:
        """Return the time of the last step, and the time since which each periodic action has been waiting."""
        return {"elapsed": self._elapsed_s, "waiting since": dict(self._waiting_since_s)}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Continue from the time in a checkpoint or a peer's state."""
        self._elapsed_s = self._step_start_s = values["elapsed"]
        self._waiting_since_s: dict[str, float] = dict(values.get("waiting since", {}))
        self._origin_s = time.monotonic() - self._elapsed_s

    @contextmanager
    def driving_timers(self) -> Iterator[None]:
        """Context manager in which Lightning's `Timer` callbacks report the shared training time."""
        with ExitStack() as stack:
            stack.callback(self._restart_intervals)
            for timer in self.timers:
                stack.callback(self._hand_back, timer)
            for base in {cls for timer in self.timers for cls in type(timer).__mro__ if _is_timer_class(cls)}:
                stack.enter_context(replaced(base, "time_elapsed", self._sharing_time(base.time_elapsed)))
            yield

    def _sharing_time(self, original: Callable[..., float]) -> Callable[..., float]:
        """Return a replacement for the method in Lightning's class, which a subclass's override may call."""

        def time_elapsed(timer: Any, stage: str = "train") -> float:
            return self._elapsed_s if stage == "train" and timer in self.timers else original(timer, stage)

        return time_elapsed

    def _hand_back(self, timer: Any) -> None:
        timer._start_time["train"] = time.monotonic() - self._elapsed_s + timer._offset

    def _restart_intervals(self) -> None:
        for _, owner, name in self._intervals.values():
            setattr(owner, name, time.monotonic())

    def begin_step(self) -> None:
        """Note when a step begins."""
        self._step_start_s = self._now_s()

    def before_batch(self) -> None:
        """Keep Lightning from validating or writing a checkpoint by its own clock."""
        for _, owner, name in self._intervals.values():
            setattr(owner, name, inf)

    def after_batch(self) -> None:
        """Restart the interval of each periodic action that Lightning has just carried out."""
        for key, (_, owner, name) in self._intervals.items():
            if isfinite(getattr(owner, name)):
                self._waiting_since_s.pop(key, None)

    def attach(self, values: dict[str, Any]) -> None:
        """Add this group's clock reading to a microbatch's side values."""
        if self.is_used:
            values[_KEY] = [self._now_s(), self._step_start_s]

    def tick(self, step_values: Sequence[Mapping[str, Any]]) -> None:
        """Advance to the time of a step, given its side values, and let Lightning do what is due."""
        readings = [values[_KEY] for values in step_values if _KEY in values]
        now_s, step_start_s = max(readings, default=(self._elapsed_s, self._elapsed_s))
        self._elapsed_s = max(self._elapsed_s, now_s)
        self._origin_s = min(self._origin_s, time.monotonic() - self._elapsed_s)  # a healed group's clock is late
        for key, (interval_s, owner, name) in self._intervals.items():
            if self._elapsed_s - self._waiting_since_s.setdefault(key, step_start_s) >= interval_s:
                setattr(owner, name, -inf)

    def _now_s(self) -> float:
        return time.monotonic() - self._origin_s


def _is_timer_class(cls: type) -> bool:
    return is_builtin(cls) and "time_elapsed" in vars(cls)
