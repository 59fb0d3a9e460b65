"""The place that a batch of Lightning's loop has among the run's steps and microbatches, and in the data."""

from functools import partial
from typing import Any

from outlast.frameworks.epochs import EpochLayout
from outlast.lightning.data.batch_reader import BatchReader
from outlast.lightning.data.training_data import TrainingData
from outlast.lightning.step.context import Span
from outlast.lightning.step_cursor import StepCursor


class BatchLocator:
    """Maps a batch's index in the current epoch to its optimizer step, its microbatch number and its samples.

    A semi-synchronous group makes only some of the run's steps, so there the open step selects the samples.

    Args:
        loop: Lightning's fit loop.
        data: The training data.
        reader: Reads its batches.
        cursor: Holds the open step.
        is_semi_sync: Whether training is semi-synchronous.

    Attributes:
        accumulation: The number of the loop's batches in a full step.
    """

    def __init__(
        self, loop: Any, data: TrainingData, reader: BatchReader, cursor: StepCursor, is_semi_sync: bool
    ) -> None:
        self._loop = loop
        self._trainer = loop.trainer
        self._data = data
        self._reader = reader
        self._cursor = cursor
        self._is_semi_sync = is_semi_sync
        self.accumulation: int = loop.trainer.accumulate_grad_batches
        if is_semi_sync:
            self._epochs = EpochLayout(data.length, self.accumulation, cursor.prior_steps)

    def step_key(self, index: int) -> tuple[int, int]:
        """Return the current epoch, and the position within it of a batch's optimizer step."""
        return self._trainer.current_epoch, index // self.accumulation

    def indices_from(self, index: int) -> range:
        """Return the indices of a step's batches, from one of them on."""
        end = min(index - index % self.accumulation + self.accumulation, self._reader.length)
        return range(index, int(end))

    def number(self, index: int) -> int:
        """Return a batch's number among the microbatches of the run."""
        cursor = self._cursor
        if cursor.is_manual:  # `global_step` counts optimizer steps, of which a batch may have any number
            steps_before = self._loop.epoch_loop.batch_progress.total.ready
        elif self._is_semi_sync and cursor.step:
            steps_before = cursor.step - 1
        else:
            steps_before = cursor.num_counted
        return steps_before * self.accumulation + index % self.accumulation

    def span(self, indices: range, is_local: bool) -> Span:
        """Return the `Span` of some batches of the current epoch."""
        load = partial(self.load, epoch=self._trainer.current_epoch)
        leased = self._load_leased if self._is_semi_sync else None
        return Span(indices, self.number(indices.start), load, leased, is_local)

    def load(self, index: int, epoch: int | None = None) -> Any:
        """Return a batch, by default of the current epoch."""
        if self._is_semi_sync and (step := self._cursor.step):
            epoch, indices = self._epochs.locate(step)
            index = indices[index % self.accumulation % len(indices)]
        return self._reader.load(self._trainer.current_epoch if epoch is None else epoch, index)

    def load_to_device(self, index: int) -> Any:
        """Return a batch of the current epoch on the device."""
        batch = self.load(index)
        return None if batch is None else self._data.transfer(batch)

    def _load_leased(self, number: int) -> Any:
        position = self._epochs.batch(number)
        return self._data.source.read(*position, {}) if position else None
