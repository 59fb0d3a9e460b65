"""A request to stop training, shared between a signal handler and the training loop."""

import math
import time
from dataclasses import dataclass


@dataclass
class StopToken:
    """A flag with a deadline that asks a rank to finish the current step, write a checkpoint and exit.

    Attributes:
        grace_s: The time between the request and the deadline.
        requested: Whether a stop was requested.
        deadline: When the process must have exited, on the `time.monotonic` clock.
        is_hurried: Whether a second Ctrl-C has raised `KeyboardInterrupt`.
    """

    grace_s: float
    requested: bool = False
    deadline: float = math.inf
    is_hurried: bool = False

    def request(self) -> None:
        """Request a stop. A repeated request doesn't extend the deadline."""
        self.requested = True
        self.deadline = min(self.deadline, time.monotonic() + self.grace_s)

    def must_abandon_step(self) -> bool:
        """Return whether to abandon the current step, because half of the grace period for stopping has passed.

        The other half is reserved for the checkpoint.
        """
        return time.monotonic() > self.deadline - self.grace_s / 2

    def is_expired(self) -> bool:
        """Return whether a stop was requested and the deadline for exiting has passed."""
        return time.monotonic() > self.deadline
