"""The coordinator of a group with peers. It performs the effects that the protocol requests, and reports the outcomes.

Every rank drives its own copy of the protocol with the same inputs: rank 0 talks to the lighthouse for all, and the
ranks agree on each outcome before the protocol sees it.
"""

# pyright: reportIncompatibleVariableOverride=false

import math
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from itertools import chain, compress
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
import xxhash

from outlast.config import lighthouse_address
from outlast.config.launch_context import launch_context
from outlast.config.timeouts import Timeouts
from outlast.engine.core import Engine
from outlast.engine.interfaces import Coordinator
from outlast.engine.rescaling import reduce_in_range
from outlast.engine.step_plan import StepAbandoned, StepPlan
from outlast.engine.tasks import Task, TaskKind
from outlast.errors import UserError
from outlast.events import has_events, is_progress_lost, last_commit, rollback_log, seconds_since, to_ranges
from outlast.gradients import side_values
from outlast.gradients.exchange import AttemptInfo, Exchange
from outlast.gradients.interface import Totals, mean_gradient_hash
from outlast.gradients.pieces import CannotSplitError
from outlast.parallel.devices import check_nccl, synchronize
from outlast.replication.deadlines import set_hang_limits
from outlast.replication.join_declaration import make_rules, with_shares
from outlast.replication.lighthouse.client import LighthouseError
from outlast.replication.lighthouse.heartbeat import Heartbeat
from outlast.replication.peer_links import bucket_links, direct_links, open_bucket
from outlast.replication.protocol import effects
from outlast.replication.protocol.decisions import Attempt, Finish
from outlast.replication.protocol.effects import Failed
from outlast.replication.protocol.history import ROOT_LINEAGE, History
from outlast.replication.protocol.quorum import next_lineage
from outlast.replication.protocol.replica import Replica
from outlast.replication.protocol.state_machine import StepStateMachine
from outlast.replication.quorum_client import LighthouseConnection, QuorumClient
from outlast.replication.quorum_warnings import QuorumWarnings
from outlast.replication.recovery import Recovery
from outlast.replication.share_splitting import ShareSplitting
from outlast.replication.state_loader import has_custom_update
from outlast.replication.transfer.client import FetchedPayload
from outlast.state.checkpoint.state_dict import copy_state, fast_digest
from outlast.state.storage.checkpoint_files import checkpoints_dir, is_complete
from outlast.utils.atomic_fs import writer_progress
from outlast.utils.background import run_briefly

if TYPE_CHECKING:
    from outlast.semisync.strategy import RoundTotals, SemiSync

T = TypeVar("T")

MAX_VALUES = 50
"""How many plain values of the state a quorum request quotes, for error messages. It has short hashes of the others."""
STATE_CHANGING_EFFECTS = (
    effects.Compute,
    effects.ApplyUpdate,
    effects.DropGradients,
    effects.FetchState,
    effects.ReplayRound,
)
"""The effects that change the training state of a semi-synchronous group."""


class ReplicatedCoordinator(Coordinator):
    """A `Coordinator` that shares each training step with other replica groups, and recovers from their failures.

    Attributes:
        replica: The protocol's driver. None until the first step is requested.
        effect: The effect that the protocol has requested last.
        totals: The totals of the step that was all-reduced or fetched last.
    """

    replica: Replica | None = None
    effect: effects.Effect
    totals: Totals

    def __init__(self, engine: Engine) -> None:
        ft = engine.config.fault_tolerance
        check_nccl(ft.process_group, engine.ranks.device)
        self.engine, self.ranks, self.timeouts = engine, engine.ranks, Timeouts.from_config(ft)
        self.name = f"g{ft.replica_id}:{engine.events.common['life']}"
        self._history = History()
        """As it was loaded last. Once the protocol runs, that has the current one."""
        self._pending_state: tuple[effects.FetchState, FetchedPayload, float] | None = None
        """A peer's state that arrived in the middle of a step, and is loaded after it."""
        self._result: Any = None
        """The outcome of `effect`, which is sent to the protocol next."""
        self._deferred: effects.Effect | None = None
        """An effect that the protocol has requested during an inner step, and that is performed after it."""
        self._overlaps = False
        """Whether the current attempt's all-reduce may start during a backward pass, here or on a peer."""
        self._is_warm = False
        """Whether a microbatch has run. The first one's duration would make a restarted group idle as a straggler."""
        self._had_peers_at = -math.inf
        """The number of committed steps when a peer last took part in an attempt."""
        self._step_began_at = 0.0
        self._previous_lineage = self._gradient_hash = ""
        self._step_lineage = ""
        """The lineage of the state with which the open step began."""
        self._hashed_names: dict[str, None] = {}
        """The tensors of all ranks whose hashes are summed. Pipeline stages differ in them."""
        self._warned_of_long_round = False
        self._warnings = QuorumWarnings(self.name, engine.log)

    @cached_property
    def _splitting(self) -> ShareSplitting:
        return ShareSplitting(self.engine)  # not in `__init__`, where the engine has no workload yet

    # The Coordinator interface ---------------------------------------------------------------------

    def __enter__(self) -> "ReplicatedCoordinator":
        """Wait until the lighthouse server is reachable."""
        self.heartbeat = Heartbeat.current
        self.lighthouse = LighthouseConnection(lighthouse_address(self.engine.config.fault_tolerance), self.timeouts)
        self.ranks.have_first(self.lighthouse.wait_until_ready, lambda: self.engine.stop.requested, "a lighthouse")
        has_bucket = self.engine.config.fault_tolerance.bucket
        self._bucket = open_bucket(self.engine, self.name, self.timeouts) if has_bucket else None
        return self

    def __exit__(self, error: object, *_: object) -> None:
        Heartbeat.current.stop()  # also if the run was rejected before `__enter__`
        if self.replica is None:
            return
        self.collectives.disconnect()
        self.engine.workload.accumulator.reduction.abort()
        if not error:
            self.membership.close()
            timeout_s = min(self.timeouts.phase, self.engine.stop.deadline - time.monotonic())
            self.recovery.close(timeout_s)

    @property
    def is_leader(self) -> bool:
        return self.replica is not None and self.replica.is_leader

    @property
    def writes_checkpoints(self) -> bool:
        return self.replica is not None and (self.replica.is_leader or self.replica.leads_run_dir)

    @property
    def leadership(self) -> tuple[str, tuple[str, ...]]:
        return (plan.leader, plan.active) if (plan := self._attempt) else ("", ())

    @property
    def final_leader(self) -> int | None:
        action = self.replica and self.replica.action
        return int(action.active[0][1:].partition(":")[0]) if isinstance(action, Finish) and action.active else None

    @property
    def num_groups(self) -> int:
        return len(plan.active) if (plan := self._attempt) else 1

    @property
    def num_exchanging_ranks(self) -> int:
        return plan.lanes if (plan := self._attempt) else self.ranks.size

    @property
    def position(self) -> tuple[int, int]:
        """This group's index among those that committed the current step together, and their number.

        It is (0, 1) in a replayed step and in a local step of semi-synchronous training.
        """
        is_shared = self.engine.sync.is_synchronous and isinstance(self.effect, effects.ApplyUpdate) and self.effect.key
        return self.collectives.position if is_shared else (0, 1)

    def will_heal(self) -> bool:
        """Return whether a peer's state is certain to replace this group's initial weights.

        That is so if the run has committed several steps that it would never recompute from the start.
        """
        config, run_dir = self.engine.config, self.engine.run_dir
        is_irreplaceable = is_progress_lost(run_dir, config.checkpoint.enable)
        return self.ranks.first(is_irreplaceable and last_commit(run_dir, "round") > 1)

    def has_live_peers(self) -> bool:
        try:
            return self.lighthouse.client.leave(
                self.name, "starting", gone=False, timeout_s=self.timeouts.quorum_request
            )
        except LighthouseError:  # torchft's lighthouse lacks this call
            return False

    def relies_on_peers(self) -> bool:
        p = self.replica and self._protocol
        is_alone = self._attempt is not None and len(self._attempt.active) == 1  # so no peer could verify its update
        is_verified = p and not p.needs_snapshot and (is_alone or not p.first_update)
        is_fit = self.is_leader or (is_verified and self.engine.sync.is_synchronous)
        return not is_fit or (self.ranks.rank == 0 and bool(run_briefly(self.has_live_peers, self.timeouts.heartbeat)))

    def is_serving_state(self) -> bool:
        return self.replica is not None and isinstance(self.recovery, Recovery) and self.recovery.is_serving_state()

    def on_store_outage(self) -> None:
        if launch_context.plan.is_in_pool:  # where this group may wait long, and only one host finishes in any case
            self.heartbeat.stop("its store is unavailable")

    def report_update(self, plan: StepPlan) -> None:
        assert self.replica is not None
        values = [*plan.update_values.items()]
        self.replica.record_update_outcome(plan.update_hash, dict(values[:MAX_VALUES]))
        hashed = {name: xxhash.xxh32_hexdigest(text.encode())[:4] for name, text in values[MAX_VALUES:]}
        self._publish_tensor_hashes({**hashed, **plan.tensor_hashes})

    def copy_leader_state(self, values: str) -> bool:
        from outlast.replication.leader_copy import receive_leader_state  # only mixed hardware needs it

        engine, plan = self.engine, self._plan
        if len(plan.active) == 1:
            return True
        tensors, leader, buffer = (
            engine.replicated_tensors(),
            plan.active.index(plan.leader),
            engine.checkpoints.writer.buffer,
        )
        own, result = int(self._hash_state()[:15], 16), None
        if self.position[1] > 1:
            result = self.exchange(
                lambda peers: receive_leader_state(peers, leader, tensors, own, values, buffer, self.ranks.device),
                max(map(len, plan.assignment.values())),
            )
        state_hash, received = result or (own, {})
        if received:  # only now, so that a failure never leaves a mixture of two states
            copy_state(tensors, received, "the leader's state")
        assert self.replica is not None
        has_state = result is not None or plan.leader == self.name
        self.replica.record_copy(str(state_hash), has_failed=not has_state)
        return has_state

    def end_run(self) -> None:
        if self.replica:
            self._protocol.end_at(self.engine.step)

    def metadata(self) -> dict[str, Any]:
        return (self._protocol.history if self.replica else self._history).metadata()

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        self._history = History.from_metadata(metadata, self.engine.step)
        if self.replica:
            self._protocol.load_history(self._history, self._changed_at)
        if self.replica and self.engine.sync.is_synchronous:
            self._protocol.rules = with_shares(self._protocol.rules, self.engine)

    @property
    def _changed_at(self) -> int:
        return max((step for step, *_ in self.engine.changes), default=0)

    @contextmanager
    def busy(self, reason: str = "", timeout_s: float | None = None) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(self.heartbeat.phase(self.timeouts.phase))
            if reason:
                stack.enter_context(self.heartbeat.away(reason, self.timeouts.join if timeout_s is None else timeout_s))
            yield

    def divide(self, name: str, count: int, results: dict[int, bytes]) -> Generator[int | None]:
        ranks, engine = self.ranks, self.engine
        if not (is_shared := name and engine.sync.is_synchronous):
            claimed = (item for item in range(count))
        elif ranks.rank == 0:
            weights = f"{self._step_lineage} {engine.plan.totals.hash if engine.plan and engine.plan.totals else ''}"
            claimed = self.items.divide((engine.step + 1, f"{name} {weights}", count), self._protocol.peers, results)
        else:
            claimed = (None for _ in ())
        with closing(claimed):
            while (item := ranks.first(next(claimed, count))) != count:
                with self.heartbeat.microbatch(math.inf):  # items vary too much for a limit from earlier ones
                    yield item
        if is_shared and ranks.size > 1:
            joined = side_values.join([results[item] for item in range(count)]) if ranks.rank == 0 else b""
            results.update(enumerate(side_values.split(ranks.all_bytes(joined)[0])))

    def exchange(self, work: Callable[[Exchange], T], microbatches: int) -> T | None:
        return self.collectives.exchange(work, microbatches)

    def submit(self, work: Callable[[Exchange], T]) -> Future[T] | None:
        plan = self._attempt
        return self.collectives.submit(work, plan) if plan and plan.exchange else None

    def __iter__(self) -> Iterator[StepPlan]:
        """Yield a plan for each step that this group trains, or replays to catch up with its peers."""
        self._effects, engine = self.join().run(), self.engine
        while self._advance_protocol():
            self._step_began_at = self._step_began_at or time.perf_counter()
            if not engine.sync.is_synchronous:
                yield from self._continue_round(cast("SemiSync", engine.sync))
                continue
            plan = StepPlan(self.tasks, engine.step + 1, is_replay=isinstance(self.effect, effects.ApplyUpdate))
            self._step_lineage = self._step_lineage if plan.is_replay else self._protocol.lineage
            yield plan
            if self._pending_state:
                self._result, self._pending_state = self.recovery.load_state(*self._pending_state), None
            elif plan.totals:
                self._result = self.after_update(plan)
        is_finished = engine.step == engine.total_steps
        if is_finished and engine.config.checkpoint.enable and self.writes_checkpoints:
            self.perform(effects.SaveCheckpoint())  # now, because the user's code after the loop may change the model
        if engine.has_next_step():
            engine.stop.requested = True  # the peers have finished without this group
        if not is_finished:
            self.heartbeat.stop("stopped as asked")  # peers needn't wait for this group's checkpoint

    # A synchronous step ----------------------------------------------------------------------------

    def tasks(self, plan: StepPlan) -> Iterator[Task]:
        """Yield the microbatches that this rank computes in a step, until the gradient is all-reduced.

        If a peer fails, they include a share of that peer's microbatches.
        """
        engine, accumulator = self.engine, self.engine.workload.accumulator
        self._protocol.record_items(plan.items_hash)
        while isinstance(effect := self.effect, effects.Compute):
            self._begin_attempt(effect)
            engine.workload.prefetch(effect.units)
            plan.hashed_indices, plan.gradient_hashes = effect.hashed, {}
            engine.clear_gradients()  # a failed attempt may have left some
            for task in self._splitting.compute_out_of_order(effect, plan):
                with self._timed(task, []):
                    yield task
            for index in effect.rechecks:
                with self._timed(task := Task(index, TaskKind.RECHECK), []):
                    yield task
            try:
                self._result = yield from self._compute_assigned(effect, plan)
            except StepAbandoned:
                self._result = Failed("this group was asked to stop")
            if not (yield from self._advance_within_step(plan)):
                return  # a stop was requested, and there is no time to finish the step
            if self._pending_state:
                plan.skipped = "this group fell too far behind: it continues with a peer's state"
                return
        assert isinstance(effect, effects.ApplyUpdate)
        plan.is_replay = not effect.key
        plan.totals = self.totals = accumulator.replay(self.totals) if plan.is_replay else self.totals
        accumulator.commit(self.totals)
        if not plan.is_replay:
            by = {
                name: to_ranges(i for i in held if not engine.is_validation(i))
                for name, held in effect.assignment.items()
            }
            checked = {"checked": len(self._plan.checks)} if self._plan.checks else {}
            hashes = {"lineage": effect.lineage, "gradient": self._gradient_hash}
            plan.commit_fields = {"key": effect.key, "by": by, **hashes, **checked}
        self._step_recovery.before_update(self.totals, has_peers=self._had_peers_at >= engine.step - 1)

    def _compute_assigned(self, effect: effects.Compute, plan: StepPlan) -> Generator[Task, None, effects.Computed]:
        """Yield this rank's share of an attempt's microbatches, and return the result for the protocol."""
        accumulator = self.engine.workload.accumulator
        durations_us = yield from self._compute(effect.units, self._overlaps, may_abandon=True)
        if effect.hashed and accumulator.reduction.is_invalid:  # folding has made the hashes wrong
            accumulator.rescale(accumulator.ranges.limits)  # discards the sums, and keeps the ranges
            yield from plan.redo(self._compute(sorted({*self._protocol.held, *effect.units})))
        self._splitting.compare_order()
        hashes = self._gather_hashes(plan) if effect.hashed or effect.rechecks else {}
        return effects.Computed(effect.units, tuple(durations_us), hashes)

    def _begin_attempt(self, effect: effects.Compute) -> None:
        """Tell the accumulator what its all-reduce needs to know of the current attempt."""
        p, reduction = self._protocol, self.engine.workload.accumulator.reduction
        reduction.begin_attempt(AttemptInfo(p.expected_seal, len(p.rollbacks), self.collectives.link_rate(), p.seal))
        self._overlaps = effect.overlaps and reduction.can_overlap
        if p.plan is None or len(p.plan.active) > 1:  # without a plan, this group has just healed
            self._had_peers_at = self.engine.step

    def _compute(
        self, indices: Sequence[int], overlaps: bool = False, may_abandon: bool = False
    ) -> Generator[Task, None, list[float]]:
        """Yield this rank's share of the microbatches in `indices`. Return the microseconds that each took.

        If `overlaps` is set, the all-reduce may start during the last one that has a gradient. With `may_abandon`, a
        stop may raise `StepAbandoned`.
        """
        accumulator = self.engine.workload.accumulator
        tasks, durations_us = self.engine.rank_tasks(indices), list[float]()
        last = next((task for task in reversed(tasks) if task.kind is not TaskKind.VALIDATE), None)
        for task in self.engine.while_in_time(tasks) if may_abandon else tasks:
            accumulator.allow_overlap(self.collectives.background(self._plan) if overlaps and task is last else None)
            with self._timed(task, durations_us):
                yield task
                if task is tasks[-1]:
                    synchronize(self.ranks.device)  # so that the device's time is included
        accumulator.allow_overlap(None)
        with self.heartbeat.microbatch(self.collectives.deadlines.microbatch_s(0)):  # another rank may have one more
            self.engine.join_ranks()
        return durations_us

    def _gather_hashes(self, plan: StepPlan) -> dict[int, int]:
        """Merge the ranks' gradient hashes, and record their summaries. The lowest rank takes precedence."""
        self.engine.share_nondeterminism()  # the quorum after a mismatch must know the cause
        texts = {index: summary.encode() for index, summary in plan.summaries.items() if self.engine.allows_rounding}
        own = [[index, value, texts.get(index)] for index, value in plan.gradient_hashes.items()]
        merged = {index: rest for rows in reversed(self.ranks.all(own)) for index, *rest in rows}
        self._protocol.record_summaries({index: text for index, (_, text) in merged.items() if text})
        return {index: value for index, (value, _) in merged.items()}

    def _advance_within_step(self, plan: StepPlan) -> Generator[Task, None, bool]:
        """Advance the protocol in the middle of a step, and return False if it has ended.

        To the protocol, the repetitions for another fixed-point range are one long all-reduce.
        """

        def recompute() -> Iterator[Task]:
            plan.gradient_hashes = {}
            yield from plan.redo(self._compute(sorted(self._protocol.held)))
            if plan.hashed_indices and not self.engine.workload.accumulator.reduction.is_invalid:
                self.effect = self._protocol.on_recomputed(self._gather_hashes(plan))

        while (continues := self._advance_protocol(within_step=True)) and isinstance(self.effect, effects.AllReduce):
            self._result = yield from reduce_in_range(self.engine, lambda: self.perform(self.effect), recompute)
        return continues

    @contextmanager
    def _timed(self, task: Task, durations_us: list[float]) -> Iterator[None]:
        """Watch the enclosed microbatch for hangs, and add its duration to `durations_us` if it is typical."""
        deadlines, started_at = self.collectives.deadlines, time.perf_counter()
        with self.heartbeat.microbatch(deadlines.microbatch_s(task.index), step=self._protocol.step):
            yield
        seconds = time.perf_counter() - started_at
        deadlines.record(task.index, seconds)
        if task.kind is not TaskKind.VALIDATE and (self._is_warm or self.engine.workload.warms_up):
            durations_us.append(1e6 * seconds)
        self._is_warm |= task.kind is TaskKind.TRAIN

    def after_update(self, plan: StepPlan) -> effects.UpdateApplied:
        """Finish a step whose weight update the training loop has applied, and return the result for the protocol."""
        seconds, self._step_began_at = seconds_since(self._step_began_at), 0.0
        if plan.is_replay:
            self._step_recovery.finish_replay()
            self.items.forget(self.engine.step, None)
            return effects.UpdateApplied(seconds, update_hash=plan.update_hash, values=plan.update_values)
        self._step_recovery.keep_update(self._previous_lineage, plan)
        self.items.forget(self.engine.step, self.recovery.first_kept_step)
        return effects.UpdateApplied(seconds, self.recovery.first_kept_step)

    # A semi-synchronous round ----------------------------------------------------------------------

    def _continue_round(self, sync: "SemiSync") -> Iterator[StepPlan]:
        """Yield this group's local steps of a semi-synchronous round, or commit the round once it is all-reduced."""
        effect = self.effect
        if isinstance(effect, effects.Compute):
            yield from self._inner_steps(sync, effect)
            return
        assert isinstance(effect, effects.ApplyUpdate)
        self.recovery.before_round(cast("RoundTotals", self.totals).fragment_mean)
        sent, received = self.collectives.take_traffic()
        fields = {"key": effect.key, "lineage": effect.lineage, "previous": self._previous_lineage}
        by = {name: to_ranges(indices) for name, indices in effect.assignment.items()}
        sync.commit(
            self.totals, by=by, machines=self._plan.machines, **fields, sent_bytes=sent, received_bytes=received
        )
        del self.totals  # the mean is as large as the fragment
        self.recovery.keep_round(self._protocol.step - 1, self._previous_lineage)
        self._warn_of_long_round()
        seconds, self._step_began_at = seconds_since(self._step_began_at), 0.0
        self._result = effects.UpdateApplied(seconds, self.recovery.first_kept_step, sync.work)

    def _inner_steps(self, sync: "SemiSync", effect: effects.Compute) -> Iterator[StepPlan]:
        """Yield this group's inner steps, and report them to the protocol."""
        self.collectives.round_began_at = time.monotonic()
        computed_before, began_at = sync.num_computed, time.perf_counter()

        def result() -> effects.Computed:
            computed = sync.num_computed - computed_before
            mean_us = computed and 1e6 * (time.perf_counter() - began_at) / computed  # including the updates
            return effects.Computed(effect.units[:computed], (mean_us,) * computed)

        round_size = sum(map(len, self._plan.assignment.values()))
        yield from sync.inner_steps(
            effect.units, lambda task: self._timed(task, []), round_size, lambda: self._exchange_within_step(result())
        )
        self._result = result()

    def _exchange_within_step(self, computed: effects.Computed) -> "RoundTotals | None":
        """Advance the protocol while a round's last step is open, as far as that leaves the training state unchanged.

        Return the round's totals if its commit comes next.
        """
        self._result = computed
        while effect := self._next_effect():
            if isinstance(effect, effects.Compute) and not effect.units:  # a retry only repeats the exchange
                self.collectives.round_began_at, self._result = time.monotonic(), effects.Computed((), ())
            elif isinstance(effect, STATE_CHANGING_EFFECTS):
                self._deferred = effect
                return cast("RoundTotals", self.totals) if isinstance(effect, effects.ApplyUpdate) else None
            else:
                self._result = self.perform(effect)
        return None

    def _warn_of_long_round(self) -> None:
        """Warn once if a semi-synchronous round takes longer than torchft's lighthouse waits for a busy group.

        outlast's lighthouse waits for any live group.
        """
        seconds, limit_s = time.monotonic() - self.collectives.round_began_at, self.timeouts.busy_member
        if seconds > limit_s and not (self.lighthouse.client.remembers or self._warned_of_long_round):
            self._warned_of_long_round = True
            self.engine.log(
                f"warning: a semi-synchronous round took {seconds:.0f} s, but torchft's lighthouse waits only "
                f"{limit_s:g} s, so rejoining peers may continue without this group, which then loses the round; use "
                "`outlast lighthouse`, raise fault_tolerance.join_timeout_ms, or set fault_tolerance.sync_seconds"
            )

    # Effects ---------------------------------------------------------------------------------------

    def _advance_protocol(self, within_step: bool = False) -> bool:
        """Perform the protocol's requests until one needs the training loop, such as computing microbatches.

        Return False if the protocol has ended.

        Within a step the state must not change, so a peer's state is fetched now and loaded after the step.
        """
        while effect := self._next_effect():
            if isinstance(effect, effects.FetchState | effects.FetchUpdate):  # the peers have committed the step
                self.engine.release_events()
            if isinstance(effect, effects.Compute | effects.ApplyUpdate):
                return True
            if within_step and isinstance(effect, effects.AllReduce):
                return True
            if within_step and isinstance(effect, effects.FetchState):
                self._result = fetched = self.recovery.fetch_state(effect)
                if not isinstance(fetched, Failed):
                    self._pending_state, self._result = (effect, *fetched), None
                    return True
            elif within_step and isinstance(effect, effects.HashState):
                self._result = ""  # the top of a script's loop body may have changed the state
            else:
                self._result = self.perform(effect)
        return False

    def _next_effect(self) -> effects.Effect | None:
        """Send the last effect's result to the protocol, and return its next request, or None if it has ended."""
        if self._deferred:
            self.effect, self._deferred = self._deferred, None
            return self.effect
        self.engine.note_nondeterminism(self._protocol.rules.nondeterminism, self._protocol.has_found_rounding)
        self._protocol.record_nondeterminism(self.engine.nondeterminism)
        try:
            self.effect = self._effects.send(self._result)
        except StopIteration:
            return None
        except UserError as e:  # the protocol has rejected this group
            e.args = (f"{e}{self.engine.gpu_difference}",)
            raise
        return self.effect

    def perform(self, effect: effects.Effect) -> Any:
        """Perform a protocol request that doesn't need the training loop, such as a quorum, and return its result."""
        engine, checkpoints = self.engine, self.engine.checkpoints
        match effect:
            case effects.PollStatus():
                return self._poll()
            case effects.HashState(always):
                with self.heartbeat.phase(self.timeouts.phase):
                    return self._hash_state() if always or checkpoints.is_due(engine.step) else ""
            case effects.SaveCheckpoint():
                with self.heartbeat.phase(self.timeouts.phase):
                    checkpoints.maybe_save(engine.step, self.writes_checkpoints, engine.checkpoint_state, verified=True)
            case effects.SharesRunDir(members):
                return self.ranks.first(any(has_events(engine.run_dir, member) for member in members))
            case effects.ScanCheckpoints():
                with self.heartbeat.phase(self.timeouts.phase):
                    newest = checkpoints.loader.newer_step(engine.step)
                return effects.CheckpointScan(
                    newest, self.ranks.first(bool(writer_progress(checkpoints_dir(engine.run_dir))))
                )
            case effects.FindCheckpoints(steps):
                return checkpoints.loader.newest_until(steps) if self.ranks.rank == 0 else ()
            case effects.Sleep(seconds):
                time.sleep(seconds)
            case effects.SetAway(reason):
                self._away.close()
                if reason:
                    self._away.enter_context(self.heartbeat.away(reason))
            case effects.RequestQuorum():
                return self.quorums.request(effect)
            case effects.Connect():
                return self.collectives.connect(effect, self._plan)
            case effects.Disconnect():
                self.collectives.disconnect()
            case effects.Barrier():
                self.collectives.barrier(self._plan)
            case effects.ServeState():
                return self.recovery.serve(self._protocol.step, self._protocol.lineage, effect)
            case effects.DropGradients():
                engine.discard()
            case effects.AllReduce():
                return self._reduce(effect)
            case effects.FetchState():
                return self.recovery.heal(effect)
            case effects.FetchUpdate():
                self._step_lineage = effect.lineage
                if isinstance(fetched := self._step_recovery.fetch_update(effect), Failed):
                    return fetched
                result, self.totals = fetched
                return result
            case effects.ReplayRound():
                return self.recovery.replay_round(effect)
            case effects.Emit(kind, fields):
                self.emit(kind, fields)
            case effects.ReportWaiting(reason):
                self.quorums.log_waiting(reason)
            case effects.ReportSuspects(suspects):
                checkpoints.suspects.report(suspects)
            case effects.LogRollback(key, step):
                logged_at = time.time() if step < self._protocol.step else 0.0
                checkpoints.record_rollback(rollback_log.Rollback(key, step, logged_at))
            case _:
                raise AssertionError(effect)
        return None

    def _poll(self) -> effects.Status:
        """Return the time, and whether the group must stop or the run is done, as agreed between the ranks."""
        engine, stop = self.engine, self.engine.stop
        status = [time.monotonic(), stop.requested, stop.must_abandon_step(), self.ranks.rank == 0 and engine.is_done()]
        status.append(engine.checkpoints.loader.stored_step > engine.step)
        clocks, stopping, late, done, overtaken = zip(*self.ranks.all(status), strict=True)
        saved_step, digest = engine.checkpoints.saved_step, engine.digests.get(engine.step, "")
        return effects.Status(clocks[0], any(stopping), any(late), done[0], saved_step, overtaken[0], digest)

    def _reduce(self, effect: effects.AllReduce) -> effects.AllReduced | effects.CannotSplit | Failed:
        began_at = time.perf_counter()
        try:
            result = self.collectives.reduce(effect, self._plan, self._overlaps)
        except CannotSplitError as e:
            self._splitting.reject(str(e))
            return effects.CannotSplit()
        finally:
            self._protocol.split = self._splitting.describe(self.collectives.expected_rate())
        if isinstance(result, Failed):
            return result
        # Without this group's time, a restarted peer doesn't warn again.
        took_us = 0 if self._warnings.warned_of_exchange else round(1e6 * seconds_since(began_at))
        self.totals, self._previous_lineage, by_tensor = result, self._protocol.lineage, dict[str, str]()
        self.awaits_verification = self.replica is not None and self.replica.needs_verification
        seal, step_hash = self.recovery.hash_step(self._protocol.step, result.hash, result.seal, by_tensor)
        self._gradient_hash = mean_gradient_hash(step_hash.split()[::2])  # the others hash the state
        if not has_custom_update(self.engine):  # which `report_update` hashes
            self._publish_tensor_hashes(by_tensor)
        reasons = () if self.engine.sync.is_synchronous else cast("RoundTotals", result).fragment_mean.verdict.reasons
        return effects.AllReduced(seal, step_hash, tuple(compress(self._plan.active, reasons)), took_us)

    def _hash_state(self) -> str:
        by_tensor, began_at = dict[str, str](), time.perf_counter()
        state_hash = fast_digest(self.engine.replicated_tensors(), self.ranks, by_tensor)
        self.hash_s = 2 * seconds_since(began_at)  # to announce a checkpoint, and to verify it
        self._publish_tensor_hashes(by_tensor)
        return state_hash

    def _publish_tensor_hashes(self, by_tensor: Mapping[str, str]) -> None:
        """Sum the ranks' hashes of each tensor, and pass the result to the protocol."""
        if not self._protocol.rules.reproducible:
            return
        sums = {name: 1 + int(text, 16) for name, text in by_tensor.items()}
        while self.ranks.size > 1:
            names = self._hashed_names
            own = [not sums.keys() <= names.keys(), *(sums.get(name, 0) for name in names)]
            self.ranks.sum_(totals := torch.tensor(own, dtype=torch.int64, device="cpu"))
            has_new_names, *found = totals.tolist()
            if not has_new_names:
                sums = {name: total for name, total in zip(names, found, strict=True) if total}
                break
            by_rank = self.ranks.all([*sums, *self.engine.replicated_tensors()])
            self._hashed_names = dict.fromkeys(sorted(chain.from_iterable(by_rank)))
        # A prime, so that equal terms lose no bits.
        self._protocol.record_tensor_hashes({name: f"{total % 65521:04x}" for name, total in sums.items()})

    def emit(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Write a protocol event to the run's event log, and log a line if it matters to the user."""
        engine = self.engine
        if kind == "checkpoint":  # a peer's, which a later start in this directory must know of unless it is here
            if self.ranks.rank == 0 and not is_complete(engine.run_dir, fields["step"]):
                engine.events.emit(kind, **fields)
            return
        if kind == "plan":
            self._splitting.on_plan(self._plan)
            self._warnings.inspect(self._plan.active, engine.step)
            self._warnings.inspect_exchange(self._plan, engine.config.fault_tolerance, self.ranks.device.type == "cuda")
            if engine.sync.is_synchronous and self._plan.exchange:
                longest = max(sum(not engine.is_validation(i) for i in each) for each in self._plan.assignment.values())
                microbatches = len(engine.rank_tasks(range(longest)))
                moves_terms = self._protocol.rules.share_size > 1 and not self._plan.is_split
                self._warnings.inspect_absence(self._plan, microbatches, moves_terms)
        common: dict[str, float] = {"step": engine.step + 1} if kind in ("plan", "retry") else {}
        if kind == "retry":
            common["seconds"] = seconds_since(self.quorums.requested_at)
        engine.events.emit(kind, **common, **fields)
        if kind == "heal":
            replayed, donors = fields["replayed"], ", ".join(sorted(fields["donors"]))
            copy = [f"healed from {donors}"] if fields["copied"] else []
            replay = [f"replayed {replayed} missed update{'s' * (replayed > 1)}"] if replayed else []
            engine.log(f"{' and '.join(copy + replay)} to step {engine.step}")
            engine.workload.restart_clock()

    @property
    def _protocol(self) -> StepStateMachine:
        assert self.replica is not None
        return self.replica.protocol

    @property
    def _step_recovery(self) -> Recovery:
        """The recovery of synchronous training, which never goes through a bucket."""
        assert isinstance(self.recovery, Recovery)
        return self.recovery

    @property
    def _attempt(self) -> Attempt | None:
        """The plan for the current attempt at a step, or None between attempts."""
        return self._protocol.plan if self.replica else None

    @property
    def _plan(self) -> Attempt:
        assert self._attempt is not None
        return self._attempt

    # Joining ---------------------------------------------------------------------------------------

    def join(self) -> Replica:
        """Prepare to train with peers: start this group's servers, set up the protocol, and warm up."""
        engine, timeouts = self.engine, self.timeouts
        if self.ranks.rank == 0:
            self._warnings.committed_step = last_commit(engine.run_dir)
        if self.ranks.rank == 0 and not rollback_log.last_rollback_time(engine.run_dir):  # it may have undone them all
            with suppress(LighthouseError):  # torchft's lighthouse lacks this call
                self._warnings.lighthouse_step = self.lighthouse.client.highest_step(self.name, timeouts.heartbeat)
        if self._bucket:
            links = bucket_links(engine, self.name, self.heartbeat, timeouts, self._bucket, lambda: self._protocol.step)
        else:
            links = direct_links(engine, self.name, self.heartbeat, timeouts)
        self._links = links  # its rendezvous store listens only as long as it is referenced
        self.membership, self.collectives = links.membership, links.collectives
        self.recovery, self.items = links.recovery, links.items
        self.quorums = QuorumClient(engine, self.name, self.lighthouse, links, self.heartbeat, timeouts)
        self._away = ExitStack()
        set_hang_limits(engine, self.name, self.heartbeat, timeouts)

        window = dict(self._history.window)
        if window == {0: ROOT_LINEAGE}:  # heterogeneous hosts may initialize differently
            if not engine.sync.is_synchronous:
                window = {0: cast("SemiSync", engine.sync).outer.hash()}
            elif engine.config.fault_tolerance.mixed_hardware:
                window = {0: fast_digest(engine.replicated_tensors(), self.ranks)}
            elif counts := engine.shares.counts:  # a group that was started with other ones heals
                window = {0: next_lineage(ROOT_LINEAGE, str(counts))}
        rules = make_rules(engine, self.name, links.address, links.store_address)
        compares_updates = has_custom_update(engine)
        protocol = StepStateMachine(rules, max(window), window, work=engine.sync.work, custom_loop=compares_updates)
        logged = {entry.machine: entry.step for entry in rollback_log.read_all(engine.run_dir)}
        logged = engine.checkpoints.loader.rollbacks if engine.config.checkpoint.enable else self.ranks.first(logged)
        protocol.load_history(self._history, self._changed_at, logged)
        protocol.split = self._splitting.describe(self.collectives.expected_rate())
        self.replica = replica = Replica(protocol, timeouts.quorum_request)
        if (step := max(engine.step, rules.floor)) < engine.total_steps:
            self._warm_up(step + 1)
        else:
            self.heartbeat.start(self.name)
        return replica

    def _warm_up(self, step: int) -> None:
        """Compute a first microbatch, which may be slow, before any peer depends on this group."""
        reason = "the first microbatch is slow here (data, compilation); other groups continue without this group"
        notice = threading.Timer(self.timeouts.join, self.quorums.log_waiting, [reason])
        notice.start()
        try:
            with self.heartbeat.away("computing its first microbatch"):
                with self.heartbeat.microbatch(self.timeouts.first_microbatch):
                    self.heartbeat.start(self.name)
                    self.engine.workload.warm_up(step)
        finally:
            notice.cancel()
