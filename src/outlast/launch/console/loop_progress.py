"""How far a script with its own loops has come, for the status lines, `outlast status`, alerts and the dashboard.

Such a run has no planned number of steps. Its commits have an estimate instead, which is always shown as one.
"""

import math

from outlast.core.events import kinds


def is_from_own_loop(commit: kinds.Committed) -> bool:
    """Return whether a commit is that of a script with its own loops."""
    return "expected_steps" in commit


class LoopProgress:
    """What the latest commit of a script with its own loops has reported. Events may be added in any order.

    Attributes:
        is_known: Whether there has been such a commit. Otherwise the other attributes are 0 or None.
        epoch: The current epoch, counted from 1, or 0 if the script has a single loop.
        epochs: The length of the loop over the epochs, or 0 if that is unknown.
        expected_steps: The estimated number of steps, or 0 if there is no estimate.
        left_s: The estimated seconds of training after that commit.
        longest_step_s: The longest time that a step has taken, including an evaluation before it.
    """

    def __init__(self) -> None:
        self.is_known = False
        self.epoch = 0
        self.epochs = 0
        self.expected_steps = 0
        self.left_s: float | None = None
        self.longest_step_s = 0.0
        self._reported_at = -math.inf

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        if event["kind"] != "commit" or "round" in event or not is_from_own_loop(event):
            return
        self.is_known = True
        self.longest_step_s = max(self.longest_step_s, event.get("seconds", 0.0))
        if event["t"] >= self._reported_at:
            self._reported_at = event["t"]
            self.expected_steps = event.get("expected_steps", 0)
            self.left_s = event.get("left_s")
            if "epoch" in event:  # a last step that ends with the loops belongs to the previous epoch
                self.epoch = event["epoch"]
                self.epochs = event.get("epochs", 0)


def format_steps(step: int, total_steps: int, expected_steps: int) -> str:
    """Format a step as in "254/400", as "254/~400" if the total is only expected, or as "254/?" if both are 0."""
    if not total_steps and expected_steps:
        return f"{step}/~{max(step, expected_steps)}"
    return f"{step}/{total_steps or '?'}"


def format_epoch(epoch: int, epochs: int) -> str:
    """Format an epoch as in "3/10", or as "3" if their number is 0."""
    return f"{epoch}/{epochs}" if epochs else f"{epoch}"
