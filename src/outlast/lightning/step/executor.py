"""Follows a step's plan as Lightning's loop goes through the batches."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from outlast.lightning.data.training_data import UnreadBatch
from outlast.lightning.hooks import Phase, has_hook
from outlast.lightning.step.context import FitContext, Span, StepState
from outlast.lightning.step.dependencies import DependencyDetector
from outlast.lightning.step.exchange import GroupExchange
from outlast.lightning.step.gradients import StepGradients, take_gradients
from outlast.lightning.step.other_ranks import OtherRanks
from outlast.lightning.step.out_of_turn import OutOfTurnRunner
from outlast.lightning.step.plan import Action, StepConditions, plan_step
from outlast.lightning.step.rank_effects import RankEffects, RankLoop
from outlast.lightning.step.replay import BatchReplayer
from outlast.lightning.step.single_process import LocalMicrobatches
from outlast.lightning.step.weight_writes import noting_weight_writes
from outlast.programs.api.step import Step
from outlast.programs.data.batch_contents import copy_batch
from outlast.programs.effects.weights import StagedWeights


class StepExecutor:
    """Computes the batches of one optimizer step.

    Args:
        context: The objects shared across the `fit`.
        step: The run's current step.
        span: The step's batches.
        conditions: Those of the step, except for dependencies between its batches.
        staging: Holds the changes that `on_train_batch_start` has made to the weights.
        rank_loop: The rank loop's objects, if the `fit` has that loop.
    """

    def __init__(
        self,
        context: FitContext,
        step: Step,
        span: Span,
        conditions: StepConditions,
        staging: StagedWeights,
        rank_loop: RankLoop | None,
    ) -> None:
        start = context.watcher.watch(is_new_step=True)
        has_zero_grad_hook = has_hook(context.trainer, "on_before_zero_grad", "optimizer_zero_grad")
        self._dependencies = DependencyDetector(context, span, start, has_zero_grad_hook)
        self._conditions = replace(conditions, is_sequential=True) if self._dependencies.found else conditions
        plan = plan_step(self._conditions)
        context.buffers.begin_step(has_several_records=plan.num_shared > 1 and not span.leased)
        self.state = state = StepState(context, step, span, plan, start, has_zero_grad_hook, plan.num_shares)
        self.gradients = StepGradients(state)
        self._runner = OutOfTurnRunner(state)
        self._replayer = BatchReplayer(state, self._runner)
        self._effects = RankEffects(state, rank_loop)
        self._others = OtherRanks(state, self._runner, self._effects, rank_loop) if plan.num_ranks > 1 else None
        if conditions.is_replicated:
            self._microbatches = GroupExchange(state, self._runner, self._effects, staging)
        else:
            self._microbatches = LocalMicrobatches(state, self._runner)

    def needs_batch(self, index: int) -> bool:
        """Return whether Lightning's loop must load the batch at `index`; if not, it is loaded only on demand."""
        return self.state.plan.batches[index - self.state.span.indices.start].action is not Action.REPLAY

    def has_batch(self, index: int) -> bool:
        """Return False if the group that has read the batch at `index` has got None, which Lightning's loop skips."""
        return "forward" in self.state.recorded(index - self.state.span.indices.start)

    def compute(self, closure: Any, run: Callable[[], Any], index: int, batch: Any, is_edited: bool) -> Any:
        """Process one batch of each rank in place of Lightning's closure, and return rank 0's result.

        Args:
            closure: Lightning's closure.
            run: Calls the closure.
            index: The batch's index in the epoch.
            batch: The argument of `training_step`.
            is_edited: Whether `on_train_batch_start` has changed the batch in place.
        """
        state = self.state
        i = index - state.span.indices.start
        if self._others:
            is_edited = self._others.begin_batch(i, is_edited)
        if i == 0:
            state.span.first_batch = batch if isinstance(batch, UnreadBatch) else copy_batch(batch)
            self._dependencies.watch_zero_grad(closure)
            self.gradients.separate_residual(closure)
        if self._dependencies.find_new(i, is_edited) and i < state.plan.num_shared > 1:
            self._fall_back(i)
        is_last = index == state.span.indices[-1]
        is_replayed = state.plan.batches[i].action is Action.REPLAY
        if not (is_last or is_replayed):
            self._dependencies.watch_passes(closure, batch)
        result = self._follow_plan(i, closure, run)
        if is_replayed:
            self._dependencies.note_record(state.recorded(i))
        if state.plan.batches[i].adds_residual:
            self.gradients.add_residual()
        if is_last:
            self._finish()
        else:
            self._dependencies.after_batch()
        state.reseed(i, Phase.AFTER_BATCH)
        return result

    def close(self) -> None:
        """Finish the step's all-reduce and discard its gradient, if Lightning's loop left before the last batch."""
        state = self.state
        if not state.is_closed:
            state.is_closed = True
            self._microbatches.finish()
            state.context.reader.receive(() if state.span.is_local else state.step.values)
            take_gradients(state.context.trainer)
            state.num_shares = 1

    def _follow_plan(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        state = self.state
        microbatches = self._microbatches
        others = self._others
        match state.plan.batches[i].action:
            case Action.COMPUTE_MICROBATCH:
                assert isinstance(microbatches, LocalMicrobatches)
                return microbatches.compute(i, closure, run)
            case Action.REPLAY:
                assert isinstance(microbatches, GroupExchange)
                with microbatches.providing_gradient():
                    self._replayer.check_independence(i)
                    result = self._replayer.replay(i, closure, run, others.beside_replay(i) if others else nullcontext)
                if others:
                    others.after_replay(i, closure, result.loss)
                return result
            case Action.COMPUTE_IN_ORDER:
                with noting_weight_writes(state):
                    if others and state.plan.sums_by_rank:
                        return others.accumulate_in_order(i, closure, run)
                    if others:
                        others.join_closure(i, closure)
                    state.reseed(i)
                    with self.gradients.adding_to_share(i):
                        return run()

    def _fall_back(self, i: int) -> None:
        """Switch to sequential batches in mid-step: discard the all-reduced gradient and recompute the first `i`."""
        state = self.state
        context = self.state.context
        self._microbatches.finish()
        take_gradients(context.trainer)
        context.run.discard_gradient()
        state.plan = plan_step(replace(self._conditions, is_reduced=True))
        self._dependencies.warn_of_changed_weights(int(state.step))
        for earlier in range(i):
            self._runner.compute(earlier)
        if self._others:
            self._others.recompute(i)
        context.buffers.begin_step(has_several_records=False)

    def _finish(self) -> None:
        state = self.state
        context = self.state.context
        if self._conditions.is_replicated:
            context.watcher.after_replays(state.start)
        state.is_closed = True
        state.num_shares = 1
        if not state.span.is_local:
            context.reader.receive(state.step.values)
            context.clock.tick(state.step.values)
        self.gradients.discard_if_skipped()
        self._dependencies.report()
        self._effects.note_collectives()
