"""An optimizer step whose batches several processes share. Uses private names of Lightning."""

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from torch import Tensor

from outlast.api.step import Microbatch, Step
from outlast.config import remedies
from outlast.errors import UserError
from outlast.lightning.accumulation_window import (
    WRITTEN_WEIGHTS,
    Gradients,
    Span,
    StateReplaced,
    Window,
    WindowContext,
    assign_gradients,
    loss_repr,
)
from outlast.lightning.data import UnreadBatch
from outlast.lightning.hooks import reseed
from outlast.lightning.rank_strategy import num_loop_ranks
from outlast.lightning.weight_changes import StagedWeights, Weights
from outlast.utils.patching import replaced


class ReplicatedWindow(Window):
    """Computes this process's share of an optimizer step's batches, and replays the side effects of all of them.

    Args:
        staging: Holds the changes that `on_train_batch_start` has made to the weights.
    """

    def __init__(self, context: WindowContext, step: Step, span: Span, staging: StagedWeights) -> None:
        super().__init__(context, step, span)
        self._staging = staging
        self._gradients: Gradients = []

    def needs_batch(self, index: int) -> bool:
        """Return whether Lightning's loop must load a batch, because every group computes it."""
        return index - self.span.indices.start >= self._shared

    def has_batch(self, index: int) -> bool:
        """Return False if the group that has read the batch at `index` has got None, which Lightning's loop skips."""
        return "forward" in self._recorded(index - self.span.indices.start)

    def _recorded(self, i: int) -> Mapping[str, Any]:
        """Return the side values of the microbatch that has computed the loop's batch `i`."""
        values = self._step.values
        return (values[i % len(values)] or values[0]) if self.span.leased else values[i]

    def _position_of(self, slot: int) -> int | None:
        """Return the position of a microbatch's batch in the source, or None if the microbatch is empty."""
        return self.span.indices[slot] if slot < self._available else None

    def _declare_batches(self) -> None:
        """Let the run prefetch this group's batches, and balance the groups by their sizes."""
        context = self._context
        has_one_source = context.data.num_ranks == num_loop_ranks(self._trainer)
        if self.span.leased or not self.span.indices or not has_one_source:
            return
        batches = context.reader.begin_microbatches([*map(self._position_of, range(context.run.microbatches))])
        if not isinstance(self._first_batch, UnreadBatch):
            batches.note_read(context.reader.position(self.span.indices.start), self._first_batch)
        context.run.declare_batches(batches)

    def _exchange(self) -> None:
        if self._step.settled:
            return
        self._declare_batches()
        weights = Weights(self._trainer.lightning_module)
        signatures = weights.signatures()
        with self._staging.swapped():
            for microbatch in self._microbatches:
                with self._staging.swapped():
                    if self._context.run.is_probing:  # the run itself has replaced the weights
                        self._serve_probe(microbatch)
                        continue
                    if self.span.leased:
                        self._serve_leased(microbatch, self.span.leased(microbatch.number))
                    else:
                        self._serve_shared(microbatch)
                    if changed := weights.overwritten(signatures):
                        raise UserError(
                            f"{changed[0]} changed while a batch was computed, but only the optimizer and hooks may "
                            "change it, because each group computes different batches: move the update to "
                            "on_train_batch_end"
                        )
        self._staging.commit()
        if self._shared < len(self.span.indices):
            self._context.reader.prefetch(self.span.indices)
        if self.span.leased and not self._step.is_idle:  # the loop replays some batches twice, and others never
            for values in self._step.values:
                self._context.buffers.apply(values.get("forward", {}).get("buffers", {}))
        if self._shared and self._step.is_replaced:
            raise StateReplaced
        self._gradients = self._take_gradients()

    def _compute_shared(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        self._take_gradients()
        self._exchange()
        recorded = self._recorded(i)
        if i and i == self._shared - 1 and not self.span.leased:
            self._context.shared_steps += 1
            if self._context.shared_steps.bit_count() == 1:
                loss, _ = self._speculate(i, self._context.attributes.snapshot(), backward=False)
                self._check_loss(i, loss, recorded, "a global variable or an attribute that an earlier batch changes")
        result = self._replay(i, recorded, closure, run)
        self._take_gradients()
        assign_gradients(self._gradients)
        return result

    def _replay(self, i: int, recorded: Mapping[str, Any], closure: Any, run: Callable[[], Any]) -> Any:
        """Run a batch's closure with the recorded effects in place of its passes, as far as they can be replayed."""
        if "forward" not in recorded:  # the loader has yielded None
            with replaced(closure, "_step_fn", lambda: self._optimization.output_result_cls(None)):
                return run()
        effects = self._context.effects
        forward, backward = recorded["forward"], recorded["backward"]
        if forward["obstacle"] == WRITTEN_WEIGHTS:
            self._note_written_weights()
        in_backward = effects.obstacle(backward, self._start)
        obstacle = effects.obstacle(forward, self._start) or in_backward
        if obstacle:
            self._context.notify(f"{obstacle} can't be sent to other groups, so every group runs training_step")
        step_fn = self._real_forward(i, closure._step_fn) if obstacle else lambda: self._replayed_forward(forward)
        backward_fn = closure._backward_fn if in_backward else lambda _: effects.replay(backward)
        buffers, written = self._context.buffers, dict[str, Any]()
        with (
            replaced(closure, "_step_fn", step_fn),
            replaced(closure, "_backward_fn", backward_fn),
            buffers.recording(written) if obstacle else nullcontext(),
        ):
            result = run()
        if obstacle:
            if not self.span.leased:  # only this group's record has what the hooks for zeroing the gradient wrote
                buffers.apply(written if i == 0 and self._has_zero_grad_hook else forward["buffers"])
            self._check_loss(i, result.loss, recorded, obstacle)
        return result

    def _serve_shared(self, microbatch: Microbatch) -> None:
        self._serve(microbatch, record=True)

    def _serve_leased(self, microbatch: Microbatch, batch: Any) -> None:
        """Compute a batch assigned to this group in semi-synchronous training, as if it were the step's first."""
        self.span = replace(self.span, first_number=microbatch.number)
        if batch is not None:
            self._first_batch = self._context.data.transfer(batch)
        earlier = self._take_gradients() if batch is None else []
        self._serve(microbatch, record=True, position=0, folds=batch is not None)
        if batch is None:  # past the end of its epoch
            microbatch.values.get("forward", {}).get("buffers", {}).clear()
            self._take_gradients()
            assign_gradients(earlier)

    def _serve_probe(self, microbatch: Microbatch) -> None:
        """Compute the batch that verifies a resume, with the same `batch_idx` in an extra step as in any other."""
        span, first_batch = self.span, self._first_batch
        assert span.leased
        index = self._trainer.fit_loop.epoch_loop.batch_progress.current.completed
        self.span = replace(span, indices=range(index, index + 1))
        self._serve_leased(microbatch, span.leased(microbatch.number))
        self.span, self._first_batch = span, first_batch

    def _real_forward(self, i: int, step_fn: Callable[[], Any]) -> Callable[[], Any]:
        def forward() -> Any:
            reseed(self._trainer, self.span.first_number + i)
            return step_fn()

        return forward

    def _replayed_forward(self, recorded: Mapping[str, Any]) -> Any:
        if not self.span.leased:
            self._context.buffers.apply(recorded["buffers"])
        loss, extra = self._context.effects.replay(recorded)
        return self._optimization.output_result_cls(loss, extra=extra)

    def _check_loss(self, i: int, loss: Tensor | None, recorded: Mapping[str, Any], suspect: str) -> None:
        """Raise a `UserError` if a batch's loss depends on whether the step's earlier batches ran before it."""
        if i and self._context.run.is_deterministic and not self.span.leased and loss_repr(loss) != recorded["loss"]:
            raise UserError(
                f"batch {self.span.indices[i]} has the loss {loss_repr(loss)} after the preceding batches of its "
                f"step, and {recorded['loss']} without them: training_step depends on {suspect}. Make the batches "
                f"independent, or pass {remedies.option('sequential', True)}"
            )
