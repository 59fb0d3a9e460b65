"""Applies a shared batch's record in place of its forward and backward passes.

If the record has an *obstacle*, which is an effect that can't be sent, every group runs that pass instead.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch import Tensor

from outlast.config import remedies
from outlast.errors import UserError
from outlast.lightning.step.context import StepState
from outlast.lightning.step.out_of_turn import OutOfTurnRunner, loss_repr
from outlast.lightning.step.weight_writes import WRITTEN_WEIGHTS, note_written_weights
from outlast.utils.patching import replaced


class BatchReplayer:
    """Replays rank 0's batches in Lightning's loop, once the groups have exchanged their records."""

    def __init__(self, state: StepState, runner: OutOfTurnRunner) -> None:
        self._state, self._context, self._runner = state, state.context, runner

    def check_independence(self, i: int) -> None:
        """Check now and then that batch `i` keeps its recorded loss after the earlier batches' effects."""
        if not self._state.plan.batches[i].checks_independence:
            return
        is_due = self._context.is_check_due
        self._context.shared_steps += 1
        if is_due:
            loss, _ = self._runner.compute(i, is_present=True, backward=False)
            self._check_loss(i, loss, "a global variable or an attribute that an earlier batch changes")

    def replay(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        """Run a batch's closure with the recorded effects in place of its passes, as far as they can be replayed."""
        state, context, effects = self._state, self._context, self._context.effects
        recorded = state.recorded(i)
        if "forward" not in recorded:  # the loader has yielded None
            return _run_with(closure, run, lambda: context.optimization.output_result_cls(None), closure._backward_fn)
        forward, backward = recorded["forward"], recorded["backward"]
        if forward["obstacle"] == WRITTEN_WEIGHTS:
            note_written_weights(state)
        backward_obstacle = effects.obstacle(backward, state.start)
        obstacle = effects.obstacle(forward, state.start) or backward_obstacle  # a backward pass needs its forward pass
        backward_fn = closure._backward_fn if backward_obstacle else lambda _: effects.replay(backward)
        if not obstacle:
            return _run_with(closure, run, lambda: self._replay_forward(forward), backward_fn)

        context.notify(f"{obstacle} can't be sent to other groups, so every group runs training_step")
        written: dict[str, Any] = {}
        with context.buffers.recording(written):
            result = _run_with(closure, run, partial(self._run_forward, i, closure._step_fn), backward_fn)
        if not state.span.leased:  # only this group's record has what the hooks for zeroing the gradient wrote
            context.buffers.apply(written if i == 0 and state.has_zero_grad_hook else forward["buffers"])
        self._check_loss(i, result.loss, obstacle)
        return result

    def _run_forward(self, i: int, step_fn: Callable[[], Any]) -> Any:
        self._state.reseed(i)
        return step_fn()

    def _replay_forward(self, recorded: Mapping[str, Any]) -> Any:
        """Apply the recorded effects of `training_step`, and return its recorded result."""
        if not self._state.span.leased:
            self._context.buffers.apply(recorded["buffers"])
        loss, extra = self._context.effects.replay(recorded)
        return self._context.optimization.output_result_cls(loss, extra=extra)

    def _check_loss(self, i: int, loss: Tensor | None, suspect: str) -> None:
        """Raise a `UserError` if a batch's loss depends on whether the step's earlier batches ran before it."""
        span, recorded = self._state.span, self._state.recorded(i)["loss"]
        if i and self._context.run.is_deterministic and not span.leased and loss_repr(loss) != recorded:
            raise UserError(
                f"batch {span.indices[i]} has the loss {loss_repr(loss)} after the preceding batches of its "
                f"step, and {recorded} without them: training_step depends on {suspect}. Make the batches "
                f"independent, or pass {remedies.option('sequential', True)}"
            )


def _run_with(closure: Any, run: Callable[[], Any], step_fn: Callable[[], Any], backward_fn: Any) -> Any:
    """Run Lightning's closure with other functions in place of its forward and backward passes."""
    with replaced(closure, "_step_fn", step_fn), replaced(closure, "_backward_fn", backward_fn):
        return run()
