"""What the ends of a run's launches mean for the run. The audit, the dashboard and the commands all decide it here."""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from outlast.core.events.reason_codes import ReasonCode
from outlast.core.migrations.event_reasons import reason_code
from outlast.errors import EXIT_HALTED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

CLEAN_EXITS = (EXIT_OK, EXIT_STOPPED, EXIT_HALTED)
"""The exit codes of a launch that hasn't failed."""


@dataclass(frozen=True)
class LaunchEnd:
    """The `end` event of a launcher."""

    t: float
    code: int
    reason: str
    reason_code: str = ReasonCode.OTHER

    @classmethod
    def of(cls, event: Mapping[str, Any]) -> "LaunchEnd":
        """Return the end that an event of any release reports."""
        return cls(event["t"], event["code"], event["reason"], reason_code(event))

    @property
    def state(self) -> str:
        """The state in which the launch has left its run: `finished`, `preempted`, `stopped` or `failed`."""
        if self.code not in CLEAN_EXITS:
            return "failed"
        if self.code == EXIT_OK:
            return "finished"
        return "preempted" if self.reason_code == ReasonCode.PREEMPTION else "stopped"

    def __str__(self) -> str:
        return f"exit code {self.code}: {self.reason}"


@dataclass(frozen=True)
class Attempt:
    """One launch, or one group that has run without a launcher. Times are Unix times.

    Attributes:
        launched_at: When it began.
        joined_at: When it last had a group that was accepted and ready to train, or minus infinity.
        end: How it has ended, if that is known.
    """

    launched_at: float
    joined_at: float
    end: LaunchEnd | None

    @property
    def has_left_run_alone(self) -> bool:
        """Whether it was rejected, or has failed before it could tell that the run is its own."""
        if self.end is None or self.end.state != "failed":
            return False
        return self.end.code == EXIT_REFUSED or self.joined_at == -math.inf


def is_finished(attempts: Collection[Attempt], committed_at: float, is_marked: bool = False) -> bool:
    """Return whether a run has been completed, and nothing has taken it up again since.

    A committed last step isn't enough, because its checkpoint and the results may yet be lost.

    Args:
        attempts: The run's attempts.
        committed_at: The Unix time of its last commit.
        is_marked: Whether its store marks it as finished at that commit's step.
    """
    completions = [attempt.end.t for attempt in attempts if attempt.end and attempt.end.code == EXIT_OK]
    if is_marked:
        completions.append(committed_at)
    if not completions:
        return False
    completed_at = max(completions)

    def has_reopened(attempt: Attempt) -> bool:
        if max(attempt.launched_at, attempt.joined_at) > completed_at:
            return True
        active_at = attempt.end.t if attempt.end else committed_at
        return active_at > completed_at and not is_marked

    return not any(has_reopened(attempt) for attempt in attempts if not attempt.has_left_run_alone)


def deciding_end(attempts: Collection[Attempt], committed_at: float) -> LaunchEnd | None:
    """Return the end that gives a run its state once no attempt is left, or None if there is none.

    That is the last exit with 0 if the run `is_finished`, and otherwise the last end, unless that is such an exit.
    """
    ends = sorted((attempt.end for attempt in attempts if attempt.end), key=lambda end: end.t)
    if is_finished(attempts, committed_at):
        return [end for end in ends if end.code == EXIT_OK][-1]
    return ends[-1] if ends and ends[-1].code != EXIT_OK else None


def last_failure(ends: Iterable[LaunchEnd]) -> LaunchEnd | None:
    """Return the latest end that was a failure, whatever the run has done since."""
    return max((end for end in ends if end.state == "failed"), key=lambda end: end.t, default=None)
