"""The microbatches of a run with a single process, which computes each when Lightning's loop reaches its batch."""

from collections.abc import Callable
from itertools import chain
from typing import Any

from outlast.lightning.data.training_data import UnreadBatch
from outlast.lightning.step.context import StepState
from outlast.lightning.step.gradients import assign_gradients, take_gradients
from outlast.lightning.step.microbatches import count_loss, folded, serve
from outlast.lightning.step.out_of_turn import OutOfTurnRunner
from outlast.lightning.step.weight_writes import note_written_weights, recording_weight_writes
from outlast.programs.api.step import Microbatch
from outlast.utils.patching import replaced


class LocalMicrobatches:
    """Goes through the microbatches of the run's step in time with Lightning's loop."""

    def __init__(self, state: StepState, runner: OutOfTurnRunner) -> None:
        self._state = state
        self._context = state.context
        self._runner = runner
        self._remaining = iter(() if state.span.is_local else state.step)
        self._num_computed = 0
        self._has_hooks = state.context.has_batch_hooks or state.has_zero_grad_hook
        if self._has_hooks:
            state.context.run.forbid_abandoning()  # a hook may change more than a snapshot copies, such as a large EMA
        else:
            state.context.run.undo_if_abandoned(self._undo_batches)

    def compute(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        """Run the closure of batch `i` as a microbatch, and return its result."""
        state = self._state
        context = self._context
        # The run checks that its first microbatch doesn't change the model, but this hook may.
        microbatch = None if i == 0 and state.has_zero_grad_hook else self._advance_to(i)
        state.reseed(i)
        written: dict[str, Any] = {}
        # Until the next batch, this one's gradients are still the parameters', where a hook may read or change them.
        is_exposed = i + 1 < state.plan.num_shared and self._has_hooks
        backward_fn = closure._backward_fn
        if microbatch is not None and not is_exposed:
            backward_fn = folded(state, backward_fn, microbatch)
        with context.buffers.recording(written), recording_weight_writes(state) as weights:
            with replaced(closure, "_backward_fn", backward_fn):
                result = run()
        if microbatch is None:
            gradients = take_gradients(context.trainer)
            microbatch = self._advance_to(i)
            assign_gradients(gradients)
        if microbatch.hashes_batch:  # `training_step` may have changed what an unread batch reads
            first = state.span.first_batch
            microbatch.report_batch(self._runner.prepare(0) if isinstance(first, UnreadBatch) else first)
        count_loss(state, microbatch, result.loss)
        context.attach(microbatch.values, state.span.indices[i])
        self._num_computed = i + 1
        if self._num_computed == state.plan.num_shared:
            self.finish()
        elif written:  # end the microbatch before the buffers change
            self._remaining = chain([next(self._remaining)], self._remaining)
        context.buffers.apply(written)
        if weights:
            note_written_weights(state)
        for p, value in weights.items():
            p.data.copy_(value)
        return result

    def finish(self) -> None:
        """End the run's loop over the microbatches, unless that is already done.

        Unless Lightning has left the step, its other batches are computed as by groups, for the same recorded loss.
        """
        num_available = self._num_computed if self._state.is_closed else self._state.plan.num_shared
        for microbatch in self._remaining:
            self._serve(microbatch, num_available)

    def _advance_to(self, i: int) -> Microbatch:
        plan = self._state.plan
        for microbatch in self._remaining:
            if microbatch.is_repeat:
                self._serve(microbatch, plan.num_shared)
            elif plan.contents(microbatch.number) == (i, 0):
                return microbatch
            else:  # the loader yielded None
                count_loss(self._state, microbatch, None)
        raise AssertionError("the step has fewer microbatches than batches")

    def _serve(self, microbatch: Microbatch, num_available: int) -> None:
        match self._state.plan.contents(microbatch.number):
            case (i, _) if i < num_available:
                serve(self._state, self._runner, microbatch, i)
            case _:
                microbatch.count(0.0, 0)

    def _undo_batches(self) -> None:
        self._context.watcher.restore(self._state.start)
        self._context.buffers.undo()
