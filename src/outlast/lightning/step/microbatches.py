"""Hands a batch's loss and gradient to one of the run's microbatches."""

from contextlib import nullcontext
from typing import Any

from torch import Tensor

from outlast.lightning.data.training_data import UnreadBatch
from outlast.lightning.step.context import StepState
from outlast.lightning.step.out_of_turn import OutOfTurnRunner, Recordings
from outlast.programs.api.step import Microbatch
from outlast.utils.patching import replaced


def serve(
    state: StepState, runner: OutOfTurnRunner, microbatch: Microbatch, i: int, folds: bool = True
) -> tuple[Tensor | None, Recordings]:
    """Compute batch `i` out of turn for a microbatch, and return its loss and side effects.

    With `folds`, the run may accumulate the gradients as the backward pass produces them.
    """
    context = state.context
    is_unread = isinstance(state.span.first_batch, UnreadBatch)
    if not is_unread:
        microbatch.report_batch(state.span.first_batch)
    make_backward = context.optimization._make_backward_fn
    folding = replaced(context.optimization, "_make_backward_fn", lambda o: folded(state, make_backward(o), microbatch))
    with folding if folds and context.run.may_fold else nullcontext(), context.run.computing(microbatch):
        loss, recordings = runner.compute(i, on_batch=microbatch.report_batch if is_unread else None)
    count_loss(state, microbatch, loss)
    context.attach(microbatch.values, state.span.indices[i])
    return loss, recordings


def count_loss(state: StepState, microbatch: Microbatch, loss: Tensor | None) -> None:
    """Report a batch's loss, which Lightning has divided by the number of batches in a full step."""
    undivided = 0.0 if loss is None else float(loss) * state.context.trainer.accumulate_grad_batches
    microbatch.count(undivided, 1, scale=state.plan.loss_scale)


def folded(state: StepState, backward_fn: Any, microbatch: Microbatch) -> Any:
    """Return a closure's backward function as a microbatch's last backward pass, or None if it has none."""

    def backward(loss: Tensor) -> None:
        with state.context.run.backward_pass(microbatch, 1, state.plan.loss_scale):
            backward_fn(loss)

    return backward_fn and backward
