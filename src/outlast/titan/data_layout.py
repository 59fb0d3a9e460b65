"""The division of a torchtitan job's data into shards, so that a group needn't read the data of the others.

A stream can only be read in order, so with one stream every group tokenizes the samples of all groups. With
`--survive data_shards=N` there are N streams instead. `ReadingShare` measures whether that option would help, and
`RoundLayout` says from which shard each microbatch of a semi-synchronous run is read.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class RoundLayout:
    """The shards of semi-synchronous microbatches: in an undisturbed run, each group reads one shard in order.

    In each round, a group trains on a *lease* of consecutive microbatches. So the shards take turns, one lease each.
    With two shards, leases of 3 and a total of 16, there are two full rounds and a short one:

        microbatch   0  1  2   3  4  5 | 6  7  8   9 10 11 | 12 13  14 15
        shard        0  0  0   1  1  1 | 0  0  0   1  1  1 |  0  0   1  1
        index        0  1  2   0  1  2 | 3  4  5   3  4  5 |  6  7   6  7

    If the run is extended later, full rounds follow, so that no earlier microbatch moves.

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
        position = number - self.start
        first_index, lease = self._section_of(position)
        lease_number, offset_in_lease = divmod(position - first_index * self.shards, lease)
        round_number, shard = divmod(lease_number, self.shards)
        read_before_rounds = self.start // self.shards
        return shard, read_before_rounds + first_index + round_number * lease + offset_in_lease

    def _section_of(self, position: int) -> tuple[int, int]:
        """Find the section of the run that has a microbatch: the full rounds, the short round or the extension.

        Args:
            position: The microbatch's number, counted from the first round.

        Returns:
            How many microbatches of each shard the earlier sections have, and the length of this section's leases.
        """
        per_shard = (self.total - self.start) // self.shards
        short_lease = per_shard % self.lease
        in_full_rounds = per_shard - short_lease
        if position >= per_shard * self.shards:  # the run was extended
            return per_shard, self.lease
        if position >= in_full_rounds * self.shards:
            return in_full_rounds, short_lease
        return 0, self.lease


class ReadingShare:
    """Measures which share of a run's first steps is spent reading, to tell whether shards would help.

    It skips `SKIPPED_STEPS` steps of warm-up, and measures the next `MEASURED_STEPS`. Shards are worth a hint if they
    would save at least `MIN_SHARE` of the time.
    """

    SKIPPED_STEPS = 3
    MEASURED_STEPS = 20
    MIN_SHARE = 0.1

    def __init__(self) -> None:
        self._steps = 0
        self._started_at = 0.0
        self._elapsed_s = 0.0
        self._reading_s = 0.0

    def begin_step(self, now: float) -> None:
        """Count a step that begins at the time `now`, in seconds."""
        if self._steps == self.SKIPPED_STEPS:
            self._started_at = now
            self._reading_s = 0.0
        self._steps += 1
        self._elapsed_s = now - self._started_at

    def add(self, reading_s: float) -> None:
        """Count time that was spent waiting for batches."""
        self._reading_s += reading_s

    def hint(self, groups: int) -> str | None:
        """Return a line for the user in the step that ends the measurement, if shards would save enough time."""
        is_due = self._steps == self.SKIPPED_STEPS + self.MEASURED_STEPS + 1
        if not is_due:
            return None
        share = self._reading_s / self._elapsed_s
        saved_share = share * (1 - 1 / groups)  # each group would still read its own part
        if saved_share < self.MIN_SHARE:
            return None
        return (
            f"reading data takes {share:.0%} of a step, because each of the {groups} groups tokenizes the global "
            f"batch: in a new run, --survive data_shards={groups} divides that work, and changes the samples' order"
        )
