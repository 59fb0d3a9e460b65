"""Measures how the training thread's time divides into phases, for the `times` event."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Literal

Phase = Literal["computing", "evaluating", "data", "exchanging"]

REPORT_INTERVAL_S = 5.0
"""The least time between two reports, except for the last."""


class _Clock(threading.local):
    """Each thread has its own clock, so work in the background, such as prefetching, doesn't count for training."""

    def __init__(self) -> None:
        self.phase: Phase = "computing"
        self.seconds = defaultdict[Phase, float](float)
        self._since = time.perf_counter()

    def switch(self, phase: Phase) -> None:
        """End the current phase, and begin another."""
        now = time.perf_counter()
        self.seconds[self.phase] += now - self._since
        self.phase = phase
        self._since = now

    def take(self) -> dict[Phase, float]:
        """Return the seconds of each phase since the last call."""
        self.switch(self.phase)
        seconds, self.seconds = self.seconds, defaultdict(float)
        return seconds


_clock = _Clock()


@contextmanager
def timed_as(phase: Phase) -> Iterator[None]:
    """Context manager or decorator that counts the enclosed time toward a phase. All other time counts as computing.

    The outermost phase wins, so an evaluation includes the time for its own data.
    """
    if _clock.phase != "computing":
        yield
        return
    _clock.switch(phase)
    try:
        yield
    finally:
        _clock.switch("computing")


def discard_exchange_time() -> None:
    """Forget how long the current step has waited for peers so far, because the groups have changed or failed.

    `launch/console/lost_time.py` accounts for that time.
    """
    _clock.switch(_clock.phase)
    _clock.seconds.pop("exchanging", None)


def timed_steps[T](steps: Iterable[T], report: Callable[[dict[Phase, float]], object]) -> Iterator[T]:
    """Yield steps, and report the total seconds by phase from the start of the first to the end of the latest."""
    totals = dict[Phase, float]()
    reported_at = time.perf_counter()
    for step in steps:
        if not totals:
            _clock.take()  # drops the time before the first step, such as that of loading the model
        yield step
        for phase, seconds in _clock.take().items():
            totals[phase] = round(totals.get(phase, 0.0) + seconds, 6)
        if time.perf_counter() >= reported_at + REPORT_INTERVAL_S:
            reported_at = time.perf_counter()
            report(dict(totals))
    if totals:
        report(totals)
