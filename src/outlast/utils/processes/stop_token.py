"""A request to stop training, shared between a signal handler and the training loop."""

import math
import time
from dataclasses import dataclass, field

EXTRA_GRACE_S = 1800.0
"""Time that `outlast stop` adds to the grace period, because no provider is about to take the host away."""


@dataclass
class StopToken:
    """A flag with a deadline that asks a rank to finish the current step, write a checkpoint and exit.

    Attributes:
        grace_s: The time between the request and the deadline.
        requested: Whether a stop was requested.
        deadline: When the process must have exited, on the `time.monotonic` clock.
        is_hurried: Whether a second Ctrl-C has raised `KeyboardInterrupt`.
        signals: The stop signals that this process has received.
    """

    grace_s: float
    requested: bool = False
    deadline: float = math.inf
    is_hurried: bool = False
    signals: set[int] = field(default_factory=set)
    _num_requests: int = 0
    _extra_s: float = 0.0
    _usual_deadline: float = math.inf

    def request(self) -> None:
        """Request a stop. A repeated request doesn't extend the deadline, and ends an extension."""
        self.requested = True
        self._num_requests += 1
        due_at = time.monotonic() + self.grace_s
        self._usual_deadline = min(self._usual_deadline, due_at)
        self.deadline = min(self.deadline, due_at + (self._extra_s if self._num_requests == 1 else 0.0))

    def extend(self) -> None:
        """Add `EXTRA_GRACE_S` to the deadline of the first request, which may come before or after this call.

        The current step gets none of that time, because it may be waiting for peers that have stopped already.
        """
        self._extra_s = EXTRA_GRACE_S
        if self._num_requests == 1:
            self.deadline = self._usual_deadline + self._extra_s

    def must_abandon_step(self, remaining_s: float = 0.0, save_s: float = 0.0) -> bool:
        """Return whether to abandon the current step, because finishing it would leave too little time to stop.

        Args:
            remaining_s: Seconds that the step still needs.
            save_s: Seconds that a checkpoint takes. At least half of the grace period is reserved for it.
        """
        deadline = min(self.deadline, self._usual_deadline)
        return time.monotonic() + remaining_s > deadline - max(self.grace_s / 2, save_s)

    def is_expired(self) -> bool:
        """Return whether a stop was requested and the deadline for exiting has passed."""
        return time.monotonic() > self.deadline
