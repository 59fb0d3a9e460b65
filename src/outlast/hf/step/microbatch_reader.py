"""A microbatch's batch, and the `num_items_in_batch` that the trainer would pass with it."""

from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.frameworks.interface import IntegrationRun
from outlast.frameworks.mixins import original_class, without_mixin
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.step.item_counts import ItemCounter
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.batch_loading import CPU
from outlast.programs.data.step_batches import StepBatches


class MicrobatchReader:
    """Reads this group's batches, and as few of a step's other batches as the count of its items requires.

    Args:
        trainer: The trainer that was passed to `survive`.
        run: Its run.
        steps: Provides the batches.
        world_size: The number of DDP's ranks for which losses are scaled.

    Attributes:
        counts_by_share: Whether each of those ranks counts only the items of its own batches.
        ignores_count: Whether the model has returned a mean loss regardless of `num_items_in_batch`.
    """

    def __init__(self, trainer: Any, run: IntegrationRun, steps: StepLoader, world_size: int) -> None:
        self._trainer = trainer
        self._original: Any = without_mixin(trainer)
        self._run = run
        self._steps = steps
        self._world_size = world_size
        self.counts_by_share = world_size > 1 and not trainer.args.average_tokens_across_devices
        self.ignores_count = False
        counting = self._original.get_batch_samples, getattr(trainer, "_get_num_items_in_batch", None)
        self._counts_on_cpu = all(getattr(each, "__module__", "") == "transformers.trainer" for each in counting)
        self._counter = ItemCounter(self._items_of_copies, steps.num_microbatches)
        self._declared: StepBatches | None = None
        """The batches of the current step, if the run knows of them."""
        self._counted: tuple[tuple[int, range], Any] | None = None
        """The step and the batches whose `num_items_in_batch` is known, and that value."""
        self._batches = dict[int, tuple[Any, dict[str, Any]]]()
        """The batches that were read to count that step's items, with their records, by index in the epoch."""

    def begin_step(self) -> None:
        """Forget the previous step's count."""
        self._counted = None
        self.drop_batches()

    def drop_batches(self) -> None:
        """Free the batches that were read only to be counted."""
        self._batches.clear()

    def declare(self, step: int) -> None:
        """Declare a step's batches to the run, which may then prefetch them and assign them in any order."""
        self._declared = self._steps.batches_of(step)
        self._run.declare_batches(self._declared)
        self._offer_counts()

    def _offer_counts(self) -> None:
        """Have the groups exchange the items of their batches, if the loss needs their sum."""
        if self._declared and self._counter.is_additive and not self.ignores_count:
            self._declared.count_targets = self._counter.count_one

    def read(self, step: int, slot: int) -> tuple[Any, dict[str, Any], Any]:
        """Return a batch of a step, the record of its read, and the step's `num_items_in_batch`.

        The step's other batches are read only if the loss depends on them, and their summaries don't suffice. If each
        of DDP's ranks counts its own items, the result is that count times their number.
        """
        epoch, indices = self._steps.locate(step)
        own = indices[slot]
        shares = 1
        if self.counts_by_share and len(indices) % self._world_size == 0:
            shares = self._world_size
            size = len(indices) // shares
            is_in_turns = self._steps.num_ranks > 1
            indices = indices[slot % shares :: shares] if is_in_turns else indices[slot - slot % size :][:size]
        if self._counted and self._counted[0] == (step, indices):
            return *(self._batches.pop(own, None) or self._load(epoch, own)), self._counted[1]
        if launch_context.is_semi_sync:
            self._steps.require(epoch, indices)
        batch, record = self._load(epoch, own)
        if original_class(self._trainer).get_batch_samples.__module__.startswith("transformers."):
            items = self.items_of([batch])
            if items is None or self.ignores_count:
                return batch, record, items
        items = self._counter.from_total(self._declared.total_targets(indices)) if self._declared else None
        if items is None:
            items = self._read_and_count(epoch, indices, own, batch)
        self._counted = (step, indices), items if items is None or shares == 1 else items * shares
        return batch, record, self._counted[1]

    def _load(self, epoch: int, index: int) -> tuple[Any, dict[str, Any]]:
        """Return a batch on its device, and the record of its read."""
        record = dict[str, Any]()
        if self._declared:
            return self._steps.to_device(self._declared.read(index, record)), record
        return self._steps.read(epoch, index, record), record

    def _read_and_count(self, epoch: int, indices: range, own: int, batch: Any) -> Any:
        """Return `num_items_in_batch` for the batches with these indices, given the one at index `own`."""
        if self._declared:
            self._declared.prefetch(indices)
        is_shared = self._declared is not None and self._run.num_groups * self._run.ranks.size > 1
        is_check = self._counter.is_additive is None and is_shared and len(indices) > 1
        own_hash = is_check and hash_batch(batch)
        self._batches = {index: self._load(epoch, index) for index in indices if index != own}
        batches = [batch if index == own else self._batches[index][0] for index in indices]
        if not is_check or hash_batch(batch) != own_hash:  # the other reads have overwritten it, as in one process
            return self.items_of(batches)
        items = self._counter.check(batches, self.items_of, self._run.tracker)
        self._offer_counts()
        return items

    def _items_of_copies(self, batch: Any, copies: int) -> Any:
        """Return the items in copies of one batch. Only custom code gets it on the device, which costs a wait."""
        if self._counts_on_cpu:
            return self._original.get_batch_samples(iter([batch] * copies), copies, CPU)[1]
        return self.items_of([self._steps.to_device(batch)] * copies)

    def items_of(self, batches: list[Any]) -> Any:
        """Return the trainer's `num_items_in_batch` for some batches on their device."""
        returned, items = self._original.get_batch_samples(iter(batches), len(batches), self._trainer.args.device)
        if [*map(id, returned)] != [*map(id, batches)] and hash_batch([*returned]) != hash_batch(batches):
            self._run.reject_difference(
                f"{type(self._trainer).__name__}.get_batch_samples changes the batches, but only its count of "
                "their items is used: change them in the data collator or in training_step"
            )
        return items
