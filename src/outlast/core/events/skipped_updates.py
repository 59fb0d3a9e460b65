"""The total of the optimizer updates that a run has skipped, as for a non-finite gradient."""

from outlast.core.events import kinds
from outlast.utils.messages.formatting import pluralize


class SkippedUpdates:
    """Collects the steps whose updates were skipped. Events may be added in any order, and more than once."""

    def __init__(self) -> None:
        self._skipped: dict[int, tuple[float, str]] = {}
        """The Unix time and the reason of each step's latest skip."""
        self._rollbacks: list[tuple[float, int]] = []

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        if event["kind"] == "undo":
            self._rollbacks.append((event["t"], event["step"]))
        elif event["kind"] == "commit" and (reason := event.get("skipped")):
            skip = event["t"], str(reason)
            self._skipped[event["step"]] = max(skip, self._skipped.get(event["step"], skip))

    def reasons(self, last_step: int) -> list[str]:
        """Return the reason for each skipped update up to a step, in order, without those that were rolled back."""
        return [
            reason
            for step, (t, reason) in sorted(self._skipped.items())
            if step <= last_step and not any(undone_at > t and kept < step for undone_at, kept in self._rollbacks)
        ]


def are_most_skipped(num_skipped: int, num_steps: int) -> bool:
    """Return whether so many updates were skipped that the model is in doubt. Loss scaling skips a few by design."""
    return 2 * num_skipped > num_steps


def describe_skipped(reasons: list[str], num_steps: int) -> str:
    """Return the total of the skipped updates among some steps, given the reason for each, or "" if there is none."""
    if not reasons:
        return ""
    verb = "was" if len(reasons) == 1 else "were"
    return f"{len(reasons):,} of {pluralize(num_steps, 'update')} {verb} skipped, the last because {reasons[-1]}"
