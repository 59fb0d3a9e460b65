"""Adapts a `Trainer`'s DataLoader to `outlast.run`, giving each step the batches that the plain trainer would use."""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch.torch_version import TorchVersion
from torch.utils.data import DataLoader
from transformers import __version__
from transformers.trainer_utils import has_length

from outlast.errors import DataError
from outlast.frameworks.epochs import EpochLayout
from outlast.frameworks.subclasses import is_from
from outlast.programs.api.step import Step
from outlast.programs.data.open_source import open_source
from outlast.programs.data.prepared_loader import PreparedLoader
from outlast.programs.data.step_batches import StepBatches
from outlast.programs.state.fingerprint.entries import FingerprintEntries

UNSIZED_EPOCH_STEPS = 2**32
"""The nominal steps in an epoch of a loader without a length. Every such epoch is cut short when its data ends."""
HAS_SHORT_STEPS = TorchVersion(__version__) >= "5.27.1"
"""Whether transformers makes an optimizer step with the last batches of an epoch that ends early; see `Leftover`."""


class Leftover(NamedTuple):
    """The last batches of an epoch that ended before its declared length, if they don't fill a step.

    Unless `HAS_SHORT_STEPS` is set, their gradient is added to that of the next epoch's first step.
    """

    epoch: int
    start: int
    stop: int
    digest: str


def batch_digest(batch: Any) -> str:
    """Return a hash of a batch, or of a list of batches."""
    return FingerprintEntries({"batch": batch}).entries["batch"]


class StepLoader:
    """Replaces the trainer's DataLoader. Each iteration covers one epoch, and yields steps instead of batches.

    As in the trainer's own loop, an epoch has at most the declared number of batches, and its last step has fewer
    batches if that number doesn't divide evenly.

    Args:
        loader: The trainer's loader.
        num_microbatches: The number of batches in a full step.
        seed: The seed of the sample orders and of random augmentation.
        num_ranks: The number of DDP ranks that take the loader's batches in turns.
        options: Passed to `open_source`.
    """

    prior_steps = 0
    """The optimizer steps made before the run's first one, if it starts from a transformers checkpoint."""
    offset = 0
    """Steps by which the data is ahead of the run, because callbacks or the data's end have cut epochs short."""
    jumped = False
    """Whether the last iteration ended early, because the run was in a later epoch or has no steps left."""
    current: Step | None = None
    """The step that has begun and isn't committed yet."""
    leftover: Leftover | None = None
    """The batches that the next step trains on in addition to its own."""

    def __init__(
        self, loader: "DataLoader[Any]", num_microbatches: int, seed: int, num_ranks: int = 1, **options: Any
    ) -> None:
        self.loader = loader
        self.num_microbatches = num_microbatches
        self.num_ranks = num_ranks
        self.dataset: Any = getattr(loader, "dataset", loader)
        if getattr(loader, "persistent_workers", False):  # they start now and keep their copy of the dataset
            self._forward_epoch(0)
        self._prepared = PreparedLoader(loader)
        self.source = open_source(self._prepared.plain, seed, **options)  # `start_epoch` calls `set_epoch`
        self.is_sized = has_length(loader)
        self.length = len(self) if self.is_sized else UNSIZED_EPOCH_STEPS * num_microbatches
        self.is_waiting = False
        """Whether the current step has yet to be yielded to the trainer."""
        self._is_consumed = False
        """Whether the source has moved past the current step's batches."""
        self._leftover_batches: tuple[Leftover | None, list[Any]] = (None, [])
        self._short_steps = dict[tuple[int, range], range]()
        """The batches that the data has, for each step in which it was found to end, by its epoch and indices."""

    def __len__(self) -> int:
        """Return the declared number of batches in an epoch. Like the loader, raise `TypeError` if there is none."""
        length = (self.source.is_indexed and self.source.length) or len(self.loader)
        plain = self._prepared.plain
        drops_last = getattr(getattr(plain, "batch_sampler", plain), "drop_last", False)
        return length - length % self.num_ranks if drops_last else length

    def reseeded_sampler(self) -> str:
        """Return the class name of a sampler whose order differs from the plain trainer's, or an empty string.

        Such a sampler draws from one generator across all epochs. Here it is reseeded for each epoch.
        """
        sampler: Any = getattr(self.loader, "batch_sampler", None)
        sampler = getattr(self.loader, "sampler", None) if sampler is None else sampler
        while (inner := getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))) is not None:
            sampler = inner
        follows_epoch = hasattr(sampler, "set_epoch") and not is_from(sampler, "trl")
        return type(sampler).__name__ if hasattr(sampler, "generator") and not follows_epoch else ""

    # Steps -------------------------------------------------------------------------------------------

    def begin(self, steps: Iterator[Step], prepare: Callable[[Step], bool], commit: Callable[[], None]) -> None:
        """Start iterating over the run's steps. Fetching the first loads the state of a checkpoint or a peer.

        Args:
            steps: The run's steps.
            prepare: Called before a step is yielded to the trainer. It returns False if it has made the step itself.
            commit: Called before a step is committed, if another is to follow.
        """
        self._steps = steps
        self._prepare = prepare
        self._commit = commit
        self.advance()

    def advance(self) -> None:
        """Commit the current training step and begin the next, if there is one."""
        self.current = next(self._steps, None)
        self.is_waiting = self.current is not None
        self._is_consumed = False
        if self.current == 1 and self.prior_steps:
            self._skip_prior_batches()

    def __iter__(self) -> Iterator[Step]:
        """Yield the remaining steps of the run's current epoch. The trainer's own epoch count may lag behind."""
        epoch = None
        self.jumped = False
        if self.current and self._is_consumed and not self.available(*self.locate(self.current + 1)):
            return  # the trainer stops after an empty epoch
        while True:
            if self.current and not self.is_waiting:
                self._commit()
                self.advance()
            step = self.current
            if step is None or epoch not in (None, self.locate(step)[0]):
                self.jumped = True
                return
            epoch, indices = self.locate(step)
            self._reload_leftover(epoch)
            is_pending = self._prepare(step)
            self.is_waiting = False
            if not is_pending:
                continue
            yield step
            # The end-of-epoch hooks are part of the epoch's last update.
            if indices.stop == self.length or (self._is_consumed and self._runs_out(*self.locate(step + 1))):
                return

    def locate(self, step: int) -> tuple[int, range]:
        """Return the epoch that a step belongs to, and the indices of the step's batches within that epoch."""
        epoch, indices = self._epochs.locate(step)
        return epoch, self._short_steps.get((epoch, indices), indices)

    def batch_of(self, slot: int) -> int:
        """Return the position within its step of a microbatch's batch. Each rank's microbatches are consecutive."""
        rank, turn = divmod(slot, self.num_microbatches // self.num_ranks)
        return turn * self.num_ranks + rank

    def skip_rest_of_epoch(self, step: int) -> None:
        """Skip the epoch's remaining batches, so that the step after `step` begins the next epoch."""
        self.offset += -(step + self.prior_steps + self.offset) % self._epochs.steps

    def restart_epoch(self) -> None:
        """Make the run's first step begin its epoch, although a transformers checkpoint is from the middle of it."""
        self.offset = -(self.prior_steps % self._epochs.steps)

    @property
    def _epochs(self) -> EpochLayout:
        return EpochLayout(self.length, self.num_microbatches, self.prior_steps + self.offset)

    # Batches -----------------------------------------------------------------------------------------

    def available(self, epoch: int, indices: range) -> int:
        """Return how many of a step's batches the data has."""
        return self.source.available(epoch, indices.start, len(indices))

    def find_batches(self, step: int) -> None:
        """Check that the data has the batches of a synchronous step, or shorten the step if transformers does."""
        epoch, indices = self.locate(step)
        if HAS_SHORT_STEPS and 0 < (found := self.available(epoch, indices)) < len(indices):
            self._short_steps[epoch, indices] = indices[:found]
        else:
            self.require(epoch, indices)

    def require(self, epoch: int, indices: range) -> None:
        """Check that the data has all batches of a step.

        Raises:
            DataError: It has fewer.
        """
        if (found := self.available(epoch, indices)) == len(indices):
            return
        problem = f"the training data ends after {indices.start + found} batches in epoch {epoch}"
        if indices.start:
            raise DataError(
                f"{problem}: expected the {self.length} that its loader declares, because semi-synchronous groups "
                "read anywhere in an epoch; use a sampler with an exact length"
            )
        raise DataError(
            f"{problem}: expected at least the {len(indices)} of one optimizer step; add data, or lower "
            "gradient_accumulation_steps or the batch size"
        )

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        """Load a batch onto the device that the trainer's loader uses. `record` is for `consume`, on all groups."""
        return self.to_device(self.source.read(epoch, index, record))

    def to_device(self, batch: Any) -> Any:
        """Move a batch to the device that the trainer's loader uses."""
        return self._prepared.to_device(batch)

    def batches_of(self, step: int) -> StepBatches:
        """Return the batches of a step's microbatches."""
        epoch, indices = self.locate(step)
        positions = map(self.batch_of, range(self.num_microbatches))
        return StepBatches(self.source, epoch, [indices[i] if i < len(indices) else None for i in positions])

    def consume(self, step: int, records: Sequence[Mapping[str, Any]]) -> None:
        """Mark a synchronous step's batches as used, given the records of its microbatches' reads."""
        epoch, indices = self.locate(step)
        slots = sorted(range(len(records)), key=self.batch_of)
        self.source.commit(epoch, indices.stop, [records[slot] for slot in slots[: len(indices)]])
        self.leftover = None
        self._leftover_batches = (None, [])
        self._is_consumed = True

    def leftover_batches(self) -> list[Any]:
        """Return copies of the previous epoch's batches that the current step trains on too."""
        return copy.deepcopy(self._leftover_batches[1]) if self.leftover else []

    def _runs_out(self, epoch: int, indices: range) -> bool:
        """Return whether the data has too few batches for a step. If so, keep them as the leftover."""
        found = self.available(epoch, indices)
        if HAS_SHORT_STEPS:
            return not found
        if 0 < found < len(indices):
            self.leftover = self._read_leftover(epoch, indices[:found])
        return found < len(indices)

    def _read_leftover(self, epoch: int, indices: range) -> Leftover:
        batches = [self.read(epoch, index, {}) for index in indices]
        leftover = Leftover(epoch, indices.start, indices.start + len(batches), batch_digest(batches))
        self._leftover_batches = leftover, batches
        return leftover

    def _reload_leftover(self, epoch: int) -> None:
        """Read the leftover batches that a loaded state names, then return to the current epoch."""
        if (saved := self.leftover) in (None, self._leftover_batches[0]):
            return
        assert saved
        self.start_epoch(saved.epoch)
        indices = range(saved.start, saved.stop)
        if self._read_leftover(saved.epoch, indices[: self.available(saved.epoch, indices)]) != saved:
            raise DataError(
                f"the last batches of epoch {saved.epoch}, which this step trains on, differ from those before the "
                "restart: make the dataset's set_epoch, not a callback, derive the data from the epoch number"
            )
        self.start_epoch(epoch)

    def _skip_prior_batches(self) -> None:
        """Move past the batches that a transformers checkpoint has trained on, and to the next epoch if none remain."""
        epoch, indices = self.locate(1)
        if not indices.start:
            return
        self.start_epoch(epoch)
        size = self.num_microbatches
        is_short = False
        for start in () if self.source.is_indexed else range(0, indices.start, size):
            if is_short := self.available(epoch, range(start, start + size)) < size:
                break
            self.source.commit(epoch, start + size, [{}] * size)
        if is_short or self._runs_out(epoch, indices):
            self.skip_rest_of_epoch(0)

    def start_epoch(self, epoch: int) -> None:
        """Call `set_epoch` as the trainer does, and make all changes to the dataset reach the workers."""
        self._forward_epoch(epoch)
        self.source.refresh()

    def _forward_epoch(self, epoch: int) -> None:
        if set_epoch := getattr(self.loader, "set_epoch", None):
            set_epoch(epoch)
