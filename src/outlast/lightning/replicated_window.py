"""An optimizer step whose batches several processes share. Uses private names of Lightning.

Lightning's loop expects to compute the batches of a step (a *window*) one after another, and to call hooks between
them. Here each group computes only some of them, but its hooks and metrics must still see all. So a step has two parts:

1. When the loop reaches the first batch, `_exchange` computes all microbatches that this group is assigned. It records
   each one's side effects, such as logged values and changed attributes, and undoes them. The all-reduce then gives
   every group the step's gradient and all records.
2. The loop goes through the batches as usual, but `_replay` applies each batch's record in place of its forward and
   backward passes. If a record has an *obstacle*, which is an effect that can't be sent, every group runs that pass.

In semi-synchronous training (`span.leased`), a group's microbatches come from anywhere in the data, and their number
may differ from that of the loop's batches. The loop then cycles through the records that there are.

`index` counts the batches of the epoch, and `i` those of the window. The window's first `_shared` batches are divided
among the groups; see `accumulation_window` for the others.
"""

from collections.abc import Callable, Mapping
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
from outlast.lightning.weight_changes import ParameterGuard, StagedWeights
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
        if self.span.leased:
            return values[i % len(values)] or values[0]
        return values[i]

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
        if self._shared > 1 and self._is_check_due:
            batches.later_reads.append(context.reader.position(self.span.indices[self._shared - 1]))
        context.run.declare_batches(batches)

    def _exchange(self) -> None:
        """Compute this group's microbatches, and set the all-reduced gradient aside, unless that is already done."""
        if self._step.settled:
            return
        self._declare_batches()
        self._serve_microbatches()
        self._staging.commit()
        if self._shared < len(self.span.indices):  # every group computes the remaining batches
            self._context.reader.prefetch(self.span.indices)
        if self.span.leased and not self._step.is_idle:
            self._apply_all_buffer_writes()
        if self._shared and self._step.is_replaced:
            raise StateReplaced
        self._gradients = self._take_gradients()

    def _serve_microbatches(self) -> None:
        """Compute each microbatch that the run assigns to this process. The iteration ends with the all-reduce."""
        parameters = ParameterGuard(self._trainer.lightning_module)
        with self._staging.swapped():  # between microbatches, the run and its peers see the committed weights
            for microbatch in self._microbatches:
                with self._staging.swapped():  # a batch sees the weights as the hooks have left them
                    if self._context.run.is_probing:  # the run itself has replaced the weights
                        self._serve_probe(microbatch)
                        continue
                    if self.span.leased:
                        self._serve_leased(microbatch, self.span.leased(microbatch.number))
                    else:
                        self._serve_shared(microbatch)
                    parameters.check()

    def _apply_all_buffer_writes(self) -> None:
        """Apply each record's writes once, because a semi-synchronous loop replays some twice, and others never."""
        for values in self._step.values:
            self._context.buffers.apply(values.get("forward", {}).get("buffers", {}))

    def _compute_shared(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        """Replay batch `i` in Lightning's loop, and leave the whole step's gradient in the parameters."""
        self._take_gradients()
        self._exchange()
        recorded = self._recorded(i)
        is_last_of_several = i > 0 and i == self._shared - 1
        if is_last_of_several and not self.span.leased:
            self._check_independence(i, recorded)
        result = self._replay(i, recorded, closure, run)
        self._take_gradients()  # those of a backward pass that had to run again
        assign_gradients(self._gradients)
        return result

    def _finish(self) -> None:
        self._context.attributes.after_replays(self._start)
        super()._finish()

    @property
    def _is_check_due(self) -> bool:
        """Whether `_check_independence` has yet to compute a batch in this step, if the step is shared."""
        return (self._context.shared_steps + 1).bit_count() == 1

    def _check_independence(self, i: int, recorded: Mapping[str, Any]) -> None:
        """Check that batch `i` still has its recorded loss, now that the earlier batches' effects have been applied.

        That costs a forward pass, so it is done only in this process's shared steps 1, 2, 4, 8 and so on.
        """
        is_due = self._is_check_due
        self._context.shared_steps += 1
        if is_due:
            loss, _ = self._speculate(i, self._context.attributes.snapshot(), backward=False)
            self._check_loss(i, loss, recorded, "a global variable or an attribute that an earlier batch changes")

    def _replay(self, i: int, recorded: Mapping[str, Any], closure: Any, run: Callable[[], Any]) -> Any:
        """Run a batch's closure with the recorded effects in place of its passes, as far as they can be replayed."""
        if "forward" not in recorded:  # the loader has yielded None
            return _run_with(closure, run, lambda: self._optimization.output_result_cls(None), closure._backward_fn)
        effects = self._context.effects
        forward, backward = recorded["forward"], recorded["backward"]
        if forward["obstacle"] == WRITTEN_WEIGHTS:
            self._note_written_weights()
        backward_obstacle = effects.obstacle(backward, self._start)
        obstacle = effects.obstacle(forward, self._start) or backward_obstacle  # a backward pass needs its forward pass
        backward_fn = closure._backward_fn if backward_obstacle else lambda _: effects.replay(backward)
        if not obstacle:
            return _run_with(closure, run, lambda: self._replayed_forward(forward), backward_fn)

        self._context.notify(f"{obstacle} can't be sent to other groups, so every group runs training_step")
        buffers, written = self._context.buffers, dict[str, Any]()
        with buffers.recording(written):
            result = _run_with(closure, run, self._real_forward(i, closure._step_fn), backward_fn)
        if not self.span.leased:  # only this group's record has what the hooks for zeroing the gradient wrote
            buffers.apply(written if i == 0 and self._has_zero_grad_hook else forward["buffers"])
        self._check_loss(i, result.loss, recorded, obstacle)
        return result

    def _serve_shared(self, microbatch: Microbatch) -> None:
        """Compute a batch assigned to this group in synchronous training, and record its effects."""
        self._serve(microbatch, record=True)

    def _serve_leased(self, microbatch: Microbatch, batch: Any) -> None:
        """Compute a batch assigned to this group in semi-synchronous training, as if it were the step's first."""
        self.span = replace(self.span, first_number=microbatch.number)
        if batch is None:
            self._serve_missing_batch(microbatch)
        else:
            self._first_batch = self._context.data.transfer(batch)
            self._serve(microbatch, record=True, position=0)

    def _serve_missing_batch(self, microbatch: Microbatch) -> None:
        """Give a microbatch past the end of its epoch the last batch's record, without a gradient or buffer writes."""
        earlier = self._take_gradients()
        self._serve(microbatch, record=True, position=0, folds=False)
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
        """Return a function that runs `training_step` with the seed of batch `i`."""

        def forward() -> Any:
            reseed(self._trainer, self.span.first_number + i)
            return step_fn()

        return forward

    def _replayed_forward(self, recorded: Mapping[str, Any]) -> Any:
        """Apply the recorded effects of `training_step`, and return its recorded result."""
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


def _run_with(closure: Any, run: Callable[[], Any], step_fn: Callable[[], Any], backward_fn: Any) -> Any:
    """Run Lightning's closure with other functions in place of its forward and backward passes."""
    with replaced(closure, "_step_fn", step_fn), replaced(closure, "_backward_fn", backward_fn):
        return run()
