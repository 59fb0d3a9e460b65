"""Applies a shared batch's record in place of its forward and backward passes.

If the record has an *obstacle*, which is an effect that can't be sent, every group runs that pass instead.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from torch import Tensor

from outlast.config.context import remedies
from outlast.errors import UserError
from outlast.lightning.step.batch_effects import STEP_OUTPUT
from outlast.lightning.step.context import StepState
from outlast.lightning.step.gradients import take_gradients
from outlast.lightning.step.out_of_turn import OutOfTurnRunner, loss_repr
from outlast.lightning.step.weight_writes import WRITTEN_WEIGHTS, note_written_weights
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.effects.obstacles import Obstacle
from outlast.programs.effects.record import decode_effects, outputs_in
from outlast.utils.patching import replaced

Attempt = Callable[[], AbstractContextManager[Any]]


class BatchReplayer:
    """Replays rank 0's batches in Lightning's loop, once the groups have exchanged their records."""

    def __init__(self, state: StepState, runner: OutOfTurnRunner) -> None:
        self._state = state
        self._context = state.context
        self._runner = runner

    def check_independence(self, i: int) -> None:
        """Check now and then that batch `i` keeps its recorded loss after the earlier batches' effects."""
        if not self._state.plan.batches[i].checks_independence:
            return
        is_due = self._context.is_check_due
        self._context.shared_steps += 1
        if is_due:
            loss, _ = self._runner.compute(i, is_present=True, backward=False)
            self._check_loss(i, loss, "a global variable or an attribute that an earlier batch changes")

    def replay(self, i: int, closure: Any, run: Callable[[], Any], attempt: Attempt) -> Any:
        """Run a batch's closure with the recorded effects in place of its passes, as far as they can be replayed.

        `attempt` returns the context manager in which the closure runs.
        """
        state = self._state
        context = self._context
        recorded = state.recorded(i)
        if "forward" not in recorded:  # the loader has yielded None
            with attempt():
                no_result = partial(context.optimization.output_result_cls, None)
                return _run_with(closure, run, no_result, closure._backward_fn)
        forward = recorded["forward"]
        backward = recorded["backward"]
        if forward["obstacle"] == WRITTEN_WEIGHTS:
            note_written_weights(state)
        backward_obstacle = backward["obstacle"] or self._missed_change(i, backward, only_reads=True)
        # A backward pass needs its forward pass.
        obstacle = forward["obstacle"] or backward_obstacle or self._missed_change(i, forward)
        backward_fn = closure._backward_fn if backward_obstacle else partial(self._replay_backward, backward)
        if not obstacle:
            try:
                with attempt():
                    return _run_with(closure, run, partial(self._replay_forward, i, forward), backward_fn)
            except Obstacle as e:  # the closure begins with the forward pass, so nothing has happened
                obstacle = str(e)

        context.notify(f"{obstacle} can't be sent to other groups, so every group runs training_step")
        has_other_gradient = self._has_other_gradient(i, obstacle)
        written: dict[str, Any] = {}
        with attempt():
            with context.buffers.recording(written):
                result = _run_with(closure, run, partial(self._run_forward, i, closure._step_fn), backward_fn)
            if not state.span.leased:  # only this group's record has what the hooks for zeroing the gradient wrote
                context.buffers.apply(written if i == 0 and state.has_zero_grad_hook else forward["buffers"])
        self._check_loss(i, result.loss, obstacle)
        if has_other_gradient:
            raise _dependency_error(f"batch {state.span.indices[i]} has another gradient", "than", obstacle)
        return result

    def _missed_change(self, i: int, recorded: Mapping[str, Any], only_reads: bool = False) -> str:
        """Return the name of a change before batch `i` on which one of its passes may depend, or an empty string."""
        context = self._context
        suspects_all = not only_reads and context.sharing.is_automatic and i > 0 and not self._state.span.leased
        start = self._state.start
        is_compared = context.sharing.is_automatic and not self._state.span.leased  # just now, by `DependencyDetector`
        with start.objects.trusting_subtrees(start.objects) if is_compared else nullcontext():
            name = context.effects.missed_change(recorded, start, suspects_all)
        if suspects_all and context.run.ranks.any(bool(name)):  # a hook may make a change on only one rank
            name = name or "a value that another rank changes"
        if name and suspects_all and not context.run.is_deterministic:
            context.run.notify(
                f"warning: {name} changes between the batches of a step, and only a deterministic run can check that "
                f"training_step doesn't depend on it. If it does, pass {remedies.option('sequential', True)}"
            )
        return name

    def _run_forward(self, i: int, step_fn: Callable[[], Any]) -> Any:
        self._state.reseed(i)
        return step_fn()

    def _replay_forward(self, i: int, recorded: Mapping[str, Any]) -> Any:
        """Apply the recorded effects of `training_step`, and return its recorded result.

        Raises:
            Obstacle: A metric returns something else now.
        """
        effects = decode_effects(recorded["effects"])
        # The first batch has seen the true history. A semi-synchronous loop doesn't have the batch to compute it again.
        apply_effects = self._context.effects.begin_replay(
            effects, checks_results=i > 0 and not self._state.span.leased
        )
        if not self._state.span.leased:
            self._context.buffers.apply(recorded["buffers"])
        apply_effects()
        loss, extra = outputs_in(effects)[STEP_OUTPUT]
        return self._context.optimization.output_result_cls(loss, extra=extra)

    def _replay_backward(self, recorded: Mapping[str, Any], loss: Tensor) -> None:
        self._context.effects.begin_replay(decode_effects(recorded["effects"]))()

    def _can_check(self, i: int) -> bool:
        return i > 0 and self._context.run.is_deterministic and not self._state.span.leased

    def _check_loss(self, i: int, loss: Tensor | None, suspect: str) -> None:
        """Raise a `UserError` if a batch's loss depends on whether the step's earlier batches ran before it."""
        recorded = self._state.recorded(i)["loss"]
        if self._can_check(i) and loss_repr(loss) != recorded:
            found = f"batch {self._state.span.indices[i]} has the loss {loss_repr(loss)}"
            raise _dependency_error(found, f"and {recorded}", suspect)

    def _has_other_gradient(self, i: int, obstacle: str) -> bool:
        """Return whether the earlier batches change the gradient of batch `i`, which they may without its loss.

        That takes two backward passes, so only an obstacle's occurrences 1, 2, 4, 8 and so on are checked.
        """
        if not self._can_check(i):
            return False
        self._context.obstacles[obstacle] += 1
        if self._context.obstacles[obstacle].bit_count() != 1:
            return False
        hashes = set[int]()
        for is_present in (False, True):
            self._runner.compute(i, is_present)
            hashes.add(hash_batch([gradient for _, gradient in take_gradients(self._context.trainer)]))
        return len(hashes) > 1


def _dependency_error(found: str, otherwise: str, suspect: str) -> UserError:
    return UserError(
        f"{found} after the preceding batches of its step, {otherwise} without them: training_step depends on "
        f"{suspect}. Make the batches independent, or pass {remedies.option('sequential', True)}"
    )


def _run_with(closure: Any, run: Callable[[], Any], step_fn: Callable[[], Any], backward_fn: Any) -> Any:
    """Run Lightning's closure with other functions in place of its forward and backward passes."""
    with replaced(closure, "_step_fn", step_fn), replaced(closure, "_backward_fn", backward_fn):
        return run()
