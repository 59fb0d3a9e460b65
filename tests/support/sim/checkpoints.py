"""The checkpoints and the rollback log of a simulated run directory."""

from collections.abc import Iterable

from outlast.core.checkpoint.retention import superseded
from outlast.core.events.rollback_log import Rollback, discarded_by
from sim.model import Snapshot


class SimCheckpoints:
    """A simulated run directory, which keeps the newest checkpoint and those that a rollback may need."""

    def __init__(self) -> None:
        self.by_step: dict[int, Snapshot] = {}
        self.rollbacks: dict[str, int] = {}
        """Rollback key -> step, as in the rollback log that all replicas read."""

    @property
    def newest(self) -> Snapshot | None:
        """The checkpoint from which a group that starts now resumes."""
        return self.by_step[max(self.by_step)] if self.by_step else None

    def newest_until(self, steps: Iterable[int]) -> tuple[int, ...]:
        """Return the steps of the newest checkpoint at or before each of `steps`."""
        return tuple({max((step for step in self.by_step if step <= until), default=0) for until in steps})

    def add(self, snapshot: Snapshot) -> None:
        """Add a checkpoint unless it was rolled back while it was being written, and apply the retention policy."""
        if not self._is_valid(snapshot):
            return
        self.by_step[snapshot.step] = snapshot
        steps = [*self.by_step]
        trusted = snapshot.history.trusted
        retained = snapshot.history.retained_ranges
        for step in superseded(steps, steps, snapshot.step, 1, trusted=trusted, retained=retained):
            del self.by_step[step]

    def log_rollback(self, key: str, step: int) -> None:
        """Log a rollback, and discard the checkpoints that it invalidates."""
        self.rollbacks[key] = step
        self.by_step = {step: snapshot for step, snapshot in self.by_step.items() if self._is_valid(snapshot)}

    def _is_valid(self, snapshot: Snapshot) -> bool:
        metadata = {"step": snapshot.step, "barred": snapshot.history.rollbacks}
        return not discarded_by(metadata, [Rollback(key, step) for key, step in self.rollbacks.items()])
