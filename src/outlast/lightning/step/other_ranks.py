"""The batches of DDP's ranks after the first, which have no process of their own.

Those that aren't microbatches are computed by every process, just before rank 0's.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any

from torch import Tensor

from outlast.errors import UserError
from outlast.lightning.ranks.rank_gradients import RankGradients
from outlast.lightning.step.context import StepState
from outlast.lightning.step.gradients import Gradients, add_gradients, all_parameters, take_gradients
from outlast.lightning.step.out_of_turn import OutOfTurnRunner, without_after_backward
from outlast.lightning.step.rank_effects import RankEffects, RankLoop
from outlast.programs.effects.record import Effect
from outlast.utils.patching import replaced


class OtherRanks:
    """Adds the other ranks' gradients and effects to each batch of Lightning's loop."""

    def __init__(
        self, state: StepState, runner: OutOfTurnRunner, effects: RankEffects, rank_loop: RankLoop | None
    ) -> None:
        self._state = state
        self._trainer = state.context.trainer
        self._runner = runner
        self._effects = effects
        self._rank_loop = rank_loop
        self._ranks = range(1, state.plan.num_ranks)
        self._batch_gradients: Gradients = []
        """The sum of the other ranks' gradients for one batch, between rank 0's forward and backward pass."""

    def begin_batch(self, i: int, is_edited: bool) -> bool:
        """Return whether `on_train_batch_start` has changed what batch `i` is on any rank, given that for rank 0.

        Raises:
            UserError: It has changed the batch, and hasn't run for the other ranks.
        """
        if not self._rank_loop:
            if is_edited:
                raise UserError(
                    "on_train_batch_start changes the batch, but with several devices it sees only the first device's: "
                    "change the batch in on_after_batch_transfer or training_step, or start a new run with "
                    "--data-parallel"
                )
            return False
        batches = self._rank_loop.hooks.batches
        self._runner.rank_batches = {0: self._runner.rank_batches.get(0, batches), i: batches}
        has_assigned = i > 0 and any(
            write.path[0] == "module" for each in batches.values() for write in each.assignments
        )
        return is_edited or has_assigned or any(each.edited is not None for each in batches.values())

    def beside_replay(self, i: int) -> Callable[[], AbstractContextManager[None]]:
        """Return a context manager's function for each attempt at rank 0's shared batch `i`.

        Call `after_replay` once the gradient is in place.
        """
        return partial(self._beside, self._gather(i))

    @contextmanager
    def _beside(self, others: Sequence[Sequence[Effect]]) -> Iterator[None]:
        with self._effects.merging(others), without_after_backward(self._trainer):
            yield

    def after_replay(self, i: int, closure: Any, loss: Tensor | None) -> None:
        """Call `on_after_backward` for a replayed batch."""
        if closure._backward_fn and not self._state.step.skipped:
            self._after_backward(i, loss)
        self.join_closure(i, closure)

    def accumulate_in_order(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        """Add each rank's batch `i` to that rank's own gradient, and return rank 0's result."""
        others = self._gather(i)
        self._state.reseed(i)
        with self._beside(others):
            result = run()
        if self._state.plan.batches[i].averages:
            self._sums.average()
        if not self._trainer.fit_loop._skip_backward:
            self._after_backward(i, result.loss)
        self.join_closure(i, closure)
        return result

    def join_closure(self, i: int, closure: Any) -> None:
        """Make each further call of a closure, as by L-BFGS, compute all ranks' batches and add their mean gradient."""
        closure._step_fn = partial(self._forward_all, i, closure._step_fn)
        closure._backward_fn = closure._backward_fn and partial(self._backward_all, i, closure._backward_fn)

    def recompute(self, count: int) -> None:
        """Add the other ranks' first batches to rank 0's, which have been computed again."""
        sums_by_rank = self._state.plan.sums_by_rank
        for i in range(count):
            for rank in self._ranks:
                with self._sums.of_rank(rank) if sums_by_rank else nullcontext():
                    self._compute(i, rank)
        if not sums_by_rank:
            self._average()

    @cached_property
    def _sums(self) -> RankGradients:
        return RankGradients(all_parameters(self._trainer), self._state.plan.num_ranks)

    def _compute(self, i: int, rank: int, is_present: bool = False, backward: bool = True) -> list[Effect]:
        with self._trainer.strategy.as_device(rank):
            return self._effects.select(self._runner.compute(i, is_present, backward)[1])

    def _gather(self, i: int) -> list[list[Effect]]:
        """Return the effects of each other rank's batch `i`, which is computed now unless it was a microbatch."""
        others = list[list[Effect]]()
        for rank in self._ranks:
            if self._state.plan.batches[i].slots[rank] is None:
                with self._sums.of_rank(rank):
                    effects = self._compute(i, rank, is_present=True)
            elif (effects := self._effects.receive(i, rank)) is None:
                effects = self._compute(i, rank, backward=False)
            others.append(effects)
        if self._rank_loop and self._state.context.run.is_deterministic:
            self._rank_loop.attributes.check_loss(partial(self._runner.changes_loss, i))
        return others

    def _forward_all(self, i: int, forward: Callable[[], Any]) -> Any:
        earlier = take_gradients(self._trainer)
        others = [self._compute(i, rank, is_present=True) for rank in self._ranks]
        self._batch_gradients = take_gradients(self._trainer)
        add_gradients(earlier)
        self._state.reseed(i)
        with self._effects.merging(others):
            return forward()

    def _backward_all(self, i: int, backward: Callable[[Tensor], None], loss: Tensor) -> None:
        earlier = take_gradients(self._trainer)
        with without_after_backward(self._trainer):
            backward(loss)
        add_gradients(self._batch_gradients)
        self._batch_gradients = []
        self._average()
        add_gradients(earlier)
        self._after_backward(i, loss)

    def _average(self) -> None:
        add_gradients([(p, gradient / self._state.plan.num_ranks) for p, gradient in take_gradients(self._trainer)])

    def _after_backward(self, i: int, loss: Tensor | None) -> None:
        """Call `on_after_backward`. While each rank has its own gradient, `RankHooks` may repeat it for all."""
        if loss is None:
            return
        is_accumulating = self._state.plan.sums_by_rank and not self._state.plan.batches[i].averages
        hooks = self._rank_loop and self._rank_loop.hooks
        with replaced(hooks, "gradients", self._sums) if is_accumulating else nullcontext():
            self._trainer.precision_plugin.post_backward(loss, self._trainer.lightning_module)
