"""One optimizer step of the rank loop. Uses private names of Lightning.

The groups share the batches of all ranks as `DeviceWindow` shares those of its devices. In a sequential step, only
rank 0's first batch is a microbatch. Every process then computes the other ranks' batches just before rank 0's.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from torch import Tensor

from outlast.api.step import Step
from outlast.data.batch_contents import copy_batch
from outlast.lightning.accumulation_window import Span, WindowContext, loss_repr
from outlast.lightning.attributes import apply_change
from outlast.lightning.batch_effects import Event, Recording
from outlast.lightning.batch_snapshot import BatchSnapshot
from outlast.lightning.device_window import DeviceWindow
from outlast.lightning.hooks import reseed
from outlast.lightning.rank_attributes import RankAttributes
from outlast.lightning.rank_gradients import RankGradients
from outlast.lightning.rank_hooks import RankBatch, RankHooks
from outlast.lightning.synced_effects import synced_events
from outlast.lightning.weight_changes import StagedWeights
from outlast.utils.patching import replaced

_COLLECTIVE = "collective"


class RankWindow(DeviceWindow):
    """Computes the batches of one optimizer step for all ranks of `--data-parallel`.

    Args:
        hooks: Has what the batch hooks have done on the other ranks, and receives those ranks' outputs.
        attributes: Examines the other ranks' changes to attributes.
    """

    def __init__(
        self,
        context: WindowContext,
        step: Step,
        span: Span,
        staging: StagedWeights,
        hooks: RankHooks,
        attributes: RankAttributes,
    ) -> None:
        super().__init__(context, step, span, staging)
        self._hooks, self._rank_attributes = hooks, attributes
        self._rank_gradients = RankGradients(self._parameters(), self._num_devices)
        self._current = 0
        """The batch that Lightning's loop is at."""
        self._first_batches = hooks.batches
        self._strategy.has_batch_collective = False

    @property
    def _is_sequential(self) -> bool:
        return self._shared < len(self.span.indices)

    @property
    def _has_partial_gradient(self) -> bool:
        return self._is_sequential

    def compute(self, closure: Any, run: Callable[[], Any], index: int, batch: Any, is_edited: bool) -> Any:
        """Process one batch of each rank in place of Lightning's closure, and return rank 0's result."""
        self._current = index - self.span.indices.start
        for other in self._hooks.batches.values():
            has_assigned = self._current > 0 and any(path[0] == "module" for path, *_ in other.assignments)
            is_edited = is_edited or has_assigned or other.edited is not None
        return super().compute(closure, run, index, batch, is_edited)

    def _check_edit(self) -> None:
        """Accept an edited batch, since the hook has run for all ranks."""

    def _finish(self) -> None:
        super()._finish()
        if self._strategy.has_batch_collective or any(_COLLECTIVE in values for values in self._step.values):
            self._context.sharing.has_collectives = True

    # Rank 0's batch in Lightning's loop ------------------------------------------------------------

    def _other_effects(self, i: int) -> list[list[Event]]:
        if self._is_sequential:
            others = self._accumulate_others(i, self._context.attributes.snapshot())
        else:
            others = super()._other_effects(i)
        if self._context.run.is_deterministic:
            self._rank_attributes.check_loss(partial(self._changes_loss, i))
        return others

    def _compute_in_order(self, i: int, run: Callable[[], Any]) -> Any:
        others = self._other_effects(i)
        reseed(self._trainer, self.span.first_number + i)
        with replaced(self, "_has_computed_others", True), self._merging(others), self._without_after_backward():
            result = run()
        if i == len(self.span.indices) - 1:
            self._rank_gradients.average()
        if not self._trainer.fit_loop._skip_backward:
            self._after_backward(result.loss)
        return result

    @contextmanager
    def _merging(self, others: Sequence[Sequence[Event]]) -> Iterator[None]:
        with super()._merging(others), self._computing():
            yield
        self._rank_attributes.after_batch(others[0])
        for batch, events in zip(self._hooks.batches.values(), others, strict=True):
            batch.step_assignments = [event[1] for event in events if event[0] == "assign"]
            batch.output = next((event[1] for event in events if event[0] == "output"), {})

    def _after_backward(self, loss: Tensor | None) -> None:
        is_accumulating = self._is_sequential and self._current < len(self.span.indices) - 1
        with replaced(self._hooks, "gradients", self._rank_gradients if is_accumulating else None):
            super()._after_backward(loss)

    # The other ranks' batches ------------------------------------------------------------------------

    def _has_microbatch(self, i: int, device: int) -> bool:
        return super()._has_microbatch(i, device) and not (device and self._is_sequential)

    def _position_of(self, slot: int) -> int | None:
        i, rank = self._locate(slot)
        return self.span.indices[i] * self._num_devices + rank if self._has_microbatch(i, rank) else None

    def _record(self, values: dict[str, Any], loss: Tensor | None, recordings: Mapping[str, Recording]) -> None:
        for recording in recordings.values():
            if recording.reduced_values:
                recording.add_obstacle("a metric's value over all ranks")
        super()._record(values, loss, recordings)
        if self._strategy.has_batch_collective:
            self._strategy.has_batch_collective = False
            values[_COLLECTIVE] = True

    def _synced_effects(self, recordings: Mapping[str, Recording]) -> list[Event]:
        events = synced_events(recordings.values())
        for recording in recordings.values():
            events += [("assign", each) for each in recording.assignments()]
            for event in recording.events():
                match event:
                    case (path, "append", _):
                        events.append(("append", path))
                    case ("result", (Tensor() as loss, extra)) if self._context.has_batch_hooks:
                        events.append(("output", {"loss": loss, **extra}))
                    case _:
                        pass
        return events

    def _accumulate_others(self, i: int, start: BatchSnapshot | None) -> list[list[Event]]:
        """Add the other ranks' batches `i` to their gradients, and return their effects."""
        others = list[list[Event]]()
        for rank in range(1, self._num_devices):
            with self._strategy.as_device(rank), self._rank_gradients.of_rank(rank):
                others.append(self._synced_effects(self._speculate(i, start)[1]))
        return others

    def _recompute_others(self, count: int) -> None:
        for i in range(count):
            self._accumulate_others(i, None)

    def _changes_loss(self, i: int, assignments: list[Event]) -> bool:
        """Return whether the loss of rank 1's batch `i` depends on some assignments to attributes."""
        attributes = self._context.attributes
        present = attributes.snapshot()
        for assignment in assignments:
            apply_change(attributes.roots, *assignment)
        with self._strategy.as_device(1):
            losses = [self._speculate(i, start, backward=False)[0] for start in (attributes.snapshot(), present)]
        attributes.restore(present)
        return len(set(map(loss_repr, losses))) > 1

    def _after_start_hooks(self, i: int) -> RankBatch:
        """Return what `on_train_batch_start` has done to batch `i` of the rank for which this process is working."""
        batches = self._first_batches if i == 0 else self._hooks.batches if i == self._current else {}
        return batches.get(self._strategy.device_index, RankBatch())

    def _prepared(self, i: int) -> Any:
        edited = self._after_start_hooks(i).edited
        return super()._prepared(i) if edited is None else copy_batch(edited)

    def _forward_backward(self, i: int, batch: Any, backward: bool) -> tuple[Tensor | None, dict[str, Recording]]:
        for assignment in copy_batch(self._after_start_hooks(i).assignments):
            apply_change(self._context.attributes.roots, *assignment)
        with self._computing():
            return super()._forward_backward(i, batch, backward)

    def _computing(self) -> AbstractContextManager[None]:
        return self._strategy.computing(is_alone=self._context.sharing.has_collectives)
