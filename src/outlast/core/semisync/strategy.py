"""The semi-synchronous strategy: each group takes inner steps, then all groups exchange one fragment of the model.

The unit of commitment is a *round*. A group takes as many inner steps as were leased to it, on samples that no other
group has. The groups' mean pseudo-gradient for one fragment then updates the *outer* weights, which are identical on
all groups. Fragments are exchanged in rotation. With a single group this is DiLoCo with one worker.

This module decides what happens when. `fragment_sync.py` has the exchange, and `outer_state.py` the outer update.
"""

# pyright: reportIncompatibleVariableOverride=false

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from fractions import Fraction
from functools import cache, partial
from typing import Any

from torch import Tensor

from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import SyncStrategy
from outlast.core.engine.rescaling import accumulate_locally
from outlast.core.engine.step_plan import StepPlan
from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.events import describe_exclusion, from_ranges, seconds_since, to_ranges
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.interface import Totals
from outlast.core.replication.protocol.leases import LeaseTable
from outlast.core.semisync.fragment_sync import FragmentExchanger, FragmentMean, LocalUpdate, RoundTotals
from outlast.core.semisync.outer_state import OuterState, OuterUpdate
from outlast.core.semisync.outliers import check_exclusions
from outlast.core.semisync.startup_lines import startup_lines
from outlast.core.semisync.step_clock import StepClock
from outlast.errors import UserError

TaskWrapper = Callable[[Task], AbstractContextManager[Any]]
EarlyExchange = Callable[[], RoundTotals | None]
"""Exchanges the current round without committing it. Returns None if the round won't be committed as it stands."""


class SemiSync(SyncStrategy):
    """The `SyncStrategy` of LocalSGD and DiLoCo: groups train independently, and synchronize once per round.

    The microbatches that are assigned to the groups for a round are its *lease*.

    A microbatch is what one rank computes at a time, so groups may have different numbers of ranks. A task's index is
    a position in the round's lease.

    Args:
        engine: The engine. Its workload's microbatches are those of one inner step.
        outer: The outer weights, equal to the model's initial weights.

    Attributes:
        round: The number of committed rounds.
        num_computed: The microbatches of the current round that this group has trained on.
    """

    is_synchronous = False
    work: LeaseTable

    def __init__(self, engine: Engine, outer: OuterState) -> None:
        spec = engine.workload.spec
        ft = engine.config.fault_tolerance
        self._engine = engine
        self._ranks = engine.ranks
        self._inner_microbatches = spec.microbatches * spec.sample_shares
        self._microbatch_samples = spec.microbatch_samples // spec.sample_shares
        self.step_shape = self._inner_microbatches, self._microbatch_samples
        self._per_slot = spec.sample_shares
        """How many microbatches the ranks compute in one collective pass, one each."""
        self._global_microbatches = self._inner_microbatches * ft.groups
        """Per step of `training.steps`."""
        self.outer = outer
        self.exchanger = FragmentExchanger(engine, self.outer)
        self.work = LeaseTable(
            total=self._global_microbatches * engine.total_steps,
            microbatches_per_step=self._inner_microbatches,
            groups=ft.groups,
            round_steps=ft.round_steps,
            # Without a delay, the last round that has microbatches already sends all of its fragment's progress.
            closing=ft.num_fragments if ft.fragment_sync_delay else ft.num_fragments - 1,
        )
        self.round = self.last_commit_samples = 0
        self.clock = StepClock(engine.total_steps) if engine.workload.spec.is_user_program else None
        """None for the built-in trainer, which derives its learning rate from each step's number."""
        self._is_new = True
        """Whether this group has committed no round since it started or healed."""
        self._is_ending = False
        self._uncounted: tuple[int, StepPlan] | None = None
        """The number of microbatches and the plan of the open inner step, until the round's counters include it."""
        self._exchange_early: EarlyExchange | None = None
        """Set while the loop is in the step with which the round ends."""
        self.pending_update: OuterUpdate | None = None
        """The current round's outer update, if `exchange_early` has agreed on it. The commit applies it."""
        self._last_loss = math.nan
        self._committed_at = time.perf_counter()
        self.start_round()

    # Inner steps -----------------------------------------------------------------------------------

    def start_round(self) -> None:
        """Reset the loss, token and microbatch counters for a new round of inner steps."""
        self.exchanger.start_round()
        self.num_computed = 0
        self._compute_s = self._began_at = 0.0
        self.leased: dict[int, int] = {}
        self.pending_update = None

    def local_steps(self) -> Iterator[StepPlan]:
        """Yield one round's inner steps for a group that has no peers, then apply the outer update."""
        exchange = cache(partial(self.reduce, None, 0))  # it runs once, even if `exchange_early` calls it too
        (indices,) = self.work.assign({}, ["this group"]).values()
        yield from self.inner_steps(sorted(indices), exchange=exchange)
        self.commit(exchange())

    def inner_steps(
        self,
        indices: Sequence[int],
        around: TaskWrapper = lambda _: nullcontext(),
        round_size: int = 0,
        exchange: EarlyExchange | None = None,
    ) -> Iterator[StepPlan]:
        """Yield this group's local optimizer steps for a round; after a failed exchange, only the remaining ones.

        A user's loop counts the steps of the whole run, so `StepClock` adds idle steps and marks extra ones.

        Args:
            indices: The part of the lease that is assigned to this group.
            around: Returns a context manager that encloses a task.
            round_size: The number of microbatches that all groups were assigned. Default: as many for each.
            exchange: Performs `exchange_early`. It is called at most once.
        """
        engine = self._engine
        clock = self.clock
        delay = self._engine.config.fault_tolerance.fragment_sync_delay
        self._began_at = time.monotonic()
        self._is_ending = self._ranks.any(self._is_ending)
        self.leased |= zip(indices, self.work.microbatches_at(indices), strict=True)
        if not indices and not self._is_new:  # a spare follows the run; a joiner mustn't delay its first exchange
            yield from self._idle_steps(self.work.step)
        size = self._inner_microbatches
        num_leased = self.num_computed + len(indices)
        round_size = round_size or num_leased * engine.coordinator.num_groups
        steps = [] if self._is_ending else [indices[i : i + size] for i in range(0, len(indices), size)]
        engine.workload.prefetch([task.index for step in steps for task in self._rank_tasks(step)])
        for count, step in enumerate(steps, 1):
            tasks = partial(self._tasks, step, around)
            progress = self._progress(Fraction(round_size * (self.num_computed + len(step)), num_leased))
            reached = math.floor(progress)
            exchange_at_end = exchange if count == len(steps) else None
            if clock:
                plan = clock.inner_step(tasks, reached)
            else:
                plan = StepPlan(tasks, max(1, math.ceil(progress)), is_inner=True)
            self._uncounted = len(step), plan
            yield from self._open(plan, reached, exchange_at_end)
            self._count_inner_step()
            if clock:
                clock.complete(plan)
            if delay and count == len(steps) - delay and self.exchanger.overlapped is None:
                self.exchanger.start(self.local_update())
            for idle in self._idle_steps(reached):
                yield from self._open(idle, reached, exchange_at_end)
            if self._ranks.any(self._must_end_round()):
                break

    def _open(self, plan: StepPlan, reached: int, exchange: EarlyExchange | None) -> Iterator[StepPlan]:
        """Yield a step. If it brings the loop to `reached` steps, `exchange_early` may call `exchange` during it."""
        self._exchange_early = exchange if plan.number == reached and not plan.is_extra else None
        try:
            yield plan
        finally:
            self._exchange_early = None

    @property
    def is_at_end_of_round(self) -> bool:
        """Whether the open step is the last that the loop counts before the round's exchange."""
        return self._exchange_early is not None or self.pending_update is not None

    def exchange_early(self) -> None:
        """Exchange the round now if the open step is its last, and set `pending_update`. All ranks must call this.

        The step must have updated the weights already. The round is committed after the step, like any other, so that a
        checkpoint holds all that the script does in it.
        """
        exchange, self._exchange_early = self._exchange_early, None
        if exchange:
            self._count_inner_step()
            if totals := exchange():
                self.pending_update = self._outer_update(totals.fragment_mean)

    def _idle_steps(self, reached: int) -> Iterator[StepPlan]:
        """Yield idle steps until a user's loop has counted `reached` steps, unless the run is ending early."""
        for plan in self.clock.idle_steps(reached) if self.clock else ():
            if self.work.last_step or self._ranks.any(self._is_ending):
                return
            yield plan

    def final_steps(self) -> Iterator[StepPlan]:
        """Give a user's loop the final outer weights, and the idle steps that it needs to reach the last step."""
        if self.clock and self.work.done:
            self._reset_to_outer_weights()
            yield from self._idle_steps(self.work.step)

    def request_end(self) -> None:
        """Take no further inner step, and end the run on all groups with the next committed round."""
        self._is_ending = True

    def _tasks(self, indices: Sequence[int], around: TaskWrapper, plan: StepPlan) -> Iterator[Task]:
        def tasks() -> Iterator[Task]:
            for task in self._rank_tasks(indices):
                with around(task):
                    yield task

        engine = self._engine
        slots = -(-len(indices) // self._per_slot)
        return accumulate_locally(
            engine, plan, tasks, lambda: engine.workload.accumulator.settle(num_microbatches=slots)
        )

    def _rank_tasks(self, indices: Sequence[int]) -> Sequence[Task]:
        """Return this rank's tasks in an inner step. A rank left without a microbatch gets a padding task."""
        if self._per_slot == 1:
            return self._engine.rank_tasks(indices)
        rank = self._ranks.rank
        passes = (indices[i : i + self._per_slot] for i in range(0, len(indices), self._per_slot))
        return [Task(each[rank]) if rank < len(each) else Task(each[0], TaskKind.PADDING) for each in passes]

    def _count_inner_step(self) -> None:
        """Add the open inner step to the round's counters, unless that is done."""
        if self._uncounted is None:
            return
        (microbatches, plan), self._uncounted = self._uncounted, None
        self.num_computed += microbatches
        self.exchanger.count_step(plan)

    def _progress(self, microbatches: Fraction) -> Fraction:
        """Return how many of `training.steps` the run has completed after this many further microbatches."""
        limit = self.work.total - bool(self.clock and self.clock.defers_last)
        return Fraction(min(self.work.committed + microbatches, limit), self._global_microbatches)

    def _must_end_round(self) -> bool:
        limit_s = self._engine.config.fault_tolerance.sync_seconds
        is_late = limit_s > 0 and time.monotonic() - self._began_at > limit_s
        return self._engine.stop.requested or self._is_ending or is_late

    def microbatch_number(self, step: int, index: int) -> int:
        """Convert a microbatch's index within the current round to its number within the whole run.

        If the index hasn't been assigned to this group, return the first number that no group was ever assigned.
        """
        return self.leased.get(index, min(self.work.fresh, self.work.total - 1))

    def samples(self, step: int, index: int) -> tuple[range, range]:
        first = self.microbatch_number(step, index) * self._microbatch_samples
        samples = range(first, first + self._microbatch_samples)
        return samples, samples

    def slot(self, index: int) -> int:
        return index % self._inner_microbatches // self._per_slot

    # The outer step --------------------------------------------------------------------------------

    @property
    def fragment(self) -> int:
        """The index of the fragment (subset of the weights) that the groups synchronize in the current round."""
        return self.round % len(self.outer.fragments)

    @property
    def has_unsent_updates(self) -> bool:
        return any(self.exchanger.unsent_tokens)

    def local_update(self) -> LocalUpdate:
        """Return what this rank sends for the current round's fragment, and emit the `fragment` event."""
        update = self.exchanger.prepare(self.fragment, self.exchanger.unsent_tokens[self.fragment])
        self._engine.events.emit(
            "fragment",
            step=self._engine.step + 1,
            round=self.round + 1,
            fragment=self.fragment,
            tokens=update.size.tokens,
            finite=math.isfinite(update.size.norm),
        )
        return update

    def reduce(self, peers: Exchange | None, seal: int) -> RoundTotals:
        """Average this round's pseudo-gradient over the groups, and gather their losses and microbatch counts.

        Raises:
            IncompleteStepError: The groups ended up with different means.
        """
        self._compute_s += time.monotonic() - self._began_at if self._began_at else 0.0
        self._began_at = 0.0  # a retry may not compute anything
        return self.exchanger.finish(self.fragment, self.local_update, peers, seal, self.num_computed, self._is_ending)

    def abort_reduce(self) -> None:
        self.exchanger.abort()

    def commit(
        self, totals: Totals, *, by: Mapping[str, str] | None = None, machines: Mapping[str, str] = {}, **fields: Any
    ) -> None:
        """Emit the round's `commit` event, update the outer weights, and merge them into the model.

        Args:
            totals: As returned by `reduce`.
            by: Each group's leased indices, as ranges, in the order of the exchange. Default: only this group.
            machines: Each group's host.
            fields: Additional fields of the event.

        Raises:
            UserError: A fragment gets no update, because all are excluded.
        """
        assert isinstance(totals, RoundTotals)
        engine = self._engine
        mean = totals.fragment_mean
        fragment = self.fragment
        leases = [sorted(from_ranges(ranges)) for ranges in by.values()] if by else [sorted(self.leased)]
        trained = [indices[:count] for indices, count in zip(leases, totals.completed, strict=True)]
        committed = {index for indices in trained for index in indices}
        microbatches = self.work.microbatches_at(sorted(committed))
        work = replace(self.work.commit(committed), stopping=self._ranks.any(totals.all_stopping))
        work = work.ended(engine.step) if totals.any_ending else work
        names = list(by) if by else [""]
        step = work.step
        excluded = {name: reason for name, reason in zip(names, mean.verdict.reasons, strict=True) if reason}
        for name, reason in excluded.items():
            event = engine.events.emit(
                "excluded", step=step, round=self.round + 1, member=name, machine=machines.get(name, ""), reason=reason
            )
            engine.log(f"warning: {describe_exclusion(event)}")
            fields["excluded"] = excluded
        self.outer.exclusions[fragment] = self.outer.exclusions[fragment].after(mean.verdict)
        check_exclusions(self.outer.exclusions, engine.config.training.max_skipped_steps, is_finished=work.done)
        engine.events.emit(
            "commit",
            step=step,
            round=self.round + 1,
            fragment=fragment,
            loss=None if math.isnan(totals.loss) else totals.loss,
            lr=engine.workload.learning_rate(max(step, 1)),
            tokens=totals.tokens,
            data=f"{totals.data:012x}",
            work=to_ranges(microbatches),
            by={
                name: to_ranges(self.work.microbatches_at(indices))
                for name, indices in zip(names, trained, strict=True)
            },
            weights=dict(zip(names, mean.verdict.weights, strict=True)),
            outer=f"{mean.hash:016x}",
            seconds=(seconds := seconds_since(self._committed_at)),
            steps_seconds=round(self._compute_s, 6),
            **fields,
        )
        self._committed_at = time.perf_counter()
        if update := self._outer_update(mean):
            self.outer.apply_update(update)
        self.exchanger.commit(fragment, self.round, mean)
        if excluded and names[self._ranks.first(totals.position)] in excluded:
            self._reset_to_outer_weights()
        self.last_commit_samples = len(microbatches) * self._microbatch_samples
        self.work = work
        self.round += 1
        self._is_new = False
        self._last_loss = totals.loss if totals.tokens else self._last_loss
        self.start_round()
        metrics: dict[str, float] = {"loss": self._last_loss, "round": self.round, "fragment": fragment}
        if by:
            metrics["groups"] = len(by)
        if "sent_bytes" in fields:
            metrics["sent_bytes"] = fields["sent_bytes"]
        engine.commit_round(step, metrics, totals, seconds)

    @property
    def skips_outer_step(self) -> bool:
        """Whether this round would send only discarded steps, so that only momentum would move the weights."""
        is_last_closing_round = not self.work.left and self.work.closed == len(self.outer.fragments) - 1
        return is_last_closing_round and self._engine.config.fault_tolerance.discards_delayed_steps

    def _outer_update(self, mean: FragmentMean) -> OuterUpdate | None:
        """Return the update that the current round's mean makes to the outer weights, if any."""
        if not any(mean.verdict.weights) or self.skips_outer_step:
            return None
        return OuterUpdate(self.fragment, self.round, mean.flat, mean.values)

    @property
    def has_ended_early(self) -> bool:
        return self.work.done and self.work.last_step > 0

    # State -----------------------------------------------------------------------------------------

    def outer_tensors(self) -> dict[str, Tensor]:
        return self.outer.state()

    def use_shared_weights(self) -> AbstractContextManager[Any]:
        return self.outer.swapped_into_model(self.pending_update)

    def check_trained(self, names: list[str]) -> None:
        self.outer.check_trained(names)

    def metadata(self) -> dict[str, Any]:
        progress = {"ledger": self.work.state_dict(), "round": self.round, "unit_samples": self._microbatch_samples}
        if self._is_ending and self.work.left:  # it was requested after an early exchange
            progress["is_ending"] = True
        return progress | self.outer.metadata() | self.clock_metadata()

    def clock_metadata(self) -> dict[str, int]:
        return {"loop_step": self.clock.step, "defers_last": self.clock.defers_last} if self.clock else {}

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Restore the round and microbatch counters after a load, and reset the model to the outer weights.

        Raises:
            UserError: The loaded state belongs to a run with an incompatible microbatch size.
        """
        if "ledger" in metadata:
            self._load_progress(metadata)
            self.outer.load_metadata(metadata)
        else:
            self._continue_synchronous_run(metadata)
        self._engine.jump_to(self.work.step)
        self._is_new = True
        if self.clock:
            self.clock.step = int(metadata.get("loop_step", self.work.step))  # missing in older checkpoints
            self.clock.defers_last |= metadata.get("defers_last", False)
        self._reset_to_outer_weights()

    def _load_progress(self, metadata: Mapping[str, Any]) -> None:
        stored_samples = int(metadata["unit_samples"])
        if stored_samples % self._microbatch_samples:
            raise UserError(
                f"the checkpoint's run leased {stored_samples} sequences at a time, but this one has microbatches of "
                f"{self._microbatch_samples}: expected the same training.local_batch_size"
            )
        self.work = self.work.with_state(metadata["ledger"], stored_samples // self._microbatch_samples)
        self.round = int(metadata["round"])
        self._is_ending |= metadata.get("is_ending", False)

    def _continue_synchronous_run(self, metadata: Mapping[str, Any]) -> None:
        """Begin the first round with the samples that follow a synchronous checkpoint's."""
        step = metadata["step"]
        last_step = step if metadata.get("ends") else 0
        fresh = step * self._global_microbatches
        self.work = replace(self.work, fresh=fresh, closed=self.work.closing, last_step=last_step)
        self.outer.begin_after(step)

    def on_resume(self) -> None:
        """Clear the checkpoint's stop request, and its early end if the run was reopened."""
        is_reopened = self.has_ended_early and self._engine.step < self._engine.total_steps
        self.work = replace(self.work, stopping=False, last_step=0 if is_reopened else self.work.last_step)
        for line in startup_lines(self.outer, self._engine.config.fault_tolerance):
            self._engine.log(line)

    def discard(self) -> None:
        """Undo the inner steps since the last committed round. Their microbatches will be assigned again."""
        self._reset_to_outer_weights()
        self.start_round()

    def _reset_to_outer_weights(self) -> None:
        self.outer.reset_inner_weights()
        self.exchanger.unsent_tokens = [0] * len(self.outer.fragments)
