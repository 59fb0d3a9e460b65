"""The batches of one synchronous step, of which a process reads only those that it computes."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from outlast.core.engine.workload import BatchSummary
from outlast.programs.data.batch_contents import count_elements, hash_batch
from outlast.programs.data.batch_source import BatchSource, ExpectedReads

TargetCounter = Callable[[Any], int | None]
"""Returns the number of targets in a batch, or None if its step's number may not be the sum over the batches."""


class _KeptBatch(NamedTuple):
    batch: Any
    record: dict[str, Any]
    hash: int | None  # if a later read may overwrite the batch


class StepBatches:
    """Connects a step's microbatches to their batches, so that the run can prefetch, summarize and balance them.

    A front end creates one for each step, and reads the step's batches through it.

    Args:
        source: The training data.
        epoch: The step's epoch.
        indices: For each microbatch of the step, the index of its batch in that epoch, or None if it has none.

    Attributes:
        count_targets: The front end sets it if each loss depends on the number of targets in the step's other batches.
        later_reads: The indices of the batches that the front end reads after its microbatches, perhaps once more.
    """

    def __init__(self, source: BatchSource, epoch: int, indices: Sequence[int | None]) -> None:
        self.source = source
        self.is_indexed = source.is_indexed
        self.has_fixed_shards = source.has_fixed_shards
        self.epoch = epoch
        self._indices = indices
        self.count_targets: TargetCounter | None = None
        self.later_reads: list[int] = []
        self._usual: list[int] = []
        """The batches of the microbatches that this process is likely to compute in the next steps too."""
        self._is_summarized = False
        self._kept: dict[int, _KeptBatch] = {}
        self._sizes: dict[int, int] = {}
        """The size of each batch that this process has read, by its index."""
        self._num_targets: dict[int, int] = {}

    # For the front end, by a batch's index in the epoch ----------------------------------------------

    def read(self, index: int, record: dict[str, Any]) -> Any:
        """Return a batch, as `BatchSource.read` does."""
        kept = self._kept.pop(index, None)
        if kept and (kept.hash is None or kept.hash == hash_batch(kept.batch)):
            record.update(kept.record)
            return kept.batch
        batch = self.source.read(self.epoch, index, record)
        self.note_read(index, batch)
        return batch

    def note_read(self, index: int, batch: Any) -> None:
        """Record that the front end has a batch, which therefore is neither prefetched nor read for its size."""
        self._sizes[index] = max(1, count_elements(batch))

    def prefetch(self, indices: Iterable[int]) -> None:
        """Start loading those of these batches that haven't been read, and then this process's of the next steps."""
        unread = [index for index in indices if index not in self._sizes] + self.later_reads
        if unread or self._usual:
            reads = ExpectedReads(unread, self._usual, len(self._indices), self._is_summarized)
            self.source.prefetch(self.epoch, reads)

    def total_targets(self, indices: Sequence[int]) -> int | None:
        """Return the number of targets in some batches, or None if the summaries don't tell."""
        if not all(index in self._num_targets for index in indices):
            return None
        return sum(self._num_targets[index] for index in indices)

    # For the run, by a microbatch's index in the step ------------------------------------------------

    def assign(self, slots: Sequence[int], for_summaries: bool = False) -> None:
        """Prefetch for the microbatches that this process is about to compute or to summarize, in their order."""
        indices = [index for slot in slots if (index := self._indices[slot]) is not None]
        if for_summaries or not self._usual:  # balancing and failures don't repeat themselves in the next step
            self._usual = indices
        self._is_summarized |= for_summaries
        self._kept = {index: self._kept[index] for index in indices if index in self._kept}
        self.prefetch(indices)

    def summarize(self, slot: int) -> BatchSummary:
        """Return the summary of a microbatch's batch, which is kept until the front end reads it."""
        index = self._indices[slot]
        if index is None or (index in self._sizes and not self.count_targets):
            return BatchSummary(self.size_of(slot))
        batch = self.read(index, record := {})
        self._kept[index] = _KeptBatch(batch, record, hash_batch(batch) if self.source.may_reuse_buffers else None)
        return BatchSummary(self.size_of(slot), self.count_targets(batch) if self.count_targets else None)

    def receive(self, summaries: Sequence[BatchSummary]) -> None:
        """Take the summaries of all of the step's microbatches."""
        for index, summary in zip(self._indices, summaries, strict=True):
            if index is not None and summary.num_targets is not None:
                self._num_targets[index] = summary.num_targets

    def size_of(self, slot: int) -> int:
        """Return the size of a microbatch's batch, or 0 if this process has read none for it."""
        index = self._indices[slot]
        return 0 if index is None else self._sizes.get(index, 0)
