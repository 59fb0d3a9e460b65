"""The batches of an epoch in the order of Lightning's loop, whether the loader is indexed or streamed."""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

from outlast.lightning.data import TrainingData
from outlast.lightning.state import DeferredState

_KEY = "read"


class BatchReader(DeferredState):
    """Reads the training batches step by step. Its state is the position of a stream.

    Args:
        loop: Lightning's fit loop.
        data: The training data.
    """

    _outlast_label = "Stream"
    compared = followed = False
    """A loader's snapshot may differ between groups, and a group that replays a step reads that step's batches."""

    def __init__(self, loop: Any, data: TrainingData) -> None:
        self._loop, self._data = loop, data
        self.is_streamed = not data.source.is_indexed
        self._forget()
        super().__init__()

    def _forget(self) -> None:
        self._epoch, self._indices = -1, range(0)
        """The epoch and the batches that the stream has ready."""
        self._used, self._end = 0, inf
        self._records: dict[int, Mapping[str, Any]] = {}

    def read(self) -> dict[str, Any]:
        """Return the stream's position."""
        return self._data.source.state_dict()

    def write(self, values: Mapping[str, Any]) -> None:
        """Move the stream to a loaded position."""
        self._data.source.load_state_dict(values)
        self._forget()

    @property
    def length(self) -> float:
        """The number of batches in this epoch. For a stream it is an upper bound, until the last step begins."""
        return min(self._end, self._loop.max_batches) if self.is_streamed else self._data.length

    def is_last(self, index: int) -> bool:
        """Return whether Lightning treats a batch as the epoch's last. It trusts a stream's declared length."""
        is_declared = self.is_streamed and self._loop.max_batches != inf
        return index + 1 == (self._loop.max_batches if is_declared else self.length)

    def reach(self, index: int) -> bool:
        """Return whether the epoch has a batch at `index`, and make the batches of its step ready."""
        trainer = self._loop.trainer
        if self.is_streamed and (self._epoch != trainer.current_epoch or index not in self._indices):
            self.release()
            size = min(trainer.accumulate_grad_batches - index % trainer.accumulate_grad_batches, self.length - index)
            limit = int(size) + (self.length == inf)  # one more shows whether the epoch ends with this step
            count = self._data.source.available(trainer.current_epoch, index, limit) if limit > 0 else 0
            self._epoch, self._indices = trainer.current_epoch, range(index, index + min(count, int(size)))
            self._end = index + count if count < limit else inf
        return index < self.length

    def use(self, index: int) -> None:
        """Note that Lightning's loop has taken a batch."""
        self._used = index + 1

    def load(self, epoch: int, index: int) -> Any:
        """Return a batch: any of an indexed loader, or one of a stream's current step."""
        record: dict[str, Any] = {}
        batch = self._data.source.read(epoch, index, record)
        if record:
            self._records.setdefault(index, record)
        return batch

    def attach(self, values: dict[str, Any], index: int) -> None:
        """Add what the other groups need to know of a batch that this one has read to a microbatch's side values."""
        if index in self._records:
            values[_KEY] = [index, self._records[index]]

    def receive(self, step_values: Sequence[Mapping[str, Any]]) -> None:
        """Take the records of the groups that computed a step's batches from its side values."""
        self._records.update(values[_KEY] for values in step_values if _KEY in values)

    def release(self) -> None:
        """Advance the stream's position past the batches that the loop has taken."""
        if self.is_streamed and (used := range(self._indices.start, self._used)):
            self._data.source.commit(self._epoch, used.stop, [self._records.get(index, {}) for index in used])
        self._forget()
