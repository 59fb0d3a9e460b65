"""The batches of an epoch in the order of Lightning's loop, whether the loader is indexed or streamed."""

from collections.abc import Mapping, Sequence
from math import ceil, inf
from typing import Any

from outlast.lightning.data.training_data import TrainingData
from outlast.lightning.state import DeferredState
from outlast.programs.data.step_batches import StepBatches

_KEY = "read"


class BatchReader(DeferredState):
    """Reads the training batches step by step. Its state is the position of a stream.

    An *index* counts the batches of Lightning's loop. A *position* counts the source's, which has those of all ranks.

    Args:
        loop: Lightning's fit loop.
        data: The training data.
    """

    _outlast_label = "Stream"
    compared = followed = False
    """A loader's snapshot may differ between groups, and a group that replays a step reads that step's batches."""

    def __init__(self, loop: Any, data: TrainingData) -> None:
        self._loop = loop
        self._data = data
        self.is_streamed = not data.source.is_indexed
        self._forget()
        super().__init__()

    def _forget(self) -> None:
        self._epoch = -1
        self._positions = range(0)
        """The batches of that epoch that the stream has ready."""
        self._used = 0
        self._end = inf
        self._records: dict[int, Mapping[str, Any]] = {}
        self._step_batches: StepBatches | None = None

    def read(self) -> dict[str, Any]:
        """Return the stream's position."""
        return self._data.source.state_dict()

    def write(self, values: Mapping[str, Any]) -> None:
        """Move the stream to a loaded position."""
        self._data.source.load_state_dict(values)
        self._forget()

    @property
    def num_batches(self) -> float:
        """The number of positions in this epoch. For a stream it is an upper bound, until the last step begins."""
        if self.is_streamed:
            return min(self._end, self._loop.max_batches * self._data.num_ranks)
        return self._data.num_batches

    @property
    def length(self) -> float:
        """The number of indices in this epoch, or an upper bound like `num_batches`."""
        count = self.num_batches
        return count if count == inf else ceil(count / self._data.num_ranks)

    def position(self, index: int) -> int:
        """Return the position of a batch of the rank for which this process is working."""
        if self._data.num_ranks == 1:
            return index
        return index * self._data.num_ranks + (self._loop.trainer.strategy.device_index or 0)

    def is_last(self, index: int) -> bool:
        """Return whether Lightning treats a batch as the epoch's last. It trusts a stream's declared length."""
        is_declared = self.is_streamed and self._loop.max_batches != inf
        return index + 1 == (self._loop.max_batches if is_declared else self.length)

    def reach(self, index: int) -> bool:
        """Return whether the epoch has a batch at `index`, and make the batches of its step ready."""
        trainer = self._loop.trainer
        first = self.position(index)
        if self._epoch == trainer.current_epoch and first > self._end:  # the last batch hasn't sufficed for all ranks
            return False
        if self.is_streamed and (self._epoch != trainer.current_epoch or first not in self._positions):
            self.release()
            step_size = trainer.accumulate_grad_batches * self._data.num_ranks
            size = int(min(step_size - first % step_size, self.num_batches - first))
            limit = size + (self.length == inf)  # one more shows whether the epoch ends with this step
            count = self._data.source.available(trainer.current_epoch, first, limit) if limit > 0 else 0
            self._epoch = trainer.current_epoch
            self._positions = range(first, first + min(count, size))
            self._end = first + count if count < limit else inf
        return index < self.length

    def use(self, index: int) -> None:
        """Note that Lightning's loop has taken a batch."""
        self._used = min(self.position(index + 1), self._positions.stop)

    def begin_microbatches(self, positions: Sequence[int | None]) -> StepBatches:
        """Return the object through which the step's batches are read from now on, given each microbatch's position."""
        end = self.num_batches
        existing = [None if position is None or position >= end else position for position in positions]
        self._step_batches = StepBatches(self._data.source, self._loop.trainer.current_epoch, existing)
        return self._step_batches

    def prefetch(self, indices: range) -> None:
        """Start loading all ranks' batches at some of the step's indices, because this process computes them all."""
        if self._step_batches:
            self._step_batches.prefetch(range(self.position(indices.start), self.position(indices.stop)))

    def load(self, epoch: int, index: int) -> Any:
        """Return a batch: any of an indexed loader, or one of a stream's current step.

        The result is None for a rank that has no batch left in the epoch.
        """
        position = self.position(index)
        record = dict[str, Any]()
        if position % self._data.num_ranks and position >= self.num_batches:
            return None
        batches = self._step_batches
        source = self._data.source
        if batches and batches.epoch == epoch and batches.source is source:
            batch = batches.read(position, record)
        else:
            batch = source.read(epoch, position, record)
        if record:
            self._records.setdefault(position, record)
        return batch

    def attach(self, values: dict[str, Any], index: int) -> None:
        """Add what the other groups need to know of a batch that this one has read to a microbatch's side values."""
        if (position := self.position(index)) in self._records:
            values[_KEY] = [position, self._records[position]]

    def receive(self, step_values: Sequence[Mapping[str, Any]]) -> None:
        """Take the records of the groups that computed a step's batches from its side values."""
        self._records.update(values[_KEY] for values in step_values if _KEY in values)

    def release(self) -> None:
        """Advance the stream's position past the batches that the loop has taken."""
        if self.is_streamed and (used := range(self._positions.start, self._used)):
            self._data.source.commit(self._epoch, used.stop, [self._records.get(each, {}) for each in used])
        self._forget()
