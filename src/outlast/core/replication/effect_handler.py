"""Performs the protocol's effects that don't need the training loop, such as a quorum, an all-reduce or a heal."""

import math
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack
from itertools import compress
from typing import TYPE_CHECKING, Any, cast

from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import FIRST_MICROBATCH
from outlast.core.events import has_events, rollback_log, seconds_since
from outlast.core.events.leader_losses import describe_loss
from outlast.core.events.phase_clock import timed_as
from outlast.core.events.reason_codes import ReasonCode
from outlast.core.events.typed_emit import UncheckedKind
from outlast.core.gradients.exchange.interface import AttemptInfo
from outlast.core.gradients.float.pieces import CannotSplitError
from outlast.core.gradients.interface import Totals, mean_gradient_hash
from outlast.core.replication.connection import Connection
from outlast.core.replication.handover import find_complete_checkpoint, hand_over
from outlast.core.replication.healing.state_loader import has_custom_update
from outlast.core.replication.lighthouse.messages import LEFT_OUT
from outlast.core.replication.link_monitor import LinkMonitor
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.state_hasher import StateHasher
from outlast.core.run_dir.checkpoint_files import checkpoints_dir, is_complete
from outlast.utils.files.atomic_fs import writer_progress
from outlast.utils.messages.formatting import pluralize

if TYPE_CHECKING:
    from outlast.core.semisync.fragment_sync import RoundTotals


class EffectHandler:
    """Performs effects on all ranks, which agree on each outcome before the protocol sees it.

    Attributes:
        hasher: Hashes the state.
        totals: The totals of the step or round that was all-reduced or fetched last.
        previous_lineage: The lineage of the state to which the last all-reduce belongs.
        gradient_hash: A hash of the mean gradient of that all-reduce.
        awaits_verification: Whether a checkpoint after that all-reduce must wait until peers have verified the state.
    """

    totals: Totals

    def __init__(self, engine: Engine, connection: Connection) -> None:
        self._engine = engine
        self._connection = connection
        self.hasher = StateHasher(engine.ranks, engine.replicated_tensors, connection.protocol)
        self.previous_lineage = self.gradient_hash = ""
        self.awaits_verification = False
        self._links = LinkMonitor(engine, connection)
        self._overlaps = False
        self._away = ExitStack()
        self._away_reason = ""
        self._seen_unfinished_at = -math.inf

    def perform(self, effect: effects.Effect) -> Any:
        """Perform a protocol request that doesn't need the training loop, such as a quorum, and return its result."""
        if isinstance(effect, effects.LocalEffect):
            return self._perform_locally(effect)
        if isinstance(effect, effects.PeerEffect):
            return self._coordinate(effect)
        if isinstance(effect, effects.RecoveryEffect):
            return self._recover(effect)
        if isinstance(effect, effects.ReportEffect):
            return self._report(effect)
        if isinstance(effect, effects.DropGradients):
            return self._engine.discard()
        assert isinstance(effect, effects.AllReduce), effect
        return self._all_reduce(effect)

    def _perform_locally(self, effect: effects.LocalEffect) -> Any:
        engine = self._engine
        checkpoints = self._engine.checkpoints
        match effect:
            case effects.PollStatus(max_age_s):
                return self._poll(max_age_s)
            case effects.ScanCheckpoints():
                return self._scan_checkpoints()
            case effects.FindCheckpoints(steps):
                return checkpoints.loader.newest_until(steps) if engine.ranks.rank == 0 else ()
            case effects.FindCompleteCheckpoint(leader):
                with self._slow_phase():
                    has_notice = self._connection.links.membership.has_left_with_notice(leader)
                    return effects.CompleteCheckpoint(find_complete_checkpoint(engine, leader), has_notice)
            case effects.HandOver(is_left_out):
                with self._slow_phase():
                    return hand_over(engine, is_left_out)
            case effects.HashState(always):
                with self._slow_phase():
                    return self.hasher.hash_state() if always or checkpoints.is_due(engine.step) else ""
            case effects.SaveCheckpoint():
                with self._slow_phase():
                    is_writer = self._connection.replica.writes_checkpoints
                    checkpoints.maybe_save(engine.step, is_writer, engine.checkpoint_state, verified=True)
            case effects.SharesRunDir(members):
                return engine.ranks.first(any(has_events(engine.run_dir, member) for member in members))
            case effects.Sleep(seconds):
                with timed_as("exchanging"):
                    time.sleep(seconds)
        return None

    def _coordinate(self, effect: effects.PeerEffect) -> Any:
        connection = self._connection
        match effect:
            case effects.SetAway(reason, is_left_out):
                self._set_away(LEFT_OUT if is_left_out else reason)
                if is_left_out:
                    self._engine.step_down()
            case effects.FindDeparted(members):
                with self._slow_phase():  # which also tells the watchdog that this group isn't stuck
                    return tuple(self._engine.ranks.first([*filter(connection.links.membership.has_left, members)]))
            case effects.ProbePaths():
                return self._links.probe(effect)
            case effects.RequestQuorum():
                return connection.quorums.request(effect)
            case effects.Connect():
                return connection.collectives.connect(effect, connection.plan)
            case effects.Barrier():
                connection.collectives.barrier(connection.plan)
            case effects.Disconnect():
                connection.collectives.disconnect()
        return None

    def _set_away(self, reason: str) -> None:
        if reason != self._away_reason:  # a heartbeat in between would make the peers wait
            self._away_reason = reason
            self._away.close()
            if reason:
                self._away.enter_context(self._connection.heartbeat.away(reason))

    def _recover(self, effect: effects.RecoveryEffect) -> Any:
        connection = self._connection
        match effect:
            case effects.ServeState():
                return connection.recovery.serve(connection.protocol.step, connection.protocol.lineage, effect)
            case effects.FetchState():
                return connection.recovery.heal(effect)
            case effects.FetchUpdate():
                return self._fetch_update(effect)
            case effects.ReplayRound():
                return connection.recovery.replay_round(effect)

    def _report(self, effect: effects.ReportEffect) -> None:
        checkpoints = self._engine.checkpoints
        connection = self._connection
        match effect:
            case effects.Emit(kind, fields):
                self._emit(kind, fields)
            case effects.ReportWaiting(reason):
                connection.quorums.log_waiting(reason)
            case effects.ReportSuspects(suspects):
                checkpoints.suspects.report(suspects)
            case effects.LogRollback(key, step):
                logged_at = time.time() if step < connection.protocol.step else 0.0
                checkpoints.record_rollback(rollback_log.Rollback(key, step, logged_at))

    def begin_attempt(self, effect: effects.Compute) -> bool:
        """Tell the accumulator what the all-reduce of a synchronous step needs to know of the current attempt.

        Returns:
            Whether that all-reduce may start during a backward pass, here or on a peer.
        """
        protocol = self._connection.protocol
        reduction = self._engine.workload.accumulator.reduction
        meter = self._connection.splitting.meter
        weights = protocol.plan.part_weights if protocol.plan else ()
        reduction.begin_attempt(
            AttemptInfo(protocol.expected_seal, len(protocol.rollbacks), protocol.seal, meter, weights)
        )
        self._overlaps = effect.overlaps and reduction.can_overlap
        return self._overlaps

    def replay_totals(self) -> Totals:
        """Load the fetched totals of a missed step into the accumulator, and return them as it holds them."""
        self.totals = self._engine.workload.accumulator.replay(self.totals)
        return self.totals

    def release_totals(self) -> None:
        """Free the totals of a committed round, whose mean is as large as the fragment."""
        del self.totals

    def _slow_phase(self) -> AbstractContextManager[Any]:
        return self._connection.heartbeat.phase(self._connection.timeouts.phase)

    def _poll(self, max_age_s: float) -> effects.Status:
        """Return the time, and whether the group must stop or the run is done, as agreed between the ranks."""
        engine = self._engine
        stop = self._engine.stop
        is_done = engine.ranks.rank == 0 and self._is_done(max_age_s)
        is_overtaken = engine.checkpoints.loader.stored_step > engine.step
        status = [time.monotonic(), stop.requested, stop.must_abandon_step(), is_done, is_overtaken]
        clocks, stopping, late, done, overtaken = zip(*engine.ranks.all(status), strict=True)
        saved_step = engine.checkpoints.saved_step
        digest = engine.digests.get(engine.step, "")
        return effects.Status(clocks[0], any(stopping), any(late), done[0], saved_step, overtaken[0], digest)

    def _is_done(self, max_age_s: float) -> bool:
        """Return whether the run is marked as finished, without looking if it wasn't within the last `max_age_s`."""
        now = time.monotonic()
        if now < self._seen_unfinished_at + max_age_s:
            return False
        is_done = self._engine.is_done()
        self._seen_unfinished_at = -math.inf if is_done else now
        return is_done

    def _scan_checkpoints(self) -> effects.CheckpointScan:
        engine = self._engine
        with self._slow_phase():
            newer_step = engine.checkpoints.loader.newer_step(engine.step)
        is_being_written = engine.ranks.first(bool(writer_progress(checkpoints_dir(engine.run_dir))))
        return effects.CheckpointScan(newer_step, is_being_written)

    def _fetch_update(self, effect: effects.FetchUpdate) -> effects.FetchResult | Failed:
        fetched = self._connection.step_recovery.fetch_update(effect)
        if isinstance(fetched, Failed):
            return fetched
        result, self.totals = fetched
        return result

    def _all_reduce(self, effect: effects.AllReduce) -> effects.AllReduced | effects.CannotSplit | Failed:
        connection = self._connection
        protocol = self._connection.protocol
        began_at = time.perf_counter()
        try:
            totals = connection.collectives.reduce(effect, connection.plan, self._overlaps)
        except CannotSplitError as e:
            connection.splitting.reject(str(e))
            return effects.CannotSplit()
        finally:
            protocol.split = connection.splitting.describe()
        if isinstance(totals, Failed):
            return totals
        wait_us = round(1e6 * seconds_since(began_at))
        # Without this group's time, a restarted peer doesn't warn again.
        took_us = 0 if connection.warnings.warned_of_exchange else wait_us
        self.previous_lineage = protocol.lineage
        self.totals = totals
        self.awaits_verification = connection.replica.needs_verification

        by_tensor: dict[str, str] = {}
        seal, step_hash = connection.recovery.hash_step(protocol.step, totals.hash, totals.seal, by_tensor)
        gradient_hashes = step_hash.split()[::2]  # each rank adds a hash of its gradient, and then one of its state
        self.gradient_hash = mean_gradient_hash(gradient_hashes)
        if not has_custom_update(self._engine):  # a custom loop reports its tensors' hashes after its update
            self.hasher.publish(by_tensor)

        outliers: tuple[str, ...] = ()
        if not self._engine.sync.is_synchronous:
            reasons = cast("RoundTotals", totals).fragment_mean.verdict.reasons
            outliers = tuple(compress(connection.plan.active, reasons))
        return effects.AllReduced(seal, step_hash, outliers, took_us, self._links.measure_exchange(wait_us))

    def _emit(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Write a protocol event to the run's event log, and log a line if it matters to the user."""
        engine = self._engine
        match kind:
            case "checkpoint":  # a peer's, which a later start in this directory must know of unless it is here
                if engine.ranks.rank == 0 and not is_complete(engine.run_dir, fields["step"]):
                    engine.events.emit(kind, **fields)
            case "plan":
                self._inspect_plan()
                engine.events.emit(kind, step=engine.step + 1, **fields)
            case "retry":
                seconds = seconds_since(self._connection.quorums.requested_at)
                is_routine = self._connection.links.membership.departure_reasons() == {FIRST_MICROBATCH}
                code = ReasonCode.PEER_STARTING if is_routine else ReasonCode.OTHER
                engine.events.emit(kind, step=engine.step + 1, seconds=seconds, reason_code=code, **fields)
            case "heal":
                engine.events.emit(kind, **fields)
                if not fields.get("following"):
                    engine.log(self._connection.quorums.name_hosts(_describe_heal(fields, engine.step)))
                engine.workload.restart_clock()
            case "left_out":
                engine.events.emit(kind, **fields)
                engine.log(f"warning: {fields['reason']}")
            case "handover":
                step = engine.step if fields["is_lost"] else fields["step"]  # the protocol may count rounds
                engine.events.emit(kind, step=step, lacks=fields["lacks"], is_lost=fields["is_lost"])
                if fields["is_lost"]:
                    engine.log(f"warning: {describe_loss(fields['lacks'], step)}")
            case "taken_back":
                engine.events.emit(kind, step=engine.step + 1, **fields)
                engine.log(_describe_return(fields, engine.step))
            case _:
                engine.events.emit(UncheckedKind(kind), **fields)

    def _inspect_plan(self) -> None:
        """Log what the user should know about the current attempt's plan."""
        engine = self._engine
        connection = self._connection
        plan = self._connection.plan
        self._links.update_sizes()
        connection.splitting.on_plan(plan)
        connection.warnings.inspect(plan.active, engine.step)
        is_on_gpu = engine.ranks.device.type == "cuda"
        can_round = engine.config.training.accumulation == "float"
        connection.warnings.inspect_exchange(
            plan, engine.config.fault_tolerance, is_on_gpu, connection.links.transport, can_round
        )
        if engine.sync.is_synchronous and plan.exchange:
            longest = max(
                sum(not engine.schedule.is_validation(i) for i in indices) for indices in plan.assignment.values()
            )
            microbatches = len(engine.rank_tasks(range(longest)))
            moves_terms = connection.protocol.rules.share_size > 1 and not plan.is_split
            connection.warnings.inspect_absence(plan, microbatches, moves_terms)


def _describe_return(fields: Mapping[str, Any], step: int) -> str:
    """Return the log line for a group that was left out, and takes part again after `step`."""
    label = f"{fields['host']} ({fields['member'].partition(':')[0]})"
    if fields["takes_over"]:
        return f"{label} takes over from step {step}, because the others have left; any later steps are repeated"
    return f"{label} takes part again"


def _describe_heal(event: Mapping[str, Any], step: int) -> str:
    actions = []
    if event["copied"]:
        actions.append(f"healed from {', '.join(sorted(event['donors']))}")
    if event["replayed"]:
        actions.append(f"replayed {pluralize(event['replayed'], 'missed update')}")
    return f"{' and '.join(actions)} to step {step}"
