"""Drives synchronous training: one quorum, the microbatches, one all-reduce and one update for each step."""

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

from outlast.core.engine.engine import Engine
from outlast.core.engine.rescaling import reduce_in_range
from outlast.core.engine.step_plan import StepAbandoned, StepPlan
from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.events import kinds, to_ranges
from outlast.core.parallel.devices import DeviceTimer, synchronize
from outlast.core.replication.batch_summaries import SummaryExchange
from outlast.core.replication.connection import Connection
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.protocol_driver import ProtocolDriver, TrainingEffect
from outlast.core.replication.transfer.client import FetchedPayload


class SynchronousDriver(ProtocolDriver):
    """Runs the protocol for synchronous steps. A step stays open through any number of failed attempts.

    Attributes:
        step_lineage: The lineage of the state with which the open step began.
    """

    def __init__(self, engine: Engine, connection: Connection, perform: Callable[[effects.Effect], Any]) -> None:
        super().__init__(engine, connection, perform)
        self.step_lineage = ""
        self._summaries = SummaryExchange(engine, connection)
        self._pending_state: tuple[effects.FetchState, FetchedPayload, float] | None = None
        """A peer's state that arrived in the middle of a step, and is loaded after it."""
        self._had_peers_at = -math.inf
        """The number of committed steps when a peer last took part in an attempt."""

    def _train(self, effect: TrainingEffect) -> Iterator[StepPlan]:
        plan = StepPlan(self._tasks, self.engine.step + 1, is_replay=isinstance(effect, effects.ApplyUpdate))
        if not plan.is_replay:
            self.step_lineage = self.connection.protocol.lineage
        yield plan
        if self._pending_state:
            self._result = self.connection.recovery.load_state(*self._pending_state)
            self._pending_state = None
        elif plan.totals:
            self._result = self._after_update(plan)

    def _next_effect(self) -> effects.Effect | None:
        effect = super()._next_effect()
        if isinstance(effect, effects.FetchUpdate):  # the step that replays it begins with this lineage
            self.step_lineage = effect.lineage
        return effect

    def _tasks(self, plan: StepPlan) -> Iterator[Task]:
        """Yield the microbatches that this rank computes in a step, until the gradient is all-reduced.

        If a peer fails, they include a share of that peer's microbatches.
        """
        self.connection.protocol.record_items(plan.items_hash)
        while isinstance(self.effect, effects.ExchangeSummaries | effects.Compute):
            if isinstance(self.effect, effects.Compute):
                yield from self._attempt(self.effect, plan)
            else:
                self._result = self._summaries.perform(self.effect)
            is_running = yield from self._advance_within_step(plan)
            if not is_running:
                return  # a stop was requested, and there is no time to finish the step
            if self._pending_state:
                plan.skipped = "this group fell too far behind: it continues with a peer's state"
                plan.peer_metadata = self._pending_state[1].metadata
                return
        assert isinstance(self.effect, effects.ApplyUpdate)
        self._commit(self.effect, plan)

    def _attempt(self, effect: effects.Compute, plan: StepPlan) -> Iterator[Task]:
        """Yield this rank's tasks in one attempt at a step, and set the result for the protocol."""
        engine = self.engine
        attempt = self.connection.protocol.plan
        overlaps = self.handler.begin_attempt(effect)
        if attempt is None or len(attempt.active) > 1:  # without a plan, this group has just healed
            self._had_peers_at = engine.step
        engine.workload.prefetch(effect.microbatches)
        plan.hashed_indices = effect.hashed
        plan.gradient_hashes = {}
        engine.clear_gradients()  # a failed attempt may have left some

        splitting = self.connection.splitting
        for task in chain(splitting.warm_up(attempt, effect, plan), splitting.compute_out_of_order(effect, plan)):
            with self._timed(task, {}):
                yield task
        if attempt and attempt.only_checks and splitting.is_checking_order:
            effect = replace(effect, microbatches=effect.microbatches[:2])
        for index in effect.rechecks:
            task = Task(index, TaskKind.RECHECK)
            with self._timed(task, {}):
                yield task
        try:
            self._result = yield from self._compute_assigned(effect, plan, overlaps)
        except StepAbandoned:
            self._result = Failed("this group was asked to stop")

    def _compute_assigned(
        self, effect: effects.Compute, plan: StepPlan, overlaps: bool
    ) -> Generator[Task, None, effects.Computed]:
        """Yield this rank's share of an attempt's microbatches, and return the result for the protocol."""
        accumulator = self.engine.workload.accumulator
        if effect.transfers and (exchange := self.connection.collectives.early_exchange(self.connection.plan)):
            accumulator.send_pieces_early(exchange, effect.transfers)
        durations_us = yield from self._compute(effect.microbatches, overlaps, may_abandon=True)
        # Folding may have made the hashes wrong. Pieces that have left must stay until the all-reduce rejects them.
        if effect.hashed and accumulator.reduction.is_invalid and not effect.transfers:
            accumulator.rescale(accumulator.ranges.limits)  # discards the sums, and keeps the ranges
            yield from plan.redo(self._compute(sorted({*self.connection.protocol.held, *effect.microbatches})))
        if effect.checks_order:
            self.connection.splitting.compare_order()
            self.connection.protocol.split = self.connection.splitting.describe()
        hashes = self._gather_hashes(plan) if effect.hashed or effect.rechecks else {}
        self._summaries.finish_attempt()
        sizes: tuple[int, ...] = ()
        if batches := self.engine.workload.batches:  # a microbatch without a batch says nothing about the pace
            durations_us = {index: us for index, us in durations_us.items() if batches.size_of(index)}
            sizes = tuple(map(batches.size_of, durations_us))
        return effects.Computed(effect.microbatches, tuple(durations_us.values()), hashes, sizes)

    def _compute(
        self, indices: Sequence[int], overlaps: bool = False, may_abandon: bool = False
    ) -> Generator[Task, None, dict[int, float]]:
        """Yield this rank's share of the microbatches in `indices`. Return the microseconds that each took.

        If `overlaps` is set, the all-reduce may start during the last one that has a gradient. With `may_abandon`, a
        stop may raise `StepAbandoned`.
        """
        engine = self.engine
        collectives = self.connection.collectives
        accumulator = engine.workload.accumulator
        tasks = engine.rank_tasks(indices)
        timers = dict[int, DeviceTimer]()
        last = next((task for task in reversed(tasks) if task.kind is not TaskKind.VALIDATE), None)
        for task in engine.while_in_time(tasks) if may_abandon else tasks:
            may_overlap = overlaps and task is last
            accumulator.allow_overlap(collectives.background(self.connection.plan) if may_overlap else None)
            with self._timed(task, timers, self._summaries.read_s.get(task.index, 0.0)):
                yield task
        accumulator.allow_overlap(None)
        with self.connection.heartbeat.microbatch(collectives.deadlines.microbatch_s(0)):
            if tasks:
                synchronize(engine.ranks.device)  # so that the timers can be read
            engine.join_ranks()  # another rank may have one more microbatch
        read_s = self._summaries.read_s
        return {index: 1e6 * (read_s.get(index, 0.0) + timer.elapsed_s()) for index, timer in timers.items()}

    def _gather_hashes(self, plan: StepPlan) -> dict[int, int]:
        """Merge the ranks' gradient hashes, and record their summaries. The lowest rank takes precedence."""
        self.engine.reproducibility.share_nondeterminism()  # the quorum after a mismatch must know the cause
        texts = {
            index: summary.encode()
            for index, summary in plan.summaries.items()
            if self.engine.reproducibility.allows_rounding
        }
        own = [[index, value, texts.get(index)] for index, value in plan.gradient_hashes.items()]
        merged = {index: rest for rows in reversed(self.engine.ranks.all(own)) for index, *rest in rows}
        self.connection.protocol.record_summaries({index: text for index, (_, text) in merged.items() if text})
        return {index: value for index, (value, _) in merged.items()}

    def _advance_within_step(self, plan: StepPlan) -> Generator[Task, None, bool]:
        """Perform the protocol's requests until it needs the training loop again. Return False if it has ended.

        Within a step the state must not change, so a peer's state is fetched now and loaded after the step.
        """
        while effect := self._next_effect():
            self._release_events_before(effect)
            match effect:
                case effects.ExchangeSummaries() | effects.Compute() | effects.ApplyUpdate():
                    return True
                case effects.AllReduce():
                    self._result = yield from self._all_reduce(effect, plan)
                case effects.FetchState():
                    fetched = self.connection.recovery.fetch_state(effect)
                    if not isinstance(fetched, Failed):
                        self._pending_state = (effect, *fetched)
                        self._result = None
                        return True
                    self._result = fetched
                case effects.HashState():
                    self._result = ""  # the top of a script's loop body may have changed the state
                case _:
                    self._result = self._perform(effect)
        return False

    def _all_reduce(self, effect: effects.AllReduce, plan: StepPlan) -> Generator[Task, None, Any]:
        """All-reduce the gradient, and return the result. If the fixed-point range changes, yield the tasks again.

        To the protocol, those repetitions are one long all-reduce.
        """
        protocol = self.connection.protocol

        def recompute() -> Iterator[Task]:
            nonlocal effect
            plan.gradient_hashes = {}
            yield from plan.redo(self._compute(sorted(protocol.held)))
            if plan.hashed_indices and not self.engine.workload.accumulator.reduction.is_invalid:
                effect = protocol.on_recomputed(self._gather_hashes(plan))

        return (yield from reduce_in_range(self.engine, lambda: self._perform(effect), recompute))

    def _commit(self, effect: effects.ApplyUpdate, plan: StepPlan) -> None:
        """Give the training loop the step's totals, whether they were all-reduced or fetched from a peer."""
        engine = self.engine
        accumulator = self.engine.workload.accumulator
        plan.is_replay = not effect.key
        plan.totals = totals = self.handler.replay_totals() if plan.is_replay else self.handler.totals
        accumulator.commit(totals)
        if not plan.is_replay:
            plan.commit_fields = self._commit_fields(effect)
        self.connection.step_recovery.before_update(totals, has_peers=self._had_peers_at >= engine.step - 1)

    def _commit_fields(self, effect: effects.ApplyUpdate) -> kinds.PeerFields:
        """Return what the `commit` event says about the groups."""
        trained_by = {
            name: to_ranges(index for index in indices if not self.engine.schedule.is_validation(index))
            for name, indices in effect.assignment.items()
        }
        fields: kinds.PeerFields = {
            "key": effect.key,
            "by": trained_by,
            "lineage": effect.lineage,
            "gradient": self.handler.gradient_hash,
        }
        if checks := self.connection.plan.checks:
            fields["checked"] = len(checks)
        return fields

    def _after_update(self, plan: StepPlan) -> effects.UpdateApplied:
        """Finish a step whose weight update the training loop has applied, and return the result for the protocol."""
        recovery = self.connection.step_recovery
        items = self.connection.links.items
        seconds = self._stop_step_clock()
        if plan.is_replay:
            recovery.finish_replay()
            items.forget(self.engine.step, None)
            return effects.UpdateApplied(seconds, update_hash=plan.update_hash, values=plan.describe_update())
        recovery.keep_update(self.handler.previous_lineage, plan)
        items.forget(self.engine.step, recovery.first_kept_step)
        return effects.UpdateApplied(seconds, recovery.first_kept_step)
