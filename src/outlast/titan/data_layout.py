"""Which shard a microbatch is read from. Groups get consecutive microbatches, so consecutive ones share a shard."""

from dataclasses import dataclass


@dataclass(frozen=True)
class RoundLayout:
    """The shards of semi-synchronous microbatches: in an undisturbed run, each group reads one shard in order.

    Attributes:
        shards: The number of shards.
        lease: The number of microbatches that a group trains on in a full round.
        total: The number of microbatches that the run had when it began. Its last round may be short.
        start: The number of microbatches before the first round, which synchronous steps took evenly from all shards.
    """

    shards: int
    lease: int
    total: int
    start: int = 0

    def locate(self, number: int) -> tuple[int, int]:
        """Return a microbatch's shard, and its index in that shard."""
        number, per_shard = number - self.start, (self.total - self.start) // self.shards
        in_full_rounds = per_shard - per_shard % self.lease
        if number >= per_shard * self.shards:  # the run was extended
            first, lease = per_shard, self.lease
        elif number >= in_full_rounds * self.shards:
            first, lease = in_full_rounds, per_shard - in_full_rounds
        else:
            first, lease = 0, self.lease
        leases, offset = divmod(number - first * self.shards, lease)
        rounds, shard = divmod(leases, self.shards)
        return shard, self.start // self.shards + first + rounds * lease + offset


class ReadingShare:
    """Measures which share of a run's first steps is spent reading, to tell whether shards would help."""

    SKIPPED_STEPS, MEASURED_STEPS, MIN_SHARE = 3, 20, 0.1

    def __init__(self) -> None:
        self._steps, self._started_at, self._elapsed_s, self._reading_s = 0, 0.0, 0.0, 0.0

    def begin_step(self, now: float) -> None:
        """Count a step that begins at the time `now`, in seconds."""
        if self._steps == self.SKIPPED_STEPS:
            self._started_at, self._reading_s = now, 0.0
        self._steps, self._elapsed_s = self._steps + 1, now - self._started_at

    def add(self, reading_s: float) -> None:
        """Count time that was spent waiting for batches."""
        self._reading_s += reading_s

    def hint(self, groups: int) -> str | None:
        """Return a line for the user in the step that ends the measurement, if shards would save enough time."""
        is_due = self._steps == self.SKIPPED_STEPS + self.MEASURED_STEPS + 1
        if not is_due or (share := self._reading_s / self._elapsed_s) * (1 - 1 / groups) < self.MIN_SHARE:
            return None
        return (
            f"reading data takes {share:.0%} of a step, because each of the {groups} groups tokenizes the global "
            f"batch: in a new run, --survive data_shards={groups} divides that work, and changes the samples' order"
        )
