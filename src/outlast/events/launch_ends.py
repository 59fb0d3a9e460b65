"""What the ends of a run's launches mean for the run. The audit, the dashboard and the commands all decide it here."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from outlast.errors import EXIT_HALTED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.events.reason_codes import ReasonCode, reason_code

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


def deciding_end(ends: Iterable[LaunchEnd], committed_at: float) -> LaunchEnd | None:
    """Return the end that gives a run its state once no launch is left, or None if there is none.

    That is the last one, except that a finished run stays finished if later launches were only rejected.

    Args:
        ends: The ends of the run's launches.
        committed_at: The Unix time of the run's last commit.
    """
    ordered = sorted(ends, key=lambda end: end.t)
    accepted = [end for end in ordered if end.code != EXIT_REFUSED]
    if accepted and accepted[-1].code == EXIT_OK and accepted[-1].t >= committed_at:
        return accepted[-1]
    return ordered[-1] if ordered else None


def last_failure(ends: Iterable[LaunchEnd]) -> LaunchEnd | None:
    """Return the latest end that was a failure, whatever the run has done since."""
    return max((end for end in ends if end.state == "failed"), key=lambda end: end.t, default=None)
