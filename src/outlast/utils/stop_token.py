"""A request to stop training, shared between a signal handler and the training loop."""

import math
import time
from dataclasses import dataclass, field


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

    def request(self) -> None:
        """Request a stop. A repeated request doesn't extend the deadline."""
        self.requested = True
        self.deadline = min(self.deadline, time.monotonic() + self.grace_s)

    def must_abandon_step(self, remaining_s: float = 0.0, save_s: float = 0.0) -> bool:
        """Return whether to abandon the current step, because finishing it would leave too little time to stop.

        Args:
            remaining_s: Seconds that the step still needs.
            save_s: Seconds that a checkpoint takes. At least half of the grace period is reserved for it.
        """
        return time.monotonic() + remaining_s > self.deadline - max(self.grace_s / 2, save_s)

    def is_expired(self) -> bool:
        """Return whether a stop was requested and the deadline for exiting has passed."""
        return time.monotonic() > self.deadline
