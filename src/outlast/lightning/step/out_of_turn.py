"""Computes a batch that Lightning's loop isn't at, or another rank's, and undoes its side effects."""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from outlast.lightning.data.training_data import UnreadBatch
from outlast.lightning.hooks import Phase, has_hook
from outlast.lightning.ranks.rank_hooks import RankBatch
from outlast.lightning.ranks.rank_strategy import has_rank_loop
from outlast.lightning.step.batch_effects import STEP_OUTPUT, Recording
from outlast.lightning.step.context import StepState
from outlast.lightning.step.plan import Action
from outlast.lightning.step.weight_writes import WRITTEN_WEIGHTS, recording_weight_writes
from outlast.programs.data.batch_contents import copy_batch
from outlast.programs.effects.batch_watch import BatchWatch
from outlast.programs.effects.record import Output, Write
from outlast.utils.patching import replaced

Recordings = Mapping[str, Recording]
"""The side effects of a batch's "forward" and "backward" passes. A batch that is None has neither."""


class OutOfTurnRunner:
    """Computes the step's batches for the rank for which this process is working.

    Attributes:
        rank_batches: By batch and rank, what `on_train_batch_start` has done for the rank loop's other ranks.
    """

    def __init__(self, state: StepState) -> None:
        self._state = state
        self._context = state.context
        self._trainer = state.context.trainer
        self.rank_batches: dict[int, Mapping[int, RankBatch]] = {}

    def compute(
        self, i: int, is_present: bool = False, backward: bool = True, on_batch: Callable[[Any], None] | None = None
    ) -> tuple[Tensor | None, Recordings]:
        """Compute batch `i`, keep its gradient, and return its loss and its other side effects, which are undone.

        Args:
            i: The batch.
            is_present: Whether it sees the attributes as they are, and not as at the beginning of the step.
            backward: Whether to run its backward pass.
            on_batch: Receives the batch before `training_step` does.
        """
        state = self._state
        context = self._context
        is_exchanging = state.plan.batches[i].action is Action.REPLAY and not (state.step.settled or state.span.leased)
        is_batch_ahead = is_exchanging and not context.has_batch_hooks
        with self._progress_at(state.span.indices[i]), torch.enable_grad():
            batch, needs_transfer = self._read(i)  # what loading changes, such as a cache, isn't undone
            with context.watcher.out_of_turn(None if is_present else state.start, is_batch_ahead) as watch:
                if needs_transfer:
                    batch = context.data.transfer(batch)
                if on_batch:
                    on_batch(batch)
                if batch is None:
                    return None, {}
                return self._forward_backward(i, batch, backward, None if context.has_batch_hooks else watch)

    def changes_loss(self, i: int, assignments: Sequence[Write]) -> bool:
        """Return whether the loss of rank 1's batch `i` depends on some assignments to attributes."""
        with self._trainer.strategy.as_device(1):
            with self._context.watcher.out_of_turn():
                self._assign(assignments)
                with_own_values, _ = self.compute(i, is_present=True, backward=False)
            with_present_values, _ = self.compute(i, is_present=True, backward=False)
        return loss_repr(with_own_values) != loss_repr(with_present_values)

    def prepare(self, i: int) -> Any:
        """Return batch `i` as `training_step` receives it."""
        batch, needs_transfer = self._read(i)
        return self._context.data.transfer(batch) if needs_transfer else batch

    def _read(self, i: int) -> tuple[Any, bool]:
        """Return batch `i`, and whether it has yet to pass through the hooks that transfer it to the device."""
        span = self._state.span
        if (edited := self._after_start_hooks(i).edited) is not None:
            return copy_batch(edited), False
        if i == 0 and not self._rank and not isinstance(span.first_batch, UnreadBatch):
            return copy_batch(span.first_batch), False
        self._state.reseed(i, Phase.BEFORE_BATCH)
        batch = span.load(span.indices[i])
        return batch, batch is not None

    @property
    def _rank(self) -> int:
        return getattr(self._trainer.strategy, "device_index", None) or 0

    def _after_start_hooks(self, i: int) -> RankBatch:
        return self.rank_batches.get(i, {}).get(self._rank, RankBatch())

    def _assign(self, assignments: Sequence[Write]) -> None:
        for assignment in assignments:
            assignment.apply(self._context.watcher.roots)

    def _forward_backward(
        self, i: int, batch: Any, backward: bool, watch: BatchWatch | None
    ) -> tuple[Tensor | None, Recordings]:
        """Run and record both passes. `watch` is one of the present state, unless a hook may have changed that."""
        context = self._context
        trainer = self._trainer
        effects = self._context.effects
        written: dict[str, Any] = {}
        with ExitStack() as stack:
            if has_rank_loop(trainer):
                self._assign(copy_batch(self._after_start_hooks(i).assignments))
                stack.enter_context(trainer.strategy.computing(is_alone=context.sharing.has_collectives))
            if self._state.plan.num_ranks > 1:
                stack.enter_context(without_after_backward(trainer))
            kwargs = trainer.fit_loop.epoch_loop._build_kwargs(OrderedDict(), batch, self._state.span.indices[i])
            self._state.reseed(i)
            stack.enter_context(context.buffers.recording(written))
            weights = stack.enter_context(recording_weight_writes(self._state))
            with effects.record(batch, is_first=i == 0, before=watch) as forward:
                result = context.optimization._training_step(kwargs)
            extra = result.extra if context.has_batch_hooks else {}
            forward.add("the output of training_step", Output(STEP_OUTPUT, (result.loss, extra)))
            backward_fn = context.optimization._make_backward_fn(trainer.optimizers[0])
            with effects.record(
                batch, is_first=i == 0, before=forward.unchanged, is_backward=True
            ) as backward_recording:
                if backward and backward_fn and result.closure_loss is not None:
                    backward_fn(result.closure_loss)
        forward.buffers = written
        if weights:
            forward.obstacle = WRITTEN_WEIGHTS
            if has_hook(trainer, "on_before_backward", "backward", "on_after_backward"):  # one may have written them
                backward_recording.obstacle = WRITTEN_WEIGHTS
        return result.loss, {"forward": forward, "backward": backward_recording}

    @contextmanager
    def _progress_at(self, index: int) -> Iterator[None]:
        """Context manager that temporarily sets Lightning's batch progress counters to the batch at `index`."""
        progress = self._trainer.fit_loop.epoch_loop.batch_progress
        saved = progress.state_dict()
        offset = index + 1 - progress.current.ready
        for counters in (progress.current, progress.total):
            counters.ready = counters.started = counters.ready + offset
            counters.processed = counters.completed = counters.ready - 1
        progress.is_last_batch = self._context.reader.is_last(index)
        try:
            yield
        finally:
            progress.load_state_dict(saved)


def without_after_backward(trainer: Any) -> AbstractContextManager[None]:
    """Return a context manager that holds back `on_after_backward`, which under DDP sees the reduced gradient."""
    return replaced(trainer.precision_plugin, "post_backward", lambda loss, _: loss.detach())


def loss_repr(loss: Tensor | None) -> str:
    """Return a text that is equal for equal losses, including NaN."""
    return "none" if loss is None else "nan" if math.isnan(value := float(loss)) else repr(value)
