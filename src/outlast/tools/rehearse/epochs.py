"""Ends a rehearsal's epochs early, so that its few steps reach the code between them."""

import math
from types import ModuleType
from typing import Any

from outlast.core.engine.run_context import RunContext
from outlast.programs.data.indexed_source import IndexedSource
from outlast.tools.rehearse.request import RehearsalRequest
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.import_hooks import when_imported


def shortened_length(length: float, microbatches: int, total_steps: int, steps: int) -> int:
    """Return how many of an epoch's `length` batches to use so that up to three epochs fit into `steps`, or 0 for all.

    A run's only epoch isn't shortened, because no step follows its end.
    """
    epochs = math.ceil(total_steps / -(-length // microbatches)) if length < math.inf else 1
    batches = math.ceil(steps / min(epochs, 3)) * microbatches
    return batches if epochs > 1 and batches < length else 0


class EpochShortener:
    """Shortens the epochs of a map-style loader. Its `len` stays, so that schedules are those of the real run.

    Attributes:
        epoch: The epoch of the next step, if it is known.
        batches: The number of batches to which epochs are shortened, 0 if they aren't, or None until that is chosen.
        samples: The number of samples in a step without `--data-parallel`, or 0 if it is unknown.
    """

    def __init__(self, context: RunContext, request: RehearsalRequest) -> None:
        self._context = context
        self._steps = request.last_step
        self.batches = request.epoch_batches
        self.epoch: int | None = None
        self.samples = 0
        available = IndexedSource.available

        def available_early(source: IndexedSource, epoch: int, start: int, limit: int) -> int:
            microbatches = context.workload.spec.microbatches
            end = self._choose(source.length, microbatches) or start + limit
            count = max(0, min(available(source, epoch, start, limit), end - start))
            self.epoch = epoch + (not count)
            batch_size = getattr(source._loader.batch_sampler, "batch_size", None) or 0
            self.samples = microbatches // batch_multiplier() * batch_size
            return count

        IndexedSource.available = available_early  # pyright: ignore[reportAttributeAccessIssue]
        when_imported("outlast.lightning.data.training_data", self._limit_lightning)

    def _choose(self, length: float, microbatches: int) -> int:
        if self.batches is None and self._context.sync.is_synchronous:
            self.batches = shortened_length(length, microbatches, self._context.total_steps, self._steps)
        return self.batches or 0

    def _limit_lightning(self, module: ModuleType) -> None:
        """Shorten Lightning's epochs as `limit_train_batches` does, since it validates only at the declared end."""
        from outlast.lightning.ranks.multiplied_batches import device_multiplier

        enter = module.TrainingData.enter

        def enter_shortened(data: Any, epoch: int) -> None:
            loop = data._loop
            trainer = data._trainer
            ranks = data.num_ranks
            if batches := self._choose(loop.max_batches * ranks, trainer.accumulate_grad_batches * ranks) // ranks:
                loop.max_batches = min(loop.max_batches, batches)
                if trainer.val_check_batch:  # None if it validates by time
                    trainer.val_check_batch = min(trainer.val_check_batch, batches // device_multiplier(trainer))
            enter(data, epoch)
            self.epoch = epoch

        module.TrainingData.enter = enter_shortened
