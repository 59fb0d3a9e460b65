"""Adapts a `Trainer`'s DataLoader to `outlast.run`, giving each step the batches that the plain trainer would use."""

from collections.abc import Callable, Iterator
from typing import Any

from accelerate.utils import send_to_device
from torch.utils.data import DataLoader

import outlast
from outlast.api.step import Step, Unit
from outlast.integrations.epochs import EpochLayout


class StepLoader:
    """Replaces the trainer's DataLoader. Each iteration covers one epoch, and yields steps instead of batches.

    If the batches don't divide evenly, an epoch's last step has fewer, as in the trainer's own loop.

    Args:
        loader: The trainer's loader.
        num_microbatches: The number of batches in a full step.
        seed: The seed of the sample orders and of random augmentation.
    """

    prior_steps = 0
    """The optimizer steps made before the run's first one, if it starts from a transformers checkpoint."""
    offset = 0
    """Steps by which the data is ahead of the run, because callbacks have cut epochs short."""
    jumped = False
    """Whether the last iteration ended early, because the run was in a later epoch or has no steps left."""
    current: Step | None = None
    """The step that has begun and isn't committed yet."""

    def __init__(self, loader: "DataLoader[Any]", num_microbatches: int, seed: int) -> None:
        self.loader, self.num_microbatches = loader, num_microbatches
        self.dataset: Any = loader.dataset
        if getattr(loader, "persistent_workers", False):  # they start now and keep their copy of the dataset
            self._forward_epoch(0)
        self.batches: Any = outlast.batches(loader, seed=seed)
        self.length = len(loader)
        self.is_waiting = False
        """Whether the current step has yet to be yielded to the trainer."""

    def __len__(self) -> int:
        """Return the number of batches in an epoch."""
        return self.length

    def reseeded_sampler(self) -> str:
        """Return the class name of a sampler whose order differs from the plain trainer's, or an empty string.

        Such a sampler draws from one generator across all epochs. Here it is reseeded for each epoch.
        """
        sampler: Any = self.loader.batch_sampler or self.loader.sampler
        while (inner := getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))) is not None:
            sampler = inner
        return type(sampler).__name__ if hasattr(sampler, "generator") and not hasattr(sampler, "set_epoch") else ""

    def begin(self, steps: Iterator[Step], prepare: Callable[[Step], bool], commit: Callable[[], None]) -> None:
        """Start iterating over the run's steps. Fetching the first loads the state of a checkpoint or a peer.

        Args:
            steps: The run's steps.
            prepare: Called before a step is yielded to the trainer. It returns False if it has made the step itself.
            commit: Called before a step is committed, if another is to follow.
        """
        self._steps, self._prepare, self._commit = steps, prepare, commit
        self.advance()

    def advance(self) -> None:
        """Commit the current training step and begin the next, if there is one."""
        self.current = next(self._steps, None)
        self.is_waiting = self.current is not None

    def __iter__(self) -> Iterator[Step]:
        """Yield the remaining steps of the run's current epoch. The trainer's own epoch count may lag behind."""
        epoch, self.jumped = None, False
        while True:
            if self.current and not self.is_waiting:
                self._commit()
                self.advance()
            step = self.current
            if step is None or epoch not in (None, self.locate(step)[0]):
                self.jumped = True
                return
            epoch, indices = self.locate(step)
            is_pending, self.is_waiting = self._prepare(step), False
            if not is_pending:
                continue
            yield step
            if indices.stop == self.length:  # the end-of-epoch hooks are part of the epoch's last update
                return

    def locate(self, step: int) -> tuple[int, range]:
        """Return the epoch that a step belongs to, and the indices of the step's batches within that epoch."""
        return self._epochs.locate(step)

    def skip_rest_of_epoch(self, step: int) -> None:
        """Skip the epoch's remaining batches, so that the step after `step` begins the next epoch."""
        self.offset += -(step + self.prior_steps + self.offset) % self._epochs.steps

    def numbers(self, unit: Unit) -> range:
        """Return the numbers, counted across epochs, of all batches in the step that a microbatch belongs to."""
        epoch, indices = self.locate(unit.number // self.num_microbatches + 1)
        return range(epoch * self.length + indices.start, epoch * self.length + indices.stop)

    def read(self, number: int) -> Any:
        """Load a batch by its number across epochs, onto the device that the trainer's loader uses."""
        batch, device = self.batches[number], getattr(self.loader, "device", None)
        return batch if device is None else send_to_device(batch, device, getattr(self.loader, "_non_blocking", False))

    def start_epoch(self, epoch: int) -> None:
        """Call `set_epoch` as the trainer does, and make all changes to the dataset reach the workers."""
        self._forward_epoch(epoch)
        self.batches.refresh()

    def _forward_epoch(self, epoch: int) -> None:
        if set_epoch := getattr(self.loader, "set_epoch", None):
            set_epoch(epoch)

    @property
    def _epochs(self) -> EpochLayout:
        return EpochLayout(self.length, self.num_microbatches, self.length, self.prior_steps + self.offset)
