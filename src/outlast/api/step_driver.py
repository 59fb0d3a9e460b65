"""Drives one step of a custom loop: yields its microbatches, assigns the gradient, and reports the commit."""

import math
import struct
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
import xxhash

from outlast.api.built_in_objects import BuiltInObjects
from outlast.api.microbatch_hook import MicrobatchHook
from outlast.api.microbatch_runner import CLEARED, CONTINUED, KIND, NO_BATCH, SUMMED, MicrobatchRunner
from outlast.api.phases import reduce_phase
from outlast.api.probe import compute_probe
from outlast.api.resume_verification import is_close
from outlast.api.run_length import ScheduleCheck
from outlast.api.schedule_hold import ScheduleHold
from outlast.api.step import BATCH, Microbatch, Step
from outlast.api.step_results import StepResult, find_result
from outlast.api.variables import ScriptVariables
from outlast.api.workload import CustomLoop
from outlast.engine.step_plan import MicrobatchResult, StepPlan
from outlast.engine.tasks import Task, TaskKind
from outlast.errors import UserError
from outlast.events import HASH_BITS
from outlast.gradients.accumulator import Totals
from outlast.gradients.numerics.microbatch_check import combine_hashes
from outlast.lifecycle.outcome import Ended
from outlast.state.unregistered_optimizers import UnregisteredOptimizerCheck
from outlast.utils.batch_multiplier import batch_multiplier

TOP, TAIL, EVALUATION, END, EPOCH, ITEM = -2, -1, -3, -4, -5, -6
"""The sections of a script that get an RNG seed of their own, besides its microbatches."""
OVERFLOW = "the scaled gradient overflowed"


class StepDriver:
    """Runs each step of a custom loop: yields its microbatches to the script, then assigns the mean gradient.

    Args:
        loop: Gives access to the engine, the model and its gradients.
        runner: Yields single microbatches.
        built_in: The parts of the state that outlast manages.
    """

    map: Callable[..., list[Any]]
    """Implements `Step.map`. The run sets it."""

    def __init__(self, loop: CustomLoop, runner: MicrobatchRunner, built_in: BuiltInObjects) -> None:
        self._loop, self._engine, self.runner, self._changes = loop, loop.engine, runner, built_in.changes
        self._unapplied, self._feed, self._variables = built_in.unapplied, built_in.feed, built_in.variables
        self._forgotten, self._hold = UnregisteredOptimizerCheck(loop.objects), ScheduleHold(loop.objects)
        self._schedule_check = None
        if self._feed and batch_multiplier() > 1:
            self._schedule_check = ScheduleCheck(loop, self._feed, self._changes)
        self._last_results: dict[int, StepResult] = {}
        """The result of each phase in the last inner step that had targets."""
        self._until_update_ends = ExitStack()
        self._batch_hash: int | None = None
        self.first_result: tuple[list[float], int | None] | None = None
        """The loss and the batch's hash of the current step's first microbatch, once this rank has computed it."""
        self._numbers: dict[int, int] = {}
        """The microbatch numbers that this rank has computed in the current step, by slot."""
        self._overflowed_scale: float | None = None
        """The loss scale, if it has made the current gradient overflow."""
        self.interruption: BaseException | None = None
        """The first exception that has left `noting_interruption`."""

    @contextmanager
    def noting_interruption(self) -> Iterator[None]:
        """Context manager that keeps the first exception in `interruption`, and lets it propagate."""
        try:
            yield
        except (Exception, Ended) as e:
            self.interruption = self.interruption or e
            raise

    def has_changed_structure(self) -> bool:
        """Return whether the script has added layers, hooks or schedulers, which loading a state doesn't undo."""
        return bool(self._changes and self._changes.state_dict()["changes"])

    def assign_loaded(self, in_step: bool) -> None:
        """Give the script the variables of a loaded state, and within a step, the gradients that earlier ones left."""
        if self._variables:
            self._variables.bind()
        if in_step:
            self._unapplied.assign(self._loop.objects, self._loop.gradients.zeros_like)

    def body(self, step: Step, microbatches: Generator[Microbatch, None, None]) -> Iterator[Step]:
        """Yield a step to the script's loop body.

        Raises:
            UserError: The body didn't finish the loop over the microbatches, or a new run would cut a schedule short.
        """
        step._loop, step.microbatches, step._iterate = self._loop, microbatches, self._iterate
        step._map, step._calls = self.map, Counter()
        if self._schedule_check and not step.is_extra:
            self._schedule_check.before_step(int(step))
        self.runner.phase, self.runner.is_skipping, self._numbers, self.first_result = 0, False, {}, None
        self._loop.shared_weights.begin_step(lambda: self._is_skipped(step))
        self.assign_loaded(in_step=True)
        self._loop.seed(step, TOP)
        with self._scheduling(step), self._until_update_ends:
            yield step
        if not step.has_begun:
            raise UserError(
                f"step {step} has no loop over its microbatches: put the forward and backward pass inside "
                "`for microbatch in step`, and don't skip that loop with continue"
            )
        if not step.settled:
            raise UserError(
                f"step {step}: the loop over its microbatches was left early: let `for microbatch in step` run to its "
                "end in every step, without break"
            )
        self._end_update(step)
        if self._feed:
            self._feed.finish_step()

    def _is_skipped(self, step: Step) -> bool:
        """Return whether the open step's gradient is known, and no optimizer will apply it."""
        return step.settled and (bool(step.skipped) or self._overflowed_scale is not None)

    def skip_step(self, step: Step) -> None:
        """Complete a step without training on it, because the script has left the loop above its microbatches."""
        self.runner.is_skipping = True
        yielded = next(step.microbatches, None)  # outside the assert, which `python -O` removes
        assert yielded is None

    def _iterate(self, step: Step) -> Iterator[Any]:
        """Return an iterator over the microbatches or batches of a step's first phase, or after that of a new one."""
        if step.settled:
            step.microbatches = self._noting_interruption_of(self._later_phase(step))
        return self._yielded(step, step.microbatches)

    def _noting_interruption_of(self, microbatches: Iterator[Microbatch]) -> Generator[Microbatch, None, None]:
        with self.noting_interruption():
            yield from microbatches

    def _yielded(self, step: Step, microbatches: Iterator[Microbatch]) -> Iterator[Any]:
        for step.microbatch in microbatches:
            if self._feed:
                step.microbatch.report_batch(batch := self._feed.read(step.microbatch.number))
                self._loop.side_effects.batch_id = id(batch)
                yield batch
            else:
                yield step.microbatch

    def _scheduling(self, step: Step) -> AbstractContextManager[Any]:
        """Return the context manager for a step's body. Extra steps after the last step reuse its learning rates."""
        state, engine = self._loop.state, self._engine
        if step.is_extra:
            return self._hold.holding(state.last_rates.get(str(step), ()))
        if step == engine.total_steps and not engine.sync.is_synchronous:
            state.last_rates = {str(step): self._hold.rates()}
        return nullcontext()

    # Microbatches ----------------------------------------------------------------------------------

    def begin_microbatches(self, step: Step) -> None:
        """Prepare for a step's microbatch loop: check the script's changes to the model, and set up the accumulator.

        Raises:
            UserError: A loaded state has changes that this process lacks.
        """
        step.has_begun = True
        if self._unapplied.remove_placeholders() and not self.runner.is_skipping:
            self._engine.log(
                "warning: zero_grad is called after some optimizer steps but not after all. Unlike in plain PyTorch, a "
                "gradient that was applied is always cleared"
            )
        if self._feed and not self.runner.is_skipping:
            with nullcontext() if self._feed.source.is_indexed else self._engine.coordinator.busy("reading its data"):
                self._feed.begin_step(step)
            self._loop.batches = self._feed.batches
        for hook in self.runner.hooks:
            if isinstance(hook, ScriptVariables):
                hook.begin_step()
        self._begin_phase(0)

    def _begin_phase(self, phase: int) -> bool:
        """Set up the accumulator for a loop over the microbatches. Return whether no earlier step had that phase."""
        if self._changes:
            self._changes.before_microbatches()
        self.runner.phase, is_new = phase, self._loop.gradients.select_phase(phase)
        self._loop.gradients.begin_step()
        return is_new

    def microbatches(self, step: Step, plan: StepPlan) -> Iterator[Microbatch]:
        """Yield the microbatches that this rank has to compute, until the step's gradient is all-reduced."""
        self.begin_microbatches(step)
        if plan.is_inner:
            yield from compute_probe(self._loop, self.runner, step)
        for task in plan:
            yield from self._run_task(task, plan)

    def _run_task(self, task: Task, plan: StepPlan) -> Iterator[Microbatch]:
        loop, engine, runner, started_at = self._loop, self._engine, self.runner, time.perf_counter()
        slot, number = engine.sync.slot(task.index), loop.microbatch_number(task.index)
        self._numbers[slot] = number
        before = yield from runner.check_first(slot, number)
        if task.kind is TaskKind.RECHECK:
            plan.gradient_hashes[task.index] = combine_hashes((yield from runner.trial(slot, number, before)))
            plan.summaries[task.index] = runner.trial_summary
            return
        needs_hash = runner.is_hashed = engine.needs_gradient_hash(task)
        if needs_hash:
            loop.accumulator.start_hash()
        microbatch, factor, values = yield from runner.compute(slot, number, task.is_padding, plan.is_redo, before)
        runner.is_hashed = False
        if not (slot or task.is_padding):
            self.first_result = [microbatch.losses.mean], microbatch.records.get(BATCH)
        if needs_hash:
            result = microbatch.loss, microbatch.weight, loop.accumulator.finish_hash()
            plan.gradient_hashes[task.index] = combine_hashes(result)
            plan.summaries[task.index] = loop.accumulator.summary(microbatch.losses.mean)
        # The loss stands for the data, which we can't see. Semi-synchronous groups have different weights and losses.
        proxy = microbatch.loss if engine.sync.is_synchronous and math.isfinite(microbatch.loss) else 0.0
        data_hash = xxhash.xxh3_64_intdigest(struct.pack("<qdq", number, proxy, microbatch.weight)) % 2**HASH_BITS
        loss, samples = torch.tensor(microbatch.loss, dtype=torch.float64, device="cpu"), range(number, number + 1)
        engine.record(task, MicrobatchResult(loss, microbatch.weight, data_hash, samples, started_at, factor, values))
        expected = None if plan.is_inner else loop.verifier.expected
        if expected and runner.check == "buffers" and not slot and engine.ranks.size == 1:
            yield from self._check_reproducible(microbatch, expected["losses"][0])

    def _check_reproducible(self, microbatch: Microbatch, expected: str) -> Iterator[Microbatch]:
        """If a resumed microbatch has an unexpected loss, find out whether it has another one each time."""
        if self._loop.verifier.is_enabled and not is_close(expected, repr(microbatch.losses.mean)):
            loss, *_ = yield from self.runner.trial(0, microbatch.number, None)
            if repr(loss) != repr(microbatch.loss):
                self._engine.reproducibility.suspect_nondeterminism(
                    f"microbatch {microbatch.number} has another loss each time"
                )

    def record_first_microbatch(self, step: Step) -> Iterator[Microbatch]:
        """Yield a step's first microbatch only to record its loss, against which a resume is verified."""
        if self.runner.is_skipping:
            return
        self.begin_microbatches(step)
        if not self._engine.sync.is_synchronous:
            yield from compute_probe(self._loop, self.runner, step)
        else:
            loss, weight, _ = yield from self.runner.trial(0, self._loop.microbatch_number(0), None)
            self._loop.verifier.on_losses([loss / max(weight, 1)], self.runner.trial_batch)

    def _later_phase(self, step: Step) -> Generator[Microbatch, None, None]:
        """Yield this rank's microbatches of a further loop over a step, then assign the new gradient."""
        loop, engine, runner = self._loop, self._engine, self.runner
        if step.is_idle:
            self._begin_later_phase(step)
            yield from self.begin_idle_update(step)
            return
        if engine.sync.is_synchronous:
            numbers = [engine.sync.microbatch_number(step, slot) for slot in range(loop.spec.microbatches)]
        else:
            pairs = {slot: number for each in engine.ranks.all([*self._numbers.items()]) for slot, number in each}
            numbers = [pairs[slot] for slot in sorted(pairs)]
        if not numbers:  # the check of the data, in semi-synchronous training
            return
        loop.shared_weights.begin_later_phase()
        is_new, done = self._begin_later_phase(step), set[int]()

        def compute(task: Task) -> Generator[Microbatch, None, None]:
            yield from runner.check_first(task.index, numbers[task.index])
            yield from runner.accumulate(task, numbers[task.index], is_repeat=task.index in done)
            done.add(task.index)

        # Each group computes a new phase alone, so they diverge if it uses what only one group's microbatches left.
        totals = yield from reduce_phase(loop, len(numbers), compute, is_shared=not is_new and not step.is_replaced)
        self._assign_gradient(step, totals, len(numbers), is_first=is_new)
        if step.skipped:
            engine.log(f"step {step}: the update after microbatch loop {runner.phase + 1} is skipped: {step.skipped}")
        self._enter_update(step)

    def _begin_later_phase(self, step: Step) -> bool:
        """End the update of a step's current phase, and begin the next. Return whether no earlier step had that one."""
        self._until_update_ends.close()
        self._end_update(step)
        self._loop.accumulator.clear()
        self._unapplied.assign_kept(self._loop.objects)
        step.settled = False
        return self._begin_phase(self.runner.phase + 1)

    # Updates ---------------------------------------------------------------------------------------

    def begin_update(self, step: Step, totals: Totals, num_computed: int) -> None:
        """Set each `p.grad` to the all-reduced gradient of some microbatches, and the step's attributes."""
        self._assign_gradient(step, totals, num_computed, is_first=step == 1)
        self._enter_update(step)

    def _assign_gradient(self, step: Step, totals: Totals, num_computed: int, is_first: bool) -> None:
        """Set the gradients and the step's attributes. `is_first` says that no earlier step had this phase."""
        loop, engine, accumulator, scaling = self._loop, self._engine, self._loop.accumulator, self.runner.loss_scaling
        sent = accumulator.side_values()
        cleared, self._batch_hash = sent[0].get(CLEARED, {}), sent[0].get(BATCH)
        kinds = [values.get(KIND) for values in sent]
        step.values = self._script_values(sent, self.runner.hooks)
        if is_first and CONTINUED in kinds and not totals.tokens:
            engine.log(
                f"warning: a loop over step {step} ran no backward pass. Unless it has skipped its batches on purpose, "
                "call backward inside `for batch in step`, and pass int(step) where a library expects a number"
            )
        # The totals are a mean over the other microbatches, whereas in a sum of losses a skipped one is a zero.
        factor = totals.tokens / (totals.tokens + kinds.count(CONTINUED)) if SUMMED in kinds else 1.0
        step.loss, step.weight, step.norm = totals.loss * factor, totals.tokens, math.nan
        if not totals.bad_units:
            accumulator.spread()
            step.norm = loop.gradients.assign(cleared, factor) / scaling.scale
        step.skipped = engine.skip_reason(totals, step.norm)
        if scaling.assign_overflows(is_flagged=bool(totals.bad_units)) or (step.skipped and scaling.is_enabled):
            step.skipped, step.norm, self._overflowed_scale = None, math.inf, scaling.scale
        if step.skipped:
            engine.clear_gradients()  # optimizers skip parameters without a gradient
        result = StepResult(step.loss, step.weight, step.norm, totals.details["values"], num_computed)
        if self._engine.plan:
            self._keep(step, result)
        else:  # the check of the data, which computes only some of a step's microbatches
            self._show(step, result)

    def _script_values(self, sent: Sequence[dict[str, Any]], applied: Sequence[MicrobatchHook]) -> list[dict[str, Any]]:
        """Return `step.values`, given the microbatches' side values. The hooks in `applied` get their records."""
        for hook in self.runner.hooks:
            records = [values.pop(hook.key, {}) for values in sent]
            if hook in applied:
                hook.apply(records)
        kept = []
        for values in sent:
            values.pop(CLEARED, None)
            values.pop(BATCH, None)
            if values.pop(KIND, None) not in (NO_BATCH, CONTINUED) or values:
                kept.append(values)
        return kept

    def _keep(self, step: Step, result: StepResult) -> None:
        """Keep a result for peers that fall behind, or for this group's steps without data."""
        phase = self.runner.phase
        if self._engine.sync.is_synchronous:
            if self._engine.config.fault_tolerance.enable and not phase:
                self._loop.state.recent_results.add(int(step), result)
        elif result.weight:
            self._last_results[phase] = result
        elif last := self._last_results.get(phase):  # other groups have all batches of an epoch's short last step
            step.loss, step.norm = last.loss, last.norm

    def _enter_update(self, step: Step) -> None:
        loop, phase = self._loop, self.runner.phase
        if self._changes:
            self._changes.after_microbatches()
        loop.gradients.fill_flat_buffers(bool(step.skipped))
        step.settled = True
        self._unapplied.begin_update(loop.objects, bool(step.skipped))
        if not step.skipped and step.weight and self._unapplied.maybe_zeroed(loop.objects, loop.gradients.clearable):
            loop.log_once(
                "warning: a parameter has no gradient in this step, so the optimizer skips it. With "
                "accumulate_in_backward or a sharded model, zeroing in place has no effect inside the microbatch loop: "
                "call zero_grad before that loop or after optimizer.step"
            )
        if step.skipped and not loop.objects.optimizers:  # a handwritten update expects tensors
            loop.gradients.assign_zeros()
        if step.skipped or not step.weight:
            self._until_update_ends.enter_context(self.runner.loss_scaling.bypassed())
        self._loop.seed(step, TAIL, *([phase] if phase else []))

    def _end_update(self, step: Step) -> None:
        """Keep the gradients that the script has neither applied nor cleared."""
        objects, unapplied = self._loop.objects, self._unapplied
        self._forgotten.check(unapplied.stepped)
        scale, self._overflowed_scale = self._overflowed_scale, None
        if scale is not None and self.runner.loss_scaling.scale != scale:  # the scaler has skipped the optimizers
            unapplied.stepped += objects.optimizers
        unapplied.collect(objects, bool(step.skipped))

    def report(self, step: Step, plan: StepPlan, totals: Totals) -> None:
        """Record a step's loss, and emit its `commit` event unless it is an inner step or a replay of a peer's step."""
        state, engine = self._loop.state, self._engine
        if state.verifier.hashes_batch:
            engine.reproducibility.share_nondeterminism()
        if totals.tokens or not plan.is_inner:
            state.loss = totals.loss
        skipped = step.skipped if self._overflowed_scale is None else OVERFLOW
        if plan.is_inner:
            plan.skipped = step.skipped or ""
        elif not plan.is_replay:
            if state.verifier.hashes_batch and totals.tokens:
                state.verifier.on_losses(self._loop.accumulator.mean_losses(), self._batch_hash)
            engine.microbatch_events.release()
            fields = dict(plan.commit_fields)
            if self._feed and not self.runner.is_skipping:
                span = self._feed.span
                fields["batches"] = [span.epoch, span.start, span.start + span.count]
            engine.emit_commit(totals, self._loop.learning_rate(step), step.norm, skipped, fields)
        is_routine = (self._overflowed_scale or 0.0) > 1  # the scaler has yet to find a scale that fits
        engine.count_skip(None if is_routine else skipped)

    # Updates without a gradient --------------------------------------------------------------------

    def begin_idle_update(self, step: Step) -> Iterator[Microbatch]:
        """Let the script's optimizer and scheduler calls run without gradients, in a step that other groups trained.

        This happens only in semi-synchronous training. The step repeats the last known result. A process that has none
        first yields the microbatches of one inner step.
        """
        loop, phase = self._loop, self.runner.phase
        result = self._last_results.get(phase) or (yield from self._estimate(step, loop.spec.microbatches))
        if result:
            self._show(step, result)
            self._keep(step, result)
        if not phase and math.isfinite(loop.state.loss):  # after a round, that is the mean over all groups
            step.loss = loop.state.loss
        self._engine.clear_gradients()
        self._enter_update(step)

    def begin_replaced_update(self, step: Step, plan: StepPlan) -> Iterator[Microbatch]:
        """Let the script finish a step that this group has left to its peers, whose state will replace its own.

        The step gets their result. If they haven't kept it, one microbatch for each rank is yielded to estimate it.
        """
        loop, ranks = self._loop, self._engine.ranks
        step.is_replaced, result = True, find_result(plan.peer_metadata, int(step))
        loop.accumulator.clear()  # which lends its memory to the zeros
        if ranks.any(result is None):
            result = yield from self._estimate(step, 1 if ranks.layout else min(ranks.size, loop.microbatches))
        if result:
            self._show(step, result, [hook for hook in self.runner.hooks if isinstance(hook, ScriptVariables)])
        loop.gradients.assign_zeros()  # the script may expect gradients
        self._enter_update(step)

    def _estimate(self, step: Step, count: int) -> Generator[Microbatch, None, StepResult | None]:
        """Yield a step's first microbatches, and return their result. Their gradient is discarded."""
        loop, engine, runner = self._loop, self._engine, self.runner
        if loop.has_sequential_data:
            return None
        first = engine.sync.microbatch_number(step, 0) if engine.sync.is_synchronous else (step - 1) * loop.microbatches

        def compute(task: Task) -> Generator[Microbatch, None, None]:
            with engine.coordinator.watching_microbatch():
                yield from runner.check_before_repeat(first + task.index)
                yield from runner.accumulate(task, first + task.index, is_repeat=True)

        totals, norm = (yield from reduce_phase(loop, count, compute, is_shared=False)), math.nan
        if not totals.bad_units:
            loop.accumulator.spread()
            norm = loop.gradients.assign({}) / runner.loss_scaling.scale
        engine.clear_gradients()
        loop.accumulator.clear()
        return StepResult(totals.loss, totals.tokens, norm, totals.details["values"], count)

    def _show(self, step: Step, result: StepResult, applied: Sequence[MicrobatchHook] = ()) -> None:
        """Set a step's attributes to a result. The hooks in `applied` get their records."""
        count = self._loop.spec.microbatches
        step.loss, step.weight, step.norm = result.loss, result.weight * count // result.num_computed, result.norm
        step.values = self._script_values(result.side_values(count), applied)
