"""Timeouts for microbatches and all-reduces, derived from how long microbatches have taken so far."""

import statistics
from collections import deque
from pathlib import Path

from outlast.config.timeouts import Timeouts
from outlast.core.engine.microbatch_schedule import MicrobatchSchedule
from outlast.core.parallel import Ranks
from outlast.core.replication.lighthouse import hang_limits
from outlast.core.replication.lighthouse.heartbeat import Heartbeat

MIN_SAMPLES = 3
"""The number of timed microbatches needed to derive a timeout. Until then, a first microbatch's long limit applies."""


def set_hang_limits(ranks: Ranks, run_dir: Path, member: str, heartbeat: Heartbeat, timeouts: Timeouts) -> None:
    """Set the time after which the watchdog kills a hung microbatch, allowing for this group's earlier kills.

    The timeout of collectives within the group is set higher: if one timed out first, the group would restart without a
    raised limit. All ranks call this together.
    """
    run_dir = run_dir.absolute()
    killed_after_s = max(ranks.all(hang_limits.longest_killed_s(run_dir, member.partition(":")[0])))
    heartbeat.set_kill_record(hang_limits.record_path(run_dir, member, ranks.rank), killed_after_s)
    ranks.extend_timeout(hang_limits.hang_timeout(timeouts, killed_after_s) + timeouts.phase)


class Deadlines:
    """Derives timeouts for microbatches and all-reduces from recent training and validation microbatch durations."""

    def __init__(self, timeouts: Timeouts, schedule: MicrobatchSchedule) -> None:
        self._timeouts = timeouts
        self._schedule = schedule
        self._training_s = deque[float](maxlen=100)
        self._validation_s = deque[float](maxlen=100)

    def _durations(self, index: int) -> deque[float]:
        return self._validation_s if self._schedule.is_validation(index) else self._training_s

    def record(self, index: int, seconds: float) -> None:
        """Record how long a microbatch took."""
        self._durations(index).append(seconds)

    def microbatch_s(self, index: int) -> float:
        """Return how long peers wait for a microbatch: four times the longest recent training or validation one."""
        durations = self._durations(index)
        if len(durations) < MIN_SAMPLES:
            return self._timeouts.first_microbatch
        return max(self._timeouts.min_microbatch, 4 * max(durations))

    def arrival_s(self, microbatches: int, committed_step: int) -> float:
        """Return how long to wait at an all-reduce for a peer that may have this many microbatches left.

        If the step after `committed_step` validates, the durations of validation microbatches count too.
        """
        kinds = [self._training_s]
        if self._schedule.validates(committed_step):
            kinds.append(self._validation_s)
        if any(len(durations) < MIN_SAMPLES for durations in kinds):
            return self._timeouts.first_microbatch
        return self._timeouts.exchange + 3 * microbatches * max(map(statistics.median, kinds))
