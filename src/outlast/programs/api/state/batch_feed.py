"""The batches of `outlast.run(data=…)`: which ones each step trains on, and where the epochs end."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from torch.utils.data import DataLoader

from outlast.core.events import OPEN_ENDED_STEPS
from outlast.errors import ConfigError, DataError
from outlast.programs.data.batch_source import BatchSource
from outlast.programs.data.open_source import open_source
from outlast.programs.data.prepared_loader import PreparedLoader
from outlast.programs.data.sample_orders import has_exact_length
from outlast.programs.data.step_batches import StepBatches


@dataclass(frozen=True)
class BatchSpan:
    """The batches of one step: `count` of them, from index `start` of an epoch."""

    epoch: int
    start: int
    count: int


class BatchFeed:
    """A stateful object and `MicrobatchHook` that gives each step the next batches of a loader.

    A step never spans two epochs, so the last step of an epoch may have fewer batches than microbatches.

    Args:
        data: The user's loader.
        seed: The seed of the sample orders and of random augmentation.
        microbatches: The number of batches in a full step.
        is_semi_sync: Whether step numbers only measure progress, and microbatch numbers select the batches.
        options: Passed to `open_source`.

    Attributes:
        span: The batches of the current step.
        batches: Reads them, in synchronous training.
        epoch_steps: The number of steps in an epoch, or 0 if the loader's length isn't exact.
        batch_size: The loader's batch size, if it has one.

    Raises:
        UserError: The data isn't supported.
    """

    _outlast_label = "DataPosition"
    key = "outlast.data"

    def __init__(self, data: Any, seed: int, microbatches: int, is_semi_sync: bool, **options: Any) -> None:
        self.source: BatchSource = open_source(data, seed, bypasses_iter=False, **options)
        self.data = data
        self.microbatches = microbatches
        self._is_semi_sync = is_semi_sync
        loader = PreparedLoader(data).plain
        length = self.source.length or 0
        sampler = getattr(loader, "batch_sampler", None)
        self.batch_size: int | None = getattr(loader if sampler is None else sampler, "batch_size", None)
        is_exact = self.source.is_indexed and (not isinstance(loader, DataLoader) or has_exact_length(loader))
        if is_semi_sync and self.source.is_indexed and not is_exact:
            is_exact = self.source.available(0, 0, length + 1) == length
        self.epoch_steps = -(-length // microbatches) if is_exact else 0
        if is_semi_sync and not self.epoch_steps:
            raise ConfigError(
                "semi-synchronous groups read batches by number, but this loader's epochs have no fixed length: use a "
                "map-style dataset with batch_size=, or train synchronously"
            )
        self.span = BatchSpan(0, 0, 0)
        self.batches: StepBatches | None = None
        self._epoch = self._index = 0
        self._refreshed_epoch: int | None = None
        self._is_selected = False
        self._record: dict[str, Any] = {}
        self._records: Sequence[Mapping[str, Any]] | None = None

    def total_steps(self, epochs: int) -> int:
        """Return the number of steps in some epochs. If that is unknown, return a bound that grows with `epochs`."""
        return epochs * self.epoch_steps or OPEN_ENDED_STEPS + epochs

    def state_dict(self) -> dict[str, int]:
        """Return the position of the next step's first batch."""
        return {"epoch": self._epoch, "index": self._index}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Restore the position of the next step's first batch."""
        self._epoch = state["epoch"]
        self._index = state["index"]
        self._records = None
        self._is_selected = False

    def check_continues_after(self, step: int) -> None:
        """Check that semi-synchronous training begins with the batch that follows a synchronous checkpoint's.

        Raises:
            DataError: The position in the data doesn't follow from the step.
        """
        if (self._epoch, self._index) != (expected := self.position(step + 1)):
            raise DataError(
                f"after step {step}, the run is at batch {self._index} of epoch {self._epoch}, because it has left an "
                f"epoch early or changed its batch. Semi-synchronous training would continue at batch {expected[1]} of "
                f"epoch {expected[0]}: continue synchronously, or start a new run from the weights"
            )

    # Steps -----------------------------------------------------------------------------------------

    def position(self, step: int) -> tuple[int, int]:
        """Return the epoch and the index of the first batch of the step that begins next, which has this number."""
        if not self._is_semi_sync:
            return self._epoch, self._index
        epoch, steps = divmod(step - 1, self.epoch_steps)
        return epoch, steps * self.microbatches

    def last_step_of_epoch(self, step: int) -> int:
        """Return the step that ends the epoch in which training continues after `step`, or 0 if that is unknown."""
        if not self.epoch_steps:
            return 0
        return step + self.epoch_steps - self.position(step + 1)[1] // self.microbatches

    def is_in_epoch(self, epoch: int) -> bool:
        """Return whether the next synchronous step would continue an epoch."""
        return not self._is_semi_sync and self._epoch == epoch

    def continues(self, epoch: int, step: int) -> bool:
        """Return whether the next step is in an epoch that has begun, and no rollback has undone its opening code."""
        number, index = self.position(step)
        return number == epoch and (index > 0 or self._is_semi_sync)

    def begin_step(self, step: int) -> None:
        """Select a step's batches. A stream may have to be read up to them first.

        Raises:
            DataError: The epoch has no batches.
        """
        (epoch, start) = self.position(step)
        self._is_selected = True
        self.enter(epoch)
        self.span = BatchSpan(epoch, start, self.source.available(epoch, start, self.microbatches))
        if not self.span.count:
            raise DataError(
                f"the data has no batch number {start} in epoch {epoch}: expected a loader that can be iterated once "
                "per epoch, and the same data as before a restart"
            )
        if not self._is_semi_sync:
            indices = [start + slot if slot < self.span.count else None for slot in range(self.microbatches)]
            self.batches = StepBatches(self.source, epoch, indices)

    def enter(self, epoch: int) -> None:
        """Fix an epoch's sample order from the present state of the dataset and the sampler, unless that is done."""
        if epoch != self._refreshed_epoch:
            self._refreshed_epoch = epoch
            self.source.refresh()
            if self.source.is_indexed:
                self.source.available(epoch, 0, 1)

    def finish_step(self) -> bool:
        """Move past the step's batches, if they were trained on. Return whether that has ended the epoch."""
        (records, self._records) = (self._records, None)
        span = self.span
        if records is not None and len(records) >= span.count:  # the check of the first step may compute fewer
            stop = span.start + span.count
            self.source.commit(span.epoch, stop, records[: span.count])
            self._epoch = span.epoch
            self._index = stop
            if not self.source.available(span.epoch, stop, 1):
                self.skip_to(span.epoch + 1)
        return self._epoch > span.epoch

    def skip_to(self, epoch: int) -> None:
        """Make the next step the first of an epoch."""
        self._epoch = epoch
        self._index = 0

    # Microbatches ----------------------------------------------------------------------------------

    def span_of(self, number: int) -> BatchSpan:
        """Return the batches of the step to which a microbatch belongs."""
        if not self._is_semi_sync:
            return self.span
        epoch, start = self.position(number // self.microbatches + 1)
        return BatchSpan(epoch, start, self.source.available(epoch, start, self.microbatches))

    def has_batch(self, number: int) -> bool:
        """Return whether a microbatch has a batch, which the last ones of an epoch may not."""
        return number % self.microbatches < self.span_of(number).count

    def read(self, number: int) -> Any:
        """Return a microbatch's batch, or its step's first if it has none."""
        span = self.span_of(number)
        offset = number % self.microbatches if self.has_batch(number) else 0
        if self.batches:
            return self.batches.read(span.start + offset, self._record)
        return self.source.read(span.epoch, span.start + offset, self._record)

    @contextmanager
    def recording(self, record: dict[str, Any], slot: int) -> Iterator[None]:
        self._record = record
        yield

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        if self._is_selected:  # not in a later phase, nor in a step that the script has left
            self._records = records
            self._is_selected = False
