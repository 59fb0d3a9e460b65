"""Warnings about what a quorum reveals: a duplicate replica id, and steps that are computed again."""

from collections.abc import Callable, Sequence


class QuorumWarnings:
    """Warns, once each, if two groups share a replica id or if already committed steps are computed again.

    Args:
        name: This group's member name, `g{replica id}:{incarnation}`.
        log: Logs a line.
    """

    def __init__(self, name: str, log: Callable[[str], None]) -> None:
        self.committed_step = 0
        """The highest committed step in the run directory's events when this process started."""
        self.lighthouse_step = 0
        """The highest step that the lighthouse had seen when this process started, possibly from an earlier run."""
        self._name, self._log = name, log
        self._warned_of_duplicate = False

    def inspect(self, active: Sequence[str], step: int) -> None:
        """Log any warning that applies when the groups in `active` continue training from `step`."""
        group = self._name.partition(":")[0]
        twins = [name for name in active if name != self._name and name.partition(":")[0] == group]
        if twins and not self._warned_of_duplicate:
            self._warned_of_duplicate = True
            self._log(
                f"warning: {twins[0]} also has fault_tolerance.replica_id = {group[1:]}. Both take part, but logs and "
                "fault reports can't tell them apart; give each group its own id"
            )
        if step < self.committed_step and active[0] == self._name:
            self._log(
                f"no live group or checkpoint here has step {self.committed_step}: recomputing from step {step + 1}"
            )
        elif not step and self.lighthouse_step > 1 and active[0] == self._name:
            self._log(
                f"warning: starting from step 1, although groups that have left reached step {self.lighthouse_step} "
                "at this lighthouse. To continue their run, stop this group and restart it with their run directory "
                "or checkpoint store"
            )
        self.committed_step = self.lighthouse_step = 0
