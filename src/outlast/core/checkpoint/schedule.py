"""When checkpoints are due by step, and when a failed one is retried. Uses no clock and no I/O."""

from dataclasses import dataclass, replace

from outlast.core.lifecycle.commit_id import NO_COMMIT, CommitId


def passes_multiple(before: int, step: int, every: int) -> bool:
    """Return whether the steps in `(before, step]` include a multiple of `every`. Always false if `every` is 0."""
    return every > 0 and step // every > before // every


@dataclass(frozen=True)
class CheckpointSchedule:
    """What a group knows of the run's checkpoints, and the step of the next.

    Attributes:
        interval: Steps between the checkpoints by step.
        is_leader: Whether this group writes the checkpoints. The other attributes are accurate only then.
        last_saved: The newest checkpoint on disk. Its round is known only if this group has written it.
        next_step: The step of the next checkpoint by step.
        interim_step: The last step at which an interim checkpoint was due.
        failures: The number of consecutive failed writes.
    """

    interval: int
    is_leader: bool = False
    last_saved: CommitId = NO_COMMIT
    next_step: int = 0
    interim_step: int = 0
    failures: int = 0

    def is_owed(self, step: int) -> bool:
        """Return whether the leader has yet to start a checkpoint at this step, perhaps one that was missed earlier."""
        return self.is_leader and (step >= self.next_step or step == self.interim_step)

    def taken_over(self, saved_step: int) -> "CheckpointSchedule":
        """Return the schedule of a new leader, which continues from the newest checkpoint on disk."""
        return replace(self, is_leader=True, last_saved=CommitId(saved_step)).started(saved_step)

    def started(self, step: int) -> "CheckpointSchedule":
        """Return the schedule after a step's checkpoint has been started."""
        return replace(self, next_step=(step // self.interval + 1) * self.interval)

    def saved(self, commit: CommitId) -> "CheckpointSchedule":
        """Return the schedule after a commit's checkpoint has been written."""
        return replace(self, last_saved=commit, failures=0)

    def failed(self, step: int) -> "CheckpointSchedule":
        """Return the schedule after a step's checkpoint has failed. The retries back off exponentially."""
        return replace(self, failures=self.failures + 1, next_step=min(self.next_step, step + 2**self.failures))
