"""Drives one step of a custom loop, as far as its gradient.

The script owns the loops, so the methods here are generators, and the script's code runs wherever one of them yields:

    for step in run:             # `body` yields the step
        for batch in step:       # `microbatches` yields this rank's part of it, and ends with the all-reduce
            loss.backward()
        optimizer.step()         # `StepUpdate.begin` has set each `p.grad`
        for batch in step:       # `_later_phase` yields the microbatches again, if the script asks for them
            ...
                                 # `body` continues, and calls `StepUpdate.end`

`StepSequence` opens and commits the steps, and `MicrobatchRunner` handles a single microbatch.
"""

import math
import struct
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
import xxhash

from outlast.api.built_in_objects import BuiltInObjects
from outlast.api.microbatch_runner import MicrobatchRunner
from outlast.api.phases import reduce_phase
from outlast.api.probe import compute_probe
from outlast.api.resume_verification import is_close
from outlast.api.run_length import ScheduleCheck
from outlast.api.schedule_hold import ScheduleHold
from outlast.api.step import BATCH, Microbatch, Step
from outlast.api.step_update import StepUpdate
from outlast.api.variables import ScriptVariables
from outlast.api.workload import CustomLoop
from outlast.engine.step_plan import MicrobatchResult, StepPlan
from outlast.engine.tasks import Task, TaskKind
from outlast.errors import UserError
from outlast.events import HASH_BITS
from outlast.gradients.numerics.microbatch_check import combine_hashes
from outlast.lifecycle.outcome import Ended
from outlast.utils.batch_multiplier import batch_multiplier

TOP, EVALUATION, END, EPOCH, ITEM = -2, -3, -4, -5, -6
"""The sections of a script that get an RNG seed of their own, besides its microbatches and `step_update.TAIL`."""


class StepDriver:
    """Yields each step of a custom loop to the script, and then the step's microbatches.

    Args:
        loop: Gives access to the engine, the model and its gradients.
        runner: Yields single microbatches.
        built_in: The parts of the state that outlast manages.

    Attributes:
        update: Takes over when a loop over the microbatches has ended.
    """

    map: Callable[..., list[Any]]
    """Implements `Step.map`. The run sets it."""

    def __init__(self, loop: CustomLoop, runner: MicrobatchRunner, built_in: BuiltInObjects) -> None:
        self._loop, self._engine, self.runner, self._changes = loop, loop.engine, runner, built_in.changes
        self._unapplied, self._feed, self._variables = built_in.unapplied, built_in.feed, built_in.variables
        self.update = StepUpdate(loop, runner, built_in)
        self._schedule_hold = ScheduleHold(loop.objects)
        self._schedule_check = None
        if self._feed and batch_multiplier() > 1:
            self._schedule_check = ScheduleCheck(loop, self._feed, self._changes)
        self.first_result: tuple[list[float], int | None] | None = None
        """The loss and the batch's hash of the current step's first microbatch, once this rank has computed it."""
        self._numbers: dict[int, int] = {}
        """The microbatch numbers that this rank has computed in the current step, by slot."""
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
        self._connect(step, microbatches)
        if self._schedule_check and not step.is_extra:
            self._schedule_check.before_step(int(step))
        self.runner.phase, self.runner.is_skipping = 0, False
        self._numbers, self.first_result = {}, None
        self._loop.shared_weights.begin_step(lambda: self.update.is_skipped(step))
        self.assign_loaded(in_step=True)
        self._loop.seed(step, TOP)

        with self._scheduling(step), self.update.cleanup:
            yield step

        _check_loop_has_ended(step)
        self.update.end(step)
        if self._feed:
            self._feed.finish_step()

    def _connect(self, step: Step, microbatches: Generator[Microbatch, None, None]) -> None:
        """Give a step the means to implement `for batch in step` and `step.map`."""
        step._loop, step.microbatches, step._iterate = self._loop, microbatches, self._iterate
        step._map, step._calls = self.map, Counter()

    def skip_step(self, step: Step) -> None:
        """Complete a step without training on it, because the script has left the loop above its microbatches."""
        self.runner.is_skipping = True
        yielded = next(step.microbatches, None)  # outside the assert, which `python -O` removes
        assert yielded is None

    def _iterate(self, step: Step) -> Iterator[Any]:
        """Return an iterator over the microbatches or batches of a step's first phase, or after that of a new one."""
        if step.settled:
            step.microbatches = self._noting_interruption_of(self._later_phase(step))
        return self._with_batches(step, step.microbatches)

    def _noting_interruption_of(self, microbatches: Iterator[Microbatch]) -> Generator[Microbatch, None, None]:
        with self.noting_interruption():
            yield from microbatches

    def _with_batches(self, step: Step, microbatches: Iterator[Microbatch]) -> Iterator[Any]:
        """Yield the batch of each microbatch if the run reads the data, or else the microbatch itself."""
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
            return self._schedule_hold.holding(state.last_rates.get(str(step), ()))
        if step == engine.total_steps and not engine.sync.is_synchronous:
            state.last_rates = {str(step): self._schedule_hold.rates()}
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
        """Yield a task's microbatch, and accumulate its gradient. For a recheck, only hash the gradient."""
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

    # Later phases ----------------------------------------------------------------------------------

    def _later_phase(self, step: Step) -> Generator[Microbatch, None, None]:
        """Yield this rank's microbatches of a further loop over a step, then assign the new gradient."""
        loop, engine, runner = self._loop, self._engine, self.runner
        if step.is_idle:
            self._begin_later_phase(step)
            yield from self.update.begin_idle(step)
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
        self.update.begin(step, totals, len(numbers), is_first=is_new)
        if step.skipped:
            engine.log(f"step {step}: the update after microbatch loop {runner.phase + 1} is skipped: {step.skipped}")

    def _begin_later_phase(self, step: Step) -> bool:
        """End the update of a step's current phase, and begin the next. Return whether no earlier step had that one."""
        self.update.cleanup.close()
        self.update.end(step)
        self._loop.accumulator.clear()
        self._unapplied.assign_kept(self._loop.objects)
        step.settled = False
        return self._begin_phase(self.runner.phase + 1)


def _check_loop_has_ended(step: Step) -> None:
    """Raise `UserError` unless the script has run the loop over a step's microbatches to its end."""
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
