"""The second half of a script's step: what its optimizer and its logging see once the microbatch loop has ended.

The script makes the update itself. This module prepares `p.grad` and the step's attributes for that, and afterwards
keeps the gradients that the script hasn't applied.

The gradients can't be assigned when the step begins, not even in a replayed step, because the loop's body may call
`zero_grad()` at its top.
"""

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from outlast.core.engine.step_plan import StepPlan
from outlast.core.engine.tasks import Task
from outlast.core.gradients.interface import Totals
from outlast.errors import UserError
from outlast.programs.api.microbatches.microbatch_hook import MicrobatchHook
from outlast.programs.api.microbatches.microbatch_runner import (
    CLEARED,
    CONTINUED,
    KIND,
    NO_BATCH,
    PLAIN_PARTS,
    MicrobatchRunner,
)
from outlast.programs.api.microbatches.phases import reduce_phase
from outlast.programs.api.resume.resume_verification import BatchHash
from outlast.programs.api.state.built_in_objects import BuiltInObjects
from outlast.programs.api.state.step_results import StepResult, find_result
from outlast.programs.api.state.variables import ScriptVariables
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import BATCH, Microbatch, Step
from outlast.programs.api.steps.non_finite_guard import NonFiniteGuard
from outlast.programs.api.steps.seed_sections import TAIL
from outlast.programs.state.unregistered_optimizers import UnregisteredOptimizerCheck

OVERFLOW = "the scaled gradient overflowed"


class StepUpdate:
    """Prepares the script's update after each loop over a step's microbatches.

    An update starts with `begin`, or with `begin_idle` or `begin_replaced` if this group doesn't have the step's
    gradient. It lasts until `end`.

    Args:
        loop: Gives access to the engine, the model and its gradients.
        runner: Has computed the microbatches.
        built_in: The parts of the state that outlast manages.

    Attributes:
        cleanup: Undoes what holds only during an update. Close it before `end`, and also if the script raises an error.
        guard: Decides whether an update with a gradient that isn't finite is skipped.
    """

    def __init__(self, loop: CustomLoop, runner: MicrobatchRunner, built_in: BuiltInObjects) -> None:
        self._loop = loop
        self._engine = loop.engine
        self._runner = runner
        self._changes = built_in.changes
        self._unapplied = built_in.unapplied
        self._feed = built_in.feed
        self._unregistered_optimizers = UnregisteredOptimizerCheck(loop.objects)
        self.cleanup = ExitStack()
        self.guard = NonFiniteGuard(loop)
        self._last_results: dict[int, StepResult] = {}
        """The result of each phase in the last inner step that had targets."""
        self._batch_hash: BatchHash | None = None
        """The hash of the step's first batch, if a resume is to be verified against it."""
        self._overflowed_scale: float | None = None
        """The loss scale, if it has made the current gradient overflow."""

    def begin(self, step: Step, totals: Totals, num_computed: int, is_first: bool) -> None:
        """Set each `p.grad` to the all-reduced gradient, and set the step's attributes.

        Args:
            step: The open step.
            totals: The result of the all-reduce.
            num_computed: The number of microbatches in it.
            is_first: Whether no earlier step had this phase.
        """
        sent = self._loop.accumulator.side_values()
        cleared = sent[0].get(CLEARED, {})
        self._batch_hash = sent[0].get(BATCH)
        kinds = [values.get(KIND) for values in sent]
        factor = _sum_factor(sent, totals.tokens)
        step.values = self._script_values(sent, self._runner.hooks)
        if is_first and CONTINUED in kinds and not totals.tokens:
            self._engine.log(
                f"warning: a loop over step {step} ran no backward pass. Unless it has skipped its batches on purpose, "
                "call backward inside `for batch in step`, and pass int(step) where a library expects a number"
            )
        step.loss = totals.loss * factor
        step.weight = totals.tokens
        self._assign_gradient(step, totals, cleared, factor)

        result = StepResult(step.loss, step.weight, step.grad_norm, totals.details["values"], num_computed)
        if self._engine.plan:
            self._keep(step, result)
        else:  # the check of the data, which computes only some of a step's microbatches
            self._show(step, result)
        self._enter_update(step)

    def report(self, step: Step, plan: StepPlan, totals: Totals) -> None:
        """Record a step's loss, and emit its `commit` event unless it is an inner step or a replay of a peer's step."""
        state = self._loop.state
        engine = self._engine
        if state.verifier.hashes_batch:
            engine.reproducibility.share_nondeterminism()
        if totals.tokens or not plan.is_inner:
            state.loss = totals.loss
        if not (plan.is_inner or plan.is_replay):
            if totals.tokens and state.verifier.wants_gradient:
                state.verifier.on_gradient(self._loop.accumulator.mean_losses(), self._batch_hash)
            engine.microbatch_events.release()
        lr = None if plan.is_inner or plan.is_replay else self._loop.learning_rate(step)  # before a scheduler steps
        self.when_decided(step, partial(self._report_outcome, step, plan, totals, lr))

    def when_decided(self, step: Step, report: Callable[[], None]) -> None:
        """Call a function once `step.skipped` is final: now, or after an update that may repair the gradient."""
        if step.is_repairable:
            self.cleanup.callback(report)
        else:
            report()

    def _report_outcome(self, step: Step, plan: StepPlan, totals: Totals, lr: float | None) -> None:
        engine = self._engine
        skipped = step.skipped if self._overflowed_scale is None else OVERFLOW
        if plan.is_inner:
            plan.skipped = step.skipped or ""
        elif not plan.is_replay:
            fields = dict(plan.commit_fields)
            if self._feed and not self._runner.is_skipping:
                span = self._feed.span
                fields["batches"] = [span.epoch, span.start, span.start + span.count]
            engine.emit_commit(totals, lr, step.grad_norm, skipped, fields)
        is_routine = (self._overflowed_scale or 0.0) > 1  # the scaler has yet to find a scale that fits
        engine.count_skip(None if is_routine else skipped)

    def is_skipped(self, step: Step) -> bool:
        """Return whether the open step's gradient is known, and no optimizer will apply it."""
        return step.settled and (bool(step.skipped) or self._overflowed_scale is not None)

    def end(self, step: Step) -> None:
        """Keep the gradients that the script has neither applied nor cleared."""
        objects = self._loop.objects
        unapplied = self._unapplied
        self._unregistered_optimizers.check(unapplied.stepped)
        scale, self._overflowed_scale = self._overflowed_scale, None
        if scale is not None and self._runner.loss_scaling.scale != scale:  # the scaler has skipped the optimizers
            unapplied.stepped += objects.optimizers
        unapplied.collect(objects, bool(step.skipped))

    def _assign_gradient(self, step: Step, totals: Totals, cleared: dict[str, bool], factor: float) -> None:
        """Set each `p.grad` and `step.grad_norm`, or `step.skipped` if the gradient can't be applied."""
        loop = self._loop
        engine = self._engine
        scaling = self._runner.loss_scaling
        step.grad_norm = math.nan
        if not totals.bad_microbatches:
            loop.accumulator.spread()
            step.grad_norm = loop.gradients.assign(cleared, factor) / scaling.scale
        step.skipped = engine.skip_reason(totals, step.grad_norm)
        if scaling.assign_overflows(is_flagged=bool(totals.bad_microbatches)) or (step.skipped and scaling.is_enabled):
            step.grad_norm = math.inf
            self._overflowed_scale = scaling.scale
            step.skipped = None
        if step.skipped and self.guard.is_possible:
            self.cleanup.enter_context(self.guard.guarding(step, is_lost=bool(totals.bad_microbatches)))
        elif step.skipped:
            engine.clear_gradients()  # optimizers skip parameters without a gradient

    def _script_values(self, sent: Sequence[dict[str, Any]], applied: Sequence[MicrobatchHook]) -> list[dict[str, Any]]:
        """Return `step.values`, given the microbatches' side values. The hooks in `applied` get their records."""
        for hook in self._runner.hooks:
            records = [values.pop(hook.key, {}) for values in sent]
            if hook in applied:
                hook.apply(records)
        kept = []
        for values in sent:
            values.pop(CLEARED, None)
            values.pop(BATCH, None)
            values.pop(PLAIN_PARTS, None)
            if values.pop(KIND, None) not in (NO_BATCH, CONTINUED) or values:
                kept.append(values)
        return kept

    def _keep(self, step: Step, result: StepResult) -> None:
        """Keep a result for peers that fall behind, or for this group's steps without data."""
        phase = self._runner.phase
        if self._engine.sync.is_synchronous:
            if self._engine.config.fault_tolerance.enable and not phase:
                self._loop.state.recent_results.add(int(step), result)
        elif result.weight:
            self._last_results[phase] = result
        elif last := self._last_results.get(phase):  # other groups have all batches of an epoch's short last step
            step.loss = last.loss
            step.grad_norm = last.norm

    def _enter_update(self, step: Step) -> None:
        """Mark the step as settled, and set up the missing gradients, the loss scaler and the RNGs for the update."""
        loop = self._loop
        phase = self._runner.phase
        if self._changes:
            self._changes.after_microbatches()
        lacks_gradient = bool(step.skipped) and not step.is_repairable
        loop.gradients.fill_flat_buffers(lacks_gradient)
        step.settled = True
        self._unapplied.begin_update(loop.objects, lacks_gradient)
        if not step.skipped and step.weight and self._unapplied.maybe_zeroed(loop.objects, loop.gradients.clearable):
            loop.log_once(
                "warning: a parameter has no gradient in this step, so the optimizer skips it. With "
                "accumulate_in_backward or a sharded model, zeroing in place has no effect inside the microbatch loop: "
                "call zero_grad before that loop or after optimizer.step"
            )
        if step.skipped and not loop.objects.optimizers:  # a handwritten update expects tensors
            loop.gradients.assign_zeros()
        if step.skipped or not step.weight:
            self.cleanup.enter_context(self._runner.loss_scaling.bypassed())
        self._loop.seed(step, TAIL, *([phase] if phase else []))

    # Updates without a gradient --------------------------------------------------------------------

    def begin_idle(self, step: Step) -> Iterator[Microbatch]:
        """Let the script's optimizer and scheduler calls run without gradients, in a step that other groups trained.

        This happens only in semi-synchronous training. The step repeats the last known result. A process that has none
        first yields the microbatches of one inner step.
        """
        loop = self._loop
        phase = self._runner.phase
        result = self._last_results.get(phase) or (yield from self._estimate(step, loop.spec.microbatches))
        if result:
            self._show(step, result)
            self._keep(step, result)
        if not phase and math.isfinite(loop.state.loss):  # after a round, that is the mean over all groups
            step.loss = loop.state.loss
        self._engine.clear_gradients()
        self._enter_update(step)

    def begin_replaced(self, step: Step, plan: StepPlan) -> Iterator[Microbatch]:
        """Let the script finish a step that this group has left to its peers, whose state will replace its own.

        The step gets their result. If they haven't kept it, one microbatch for each rank is yielded to estimate it.
        """
        loop = self._loop
        ranks = self._engine.ranks
        result = find_result(plan.peer_metadata, int(step))
        step.is_replaced = True
        loop.accumulator.clear()  # which lends its memory to the zeros
        if ranks.any(result is None):
            result = yield from self._estimate(step, 1 if ranks.layout else min(ranks.size, loop.microbatches))
        if result:
            self._show(step, result, [hook for hook in self._runner.hooks if isinstance(hook, ScriptVariables)])
        loop.gradients.assign_zeros()  # the script may expect gradients
        self._enter_update(step)

    def _estimate(self, step: Step, count: int) -> Generator[Microbatch, None, StepResult | None]:
        """Yield a step's first microbatches, and return their result. Their gradient is discarded."""
        loop = self._loop
        engine = self._engine
        runner = self._runner
        if loop.has_sequential_data:
            return None
        first = engine.sync.microbatch_number(step, 0) if engine.sync.is_synchronous else (step - 1) * loop.microbatches

        def compute(task: Task) -> Generator[Microbatch]:
            with engine.coordinator.watching_microbatch():
                yield from runner.check_before_repeat(first + task.index)
                yield from runner.accumulate(task, first + task.index, is_repeat=True)

        totals = yield from reduce_phase(loop, count, compute, is_shared=False)
        norm = math.nan
        if not totals.bad_microbatches:
            loop.accumulator.spread()
            norm = loop.gradients.assign({}) / runner.loss_scaling.scale
        engine.clear_gradients()
        loop.accumulator.clear()
        return StepResult(totals.loss, totals.tokens, norm, totals.details["values"], count)

    def _show(self, step: Step, result: StepResult, applied: Sequence[MicrobatchHook] = ()) -> None:
        """Set a step's attributes to a result. The hooks in `applied` get their records."""
        count = self._loop.spec.microbatches
        step.loss = result.loss
        step.weight = result.weight * count // result.num_computed
        step.grad_norm = result.norm
        step.values = self._script_values(result.side_values(count), applied)


def _sum_factor(sent: Sequence[dict[str, Any]], weight: int) -> float:
    """Return the factor for a step's totals, which are a mean over the microbatches that have targets.

    Plain `backward()` calls add up instead, so among them a microbatch without targets counts as a zero.

    Args:
        sent: The side values of the step's microbatches.
        weight: The step's number of targets.

    Raises:
        UserError: Some processes have made plain calls, and others have reported losses with targets.
    """
    num_parts = [values[PLAIN_PARTS] for values in sent if PLAIN_PARTS in values]
    if not num_parts:
        return 1.0
    if weight > sum(num_parts):
        raise UserError(
            "some microbatches of a step reported their loss, and others only called loss.backward(): call "
            "microbatch.backward or microbatch.count for every microbatch or for none"
        )
    num_batches = sum(values.get(KIND) != NO_BATCH for values in sent)
    return weight / (num_batches * max(num_parts))
