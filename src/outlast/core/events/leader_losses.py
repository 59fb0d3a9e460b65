"""What a run has lost together with a leader, because it couldn't return to a checkpoint. Imports no torch."""

from outlast.core.events import kinds

LOST_WITH_LEADER = "lost_with_leader"
"""The entry of a checkpoint's metadata that lists what each earlier loss has taken."""


class LeaderLosses:
    """Collects the losses that `handover` events report. Events may be added in any order, and more than once."""

    def __init__(self) -> None:
        self._losses = set[tuple[int, float, str]]()
        self._rollbacks = set[tuple[int, float]]()

    def add(self, event: kinds.Event) -> None:
        """Record an event of any kind."""
        if event["kind"] == "undo":
            self._rollbacks.add((event["step"], event["t"]))
        elif event["kind"] == "handover" and event["is_lost"]:
            self._losses.add((event["step"], event["t"], event["lacks"]))

    def describe(self) -> list[str]:
        """Return a sentence for each loss that no rollback has undone, in order."""
        return [
            describe_loss(lacks, step)
            for step, t, lacks in sorted(self._losses)
            if not any(undone_at > t and kept <= step for kept, undone_at in self._rollbacks)
        ]


def describe_loss(lacks: str, step: int | None = None) -> str:
    """Return the sentence for values and files without which a run has continued, after a step if that is known."""
    when = "" if step is None else f" after step {step}"
    return (
        f"the leader was lost{when}, and only it had the latest {lacks}. The run couldn't return to a "
        "complete checkpoint, so it has continued without that; see `outlast docs scripts`"
    )
