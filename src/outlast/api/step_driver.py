"""Drives one step of a custom loop: yields its microbatches, assigns the gradient, and reports the commit."""

import copy
import math
import struct
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any, Literal

import torch
import xxhash

from outlast.api.forward_buffers import ForwardBuffers
from outlast.api.microbatch_hook import MicrobatchHook
from outlast.api.schedule_hold import ScheduleHold
from outlast.api.step import Scaling, Step, Unit
from outlast.api.workload import CustomLoop
from outlast.engine.step_plan import MicrobatchResult, StepPlan
from outlast.errors import UserError
from outlast.events import HASH_BITS
from outlast.numerics.microbatch_check import check_repeated, check_unchanged, combine_hashes, module_hashes
from outlast.numerics.rng import seed_all
from outlast.optim.accumulator import Totals
from outlast.optim.optimizer import norm_by_rows
from outlast.state.script_changes import ScriptChanges
from outlast.state.unapplied_gradients import UnappliedGradients
from outlast.state.unregistered_optimizers import UnregisteredOptimizerCheck
from outlast.tasks import Task, TaskKind

FIRST_MICROBATCH_WAIT_S = 1.0
"""How long peers wait for a group that is checking its first microbatch."""
TOP, TAIL, EVALUATION, END = -2, -1, -3, -4
"""The sections of a script that get an RNG seed of their own, besides its microbatches."""
_CLEARED = "outlast.cleared"
"""The key in the first microbatch's `values` that lists the parameters on which it called `zero_grad`."""

Check = bool | Literal["buffers"]


class StepDriver:
    """Runs each step of a custom loop: yields its microbatches to the script, then assigns the mean gradient.

    Args:
        loop: Gives access to the engine, the model and its gradients.
        user_values: The script's `run.state` dictionary, which a repeated microbatch must not change.
        unapplied: Carries over gradients that a script accumulates across steps before it calls `optimizer.step`.
        changes: Tracks attributes, layers and hooks that the script changes. None for transformers and Lightning.
        check: Whether to verify that this process's first microbatch is reproducible; see `outlast.run`.
    """

    def __init__(
        self,
        loop: CustomLoop,
        user_values: dict[str, Any],
        unapplied: UnappliedGradients,
        changes: ScriptChanges | None,
        check: Check,
    ) -> None:
        self._loop, self._engine, self._changes = loop, loop.engine, changes
        self._user_values, self._unapplied, self._check = user_values, unapplied, check
        self._scaling, self._forgotten = Scaling(), UnregisteredOptimizerCheck(loop.objects)
        self._hold = ScheduleHold(loop.objects)
        self._last_values: Sequence[dict[str, Any]] = ()
        self._warned_of_graph = False
        self.hooks: list[MicrobatchHook] = [ForwardBuffers(loop)]

    def has_changed_structure(self) -> bool:
        """Return whether the script has added layers, hooks or schedulers, which loading a state doesn't undo."""
        return bool(self._changes and self._changes.structure.state_dict()["changes"])

    def seed(self, *section: int) -> None:
        """Seed the global RNGs for a section of the run, identically on every group."""
        key = struct.pack(f"<{len(section)}q", *section)
        seed_all(xxhash.xxh3_64_intdigest(key, seed=self._engine.config.training.seed), self._engine.ranks.device)

    def body(self, step: Step, units: Iterator[Unit]) -> Iterator[Step]:
        """Yield a step to the script's loop body.

        Raises:
            UserError: The body didn't finish the loop over the microbatches.
        """
        step._loop, step.units = self._loop, units
        self._unapplied.assign(self._loop.objects)
        self.seed(step, TOP)
        with self._scheduling(step):
            yield step
        if not step.settled:
            raise UserError(
                f"step {step}: the loop over its microbatches was left early: let `for microbatch in step` run to its "
                "end in every step, without break"
            )
        self._forgotten.check(self._unapplied.stepped)
        self._unapplied.collect(self._loop.objects, bool(step.skipped))

    def _scheduling(self, step: Step) -> AbstractContextManager[Any]:
        """Return the context manager for a step's body. Extra steps after the last step reuse its learning rates."""
        state, engine = self._loop.state, self._engine
        if step.is_extra:
            return self._hold.holding(state.last_rates.get(str(step), ()))
        if step == engine.total_steps and not engine.sync.is_synchronous:
            state.last_rates = {str(step): self._hold.rates()}
        return nullcontext()

    def begin_microbatches(self) -> None:
        """Prepare for a step's microbatch loop: check the script's changes to the model, and set up the accumulator.

        Raises:
            UserError: A loaded state has changes that this process lacks.
        """
        if self._unapplied.remove_placeholders():
            self._engine.log(
                "warning: zero_grad is called after some optimizer steps but not after all. Unlike in plain PyTorch, a "
                "gradient that was applied is always cleared"
            )
        if self._changes:
            self._changes.before_microbatches()
        self._loop.gradients.begin_step()

    def microbatches(self, plan: StepPlan) -> Iterator[Unit]:
        """Yield the microbatches that this rank has to compute, until the step's gradient is all-reduced."""
        self.begin_microbatches()
        for task in plan:
            yield from self._run_task(task, plan)

    def _run_task(self, task: Task, plan: StepPlan) -> Iterator[Unit]:
        loop, engine, started_at = self._loop, self._engine, time.perf_counter()
        number, check, self._check, before = loop.microbatch_number(task.index), self._check, False, None
        if check:
            with engine.coordinator.busy("computing its first microbatch", FIRST_MICROBATCH_WAIT_S):
                before = module_hashes(loop.objects.modules())
                if check != "buffers":
                    with self._changes.finding_counters() if self._changes else nullcontext():
                        first = yield from self._trial(number, before)
                        second = yield from self._trial(number, before)
                    check_repeated(number, first, second)
        if task.kind is TaskKind.RECHECK:
            plan.gradient_hashes[task.index] = combine_hashes((yield from self._trial(number, before)))
            return
        if engine.sync.slot(task.index) == 0 and not task.is_padding:
            self._unapplied.mark(loop.gradients.set_aside)
        needs_hash = engine.needs_gradient_hash(task)
        if needs_hash:
            loop.gradients.start_hash()
        unit, factor = yield from self.compute(number, task.is_padding, plan.is_redo)
        if needs_hash:
            plan.gradient_hashes[task.index] = combine_hashes((unit.loss, unit.weight, loop.gradients.finish_hash()))
        values = unit.values | unit.records | ({_CLEARED: cleared} if (cleared := self._unapplied.cleared()) else {})
        if before is not None and check == "buffers":
            check_unchanged(loop.objects.modules(), before, number)
        # The loss stands for the data, which we can't see. Semi-synchronous groups have different weights and losses.
        proxy = unit.loss if engine.sync.is_synchronous and math.isfinite(unit.loss) else 0.0
        data_hash = xxhash.xxh3_64_intdigest(struct.pack("<qdq", number, proxy, unit.weight)) % 2**HASH_BITS
        loss, samples = torch.tensor(unit.loss, dtype=torch.float64), range(number, number + 1)
        engine.record(task, MicrobatchResult(loss, unit.weight, data_hash, samples, started_at, factor, values))

    def compute(self, number: int, is_padding: bool, is_repeat: bool) -> Generator[Unit, None, tuple[Unit, float]]:
        """Seed the RNGs and yield one microbatch to the script. Return it with the multiplier for its gradients."""
        loop, user_values = self._loop, self._user_values
        saved_values = copy.deepcopy(dict(user_values)) if is_repeat else None
        self.seed(number)
        unit = Unit(number, 0.0 if is_padding else loop.accumulator.scale, loop, self._scaling, is_repeat)
        records = {hook.key: dict[str, Any]() for hook in self.hooks}
        with self._changes.repeating() if self._changes and is_repeat else nullcontext(), ExitStack() as stack:
            for hook in self.hooks:
                stack.enter_context(hook.recording(number % loop.spec.microbatches, records[hook.key]))
            yield unit
        unit.records = {key: record for key, record in records.items() if record}
        factor = unit.close()
        loop.gradients.check_untrained(number)
        if not self._warned_of_graph and any(grad.requires_grad for grad in loop.gradients.assigned()):
            self._warned_of_graph = True
            self._engine.log(
                "warning: backward ran with create_graph=True, but p.grad has no graph after the microbatch loop: "
                "compute Hessian-vector products inside the microbatch"
            )
        if saved_values is not None and repr(saved_values) != repr(dict(user_values)):
            user_values.clear()
            user_values.update(saved_values)
        return unit, factor

    def _trial(self, number: int, before: dict[str, int] | None) -> Generator[Unit, None, tuple[float, int, int]]:
        """Compute a microbatch on all ranks without accumulating it. Return its loss, target count and gradient hash.

        If the modules' hashes from `before` are given, check that it leaves them unchanged.
        """
        loop = self._loop
        with loop.gradients.discarding():
            loop.gradients.start_hash()
            unit, _ = yield from self.compute(number, is_padding=False, is_repeat=True)
            if before is not None:
                check_unchanged(loop.objects.modules(), before, number)
            result = unit.loss, unit.weight, loop.gradients.finish_hash()
            self._engine.clear_gradients()
        return result

    def begin_update(self, step: Step, totals: Totals | None) -> None:
        """Set each `p.grad` to the all-reduced gradient, and the step's loss and norm, before the optimizer runs.

        `totals` is None if this group left the step to its peers, whose state will replace its own.
        """
        loop, engine, accumulator = self._loop, self._engine, self._loop.accumulator
        if self._changes:
            self._changes.after_microbatches()
        self._last_values = step.values = accumulator.side_values() if totals else self._no_values()
        cleared = step.values[0].pop(_CLEARED, ())
        if totals:
            for hook in self.hooks:
                hook.apply([values.pop(hook.key, {}) for values in step.values])
            step.loss, step.weight = totals.loss, totals.tokens
            if not totals.bad_units:
                accumulator.spread()
                has_earlier = loop.gradients.assign(cleared)
                step.norm = norm_by_rows(loop.gradients.assigned() if has_earlier else accumulator.means, engine.ranks)
            step.skipped = engine.skip_reason(totals, step.norm)
        if step.skipped:
            engine.clear_gradients()  # optimizers skip parameters without a gradient
        if not totals:  # a peer's state replaces whatever this update does, but the script may expect gradients
            loop.gradients.assign_zeros()
        self._enter_update(step)

    def begin_idle_update(self, step: Step) -> None:
        """Let the script's optimizer and scheduler calls run without gradients, in a step that other groups trained.

        This happens only in semi-synchronous training. `step.loss` and `step.values` repeat the last known ones.
        """
        if self._changes:
            self._changes.after_microbatches()
        self._last_values = step.values = self._last_values or self._no_values()
        step.loss, step.norm = self._loop.state.loss, 0.0
        self._engine.clear_gradients()
        self._enter_update(step)

    def _no_values(self) -> list[dict[str, Any]]:
        return [{} for _ in range(self._loop.spec.microbatches)]

    def _enter_update(self, step: Step) -> None:
        self._loop.gradients.fill_flat_buffers(bool(step.skipped))
        step.settled = True
        self._unapplied.begin_update(self._loop.objects, bool(step.skipped))
        self.seed(step, TAIL)

    def report(self, step: Step, plan: StepPlan, totals: Totals) -> None:
        """Record a step's loss, and emit its `commit` event unless it is an inner step or a replay of a peer's step."""
        state, engine = self._loop.state, self._engine
        if not totals.bad_units:
            state.replayed_losses, state.evaluation_losses = list(totals.evaluated), []
        state.loss = totals.loss
        if plan.is_inner:
            plan.skipped = step.skipped or ""
        elif not plan.is_replay:
            engine.emit_commit(totals, self._loop.learning_rate(step), step.norm, step.skipped, plan.commit_fields)
        engine.count_skip(step.skipped)
