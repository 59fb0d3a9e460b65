"""The part of a run's model that the launcher's console and the dashboard share."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from outlast.core.events import kinds, known_steps
from outlast.core.events.leader_losses import LeaderLosses
from outlast.core.events.resume_checks import CheckedResume
from outlast.core.events.skipped_updates import SkippedUpdates
from outlast.core.events.suspect_steps import SuspectTracker
from outlast.launch.console.loop_progress import LoopProgress
from outlast.launch.console.lost_time import Interruptions, StepCommit
from outlast.launch.console.phase_times import PhaseTimes
from outlast.launch.console.throughput import StepShape, estimate_remaining_s


class TimeAccount(NamedTuple):
    """The seconds that failures have cost, and each phase's percentage of the time in words, or "" if unknown."""

    lost_s: float
    spent: str


class RunSummary:
    """What a run's events say about it as a whole. Each incarnation's events must be added in order."""

    def __init__(self) -> None:
        self.total_steps = 0
        """The run's number of steps, or 0 if that is unknown."""
        self._started_at = -math.inf
        self.loops = LoopProgress()
        self.shape = StepShape()
        self.interruptions = Interruptions()
        self.left_out = self.interruptions.left_out
        self.phase_times = PhaseTimes()
        self.skipped_updates = SkippedUpdates()
        self.leader_losses = LeaderLosses()
        self.suspect_steps = SuspectTracker()
        self.resume_checks = set[CheckedResume]()

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        if event["kind"] == "start" and event["t"] >= self._started_at:  # incarnations are added in any order
            self._started_at = event["t"]
            self.total_steps = known_steps(event["steps"])
        elif event["kind"] == "resume_check":
            self.resume_checks.add(CheckedResume(event["t"], event["step"], event["result"], event["reason"]))
        self.loops.add(event)
        self.shape.add(event)
        self.interruptions.add(event)
        self.phase_times.add(event)
        self.skipped_updates.add(event)
        self.leader_losses.add(event)
        self.suspect_steps.add(event)

    def estimate_remaining_s(self, commits: Sequence[tuple[float, int]]) -> float | None:
        """Return the seconds of training that are left, or None, given the times and the steps of recent commits."""
        return self.loops.left_s if self.loops.is_known else estimate_remaining_s(commits, self.total_steps)

    def account_for_time(self, commits: Sequence[StepCommit], now: float | None, is_down: bool = False) -> TimeAccount:
        """Return where the time has gone, for the closing lines, `outlast status` and the dashboard alike.

        See `Interruptions.lost_time` for the arguments.
        """
        if commits and 0 < self.total_steps <= commits[-1].step:
            now = None
        lost_s, elapsed_s = self.interruptions.lost_time(commits, self.shape.max_groups, now, is_down)
        return TimeAccount(lost_s, self.phase_times.describe(min(lost_s / elapsed_s, 1.0) if elapsed_s > 0 else 0.0))
