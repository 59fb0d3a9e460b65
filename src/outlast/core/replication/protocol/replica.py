"""The control flow of one incarnation of a replica group, without I/O.

`Replica.run` is a generator that yields effects (`effects.py`) and is sent their results. It uses no clock, socket,
thread or tensor, so the simulator drives the same object as a real run. `state_machine.py` chooses the next action,
and this module turns each action into effects.
"""

import math
from collections import deque
from collections.abc import Generator, Mapping
from contextlib import suppress
from dataclasses import replace
from statistics import median_low
from typing import Any

from outlast.core.events import kinds, to_ranges
from outlast.core.events.rollback_log import cause_of, doubt_key, is_host_key
from outlast.core.events.suspect_steps import find_suspects
from outlast.core.gradients.numerics.mismatch_message import IMPURE_UPDATE_MESSAGE, difference_suffix
from outlast.core.lifecycle.effects import JobState
from outlast.core.lifecycle.takeover import may_claim
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.catch_up import CatchUp
from outlast.core.replication.protocol.decisions import (
    Attempt,
    AwaitLeader,
    Faulty,
    Finish,
    Heal,
    Leave,
    Reload,
    Replay,
    RollBack,
    SitOut,
    Undecidable,
    Verify,
)
from outlast.core.replication.protocol.division.assignment import pace_after_idle_round, pace_after_idle_step
from outlast.core.replication.protocol.division.pace import PaceMeter
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.protocol.links.absence import MAX_PAUSE_S, AbsenceReporter, probe, wait_and_probe
from outlast.core.replication.protocol.links.measurements import ExchangeTraffic
from outlast.core.replication.protocol.member_info import OUT_OF_REACH
from outlast.core.replication.protocol.quorum import next_lineage
from outlast.core.replication.protocol.state_machine import (
    LONG_PAUSE_S,
    SEAL_MISMATCH,
    Action,
    AwaitQuorum,
    StepStateMachine,
)
from outlast.errors import StorageError, UserError

POLL_INTERVAL_S = 0.1
"""The polling interval of a group that is only waiting."""
PAUSE_S = 3.0
"""A delay between two steps after which a group that trains alone may have been replaced."""
LONE_QUORUM_S = 0.25
"""How long a group that was alone in a quorum begins further steps without asking the lighthouse for another."""
ROUTINE_POLL = effects.PollStatus(max_age_s=0.25)
"""The poll of a step in which nothing has failed, and so nothing suggests that others have finished the run."""

EffectGenerator = Generator[effects.Effect, Any, Any]


class ReplicaExit(Exception):
    """Raised to end a replica's protocol loop without an error."""


class Replica:
    """A replica group's fault-tolerance loop, which yields I/O requests (effects) for its caller to perform.

    Args:
        machine: The state machine, at the step from which this group starts.
        patience_s: How long to wait for silent peers at the end of the run.
    """

    def __init__(self, machine: StepStateMachine, patience_s: float) -> None:
        self.protocol = machine
        self.name = machine.rules.name
        self.is_leader = False
        """Whether this group is the leader, which logs and writes checkpoints for the run."""
        self.leads_run_dir = False
        """Whether this group writes the final checkpoint of a run directory that the leader doesn't use."""
        self.action: Action = machine.begin()
        """The current action."""
        self._patience_s = patience_s
        self._lingers_since: float | None = None
        self._awaits_leader_since: float | None = None
        self.awaited_heal_s = 0.0
        """The duration of this group's last heal, if its peers have waited for that."""
        self._meter = PaceMeter()
        self._absences = AbsenceReporter()
        self._traffic: ExchangeTraffic | None = None
        """What the last all-reduce has sent, until its step is committed."""
        self._recent_step_s = deque[float](maxlen=20)
        self._has_committed = self._has_finished = self._quorum_failed = False
        self._status: effects.Status | None = None
        """The status that a commit has just polled, for the quorum request that follows it."""
        self._status_before_quorum = effects.Status(0.0)
        self._alone_at = -math.inf
        """When this group began its last attempt, if it had no peers in it."""
        self._lone_quorum: tuple[str, float] | None = None
        """The key of the lighthouse's last quorum and the time of its request, if it had no other member."""
        self._must_heal = False
        """Whether this round excludes this group's update, or this step leaves it without the leader's state."""
        self._had_peers = False
        """Whether peers took part in the last commit, and so can verify this group's state."""
        self._must_announce_stop = False
        """Whether a stop request needs another round, in which the groups learn whether all are stopping.

        Only then do they exchange the fragments that lack their latest inner steps.
        """

    def run(self) -> EffectGenerator:
        """Run the protocol until this group exits, yielding each I/O request (effect) and receiving its result.

        Raises:
            UserError: The group must exit, and a restart can't help.
            StorageError: The group must exit, and a restart may succeed.
        """
        with suppress(ReplicaExit):
            while True:
                if self.at_end and not isinstance(self.action, Reload | RollBack | Leave):
                    yield from self._linger(self.action)
                self.action = yield from self._perform(self.action)

    def _perform(self, action: Action) -> EffectGenerator:
        """Yield the effects that carry out one action of the state machine, and return the next action."""
        match action:
            case AwaitQuorum():
                return (yield from self._await_quorum(action))
            case effects.Connect():
                if isinstance(error := (yield action), Failed):
                    return (yield from self._retry(error))
                return self.protocol.on_connected()
            case effects.Compute():
                return (yield from self._compute(action))
            case effects.AllReduce():
                return (yield from self._all_reduce(action))
            case effects.ApplyUpdate():
                return (yield from self._commit(action))
            case Heal():
                return (yield from self._probe_before_heal(action) if action.must_probe else self.heal(action))
            case SitOut():
                return (yield from self._sit_out(action))
            case Verify(hashes):
                for absence in action.left_out:
                    yield from self._absences.on_left_out(absence, self.protocol.members)
                if hashes:
                    self.protocol.state_hash = yield effects.HashState(always=True)
                return self.protocol.begin()
            case Finish():
                yield effects.Sleep(POLL_INTERVAL_S)
                return self.protocol.begin()
            case AwaitLeader():
                return (yield from self._await_leader(action))
            case Reload():
                return (yield from self._reload(action))
            case RollBack():
                return (yield from self._roll_back(action))
            case Leave(reason, retryable):
                yield from self._record_corruption(action)
                yield effects.Emit("refused", kinds.Refused(reason=reason))
                yield effects.Disconnect()
                raise (StorageError if retryable else UserError)(reason)

    @property
    def writes_checkpoints(self) -> bool:
        """Whether this group is the leader, or writes the last checkpoint because the leader has another directory."""
        return self.is_leader or self.leads_run_dir

    @property
    def at_end(self) -> bool:
        """Whether the run has no step left to train."""
        p = self.protocol
        return p.work.done if p.work else p.step == p.rules.steps

    @property
    def _draining(self) -> bool:
        """Whether all groups were asked to stop, but must first synchronize their local training progress."""
        return self.protocol.work is not None and self.protocol.work.draining

    # Shutdown --------------------------------------------------------------------------------------

    def _should_continue(self, status: effects.Status) -> bool:
        """Return whether to start another step."""
        return not status.stopping or ((self._draining or self._must_announce_stop) and not status.out_of_time)

    def _may_stop(self, status: effects.Status) -> bool:
        """Return whether this group was asked to stop and has no unfinished work, or no time to finish it."""
        return status.stopping and (status.out_of_time or not (self.protocol.held or self._draining))

    def _drop(self) -> EffectGenerator:
        """Drop the accumulated gradients, leaving their microbatches to the peers."""
        yield effects.DropGradients()
        self.protocol.on_gradients_dropped()
        self._must_announce_stop = False

    def _leave(self) -> EffectGenerator:
        """Stop without finishing the current step."""
        self.is_leader |= self.at_end and not self._lacks  # no quorum will name the writer of the last checkpoint
        yield from self._drop()
        yield from self._announce_stop()
        raise ReplicaExit

    def _leave_if_run_is_done(self, status: effects.Status) -> EffectGenerator:
        """Raise `ReplicaExit` if the other groups have finished the run without this one."""
        if status.done and not self.at_end:
            self.is_leader = False  # its state is stale, so it must not write a checkpoint
            yield from self._leave()

    def _linger(self, action: Action) -> EffectGenerator:
        """Check after the last step whether this group may exit, and raise `ReplicaExit` if so.

        It stays to serve lagging peers until the run is marked as done, or until it must write the final checkpoint.
        """
        status: effects.Status = yield effects.PollStatus()
        finishes = isinstance(action, Finish) and not self._has_finished
        self._has_finished |= finishes
        if self._lingers_since is None or finishes or isinstance(action, effects.Compute):  # a peer is alive
            self._lingers_since = status.now
        state = JobState.DONE if status.done else JobState.OPEN
        is_named = isinstance(action, Finish) and action.is_leader
        self.is_leader = may_claim(state, is_named, status.now - self._lingers_since, self._patience_s)
        if self.is_leader and self._lacks and not self.protocol.leads:
            self.is_leader = self._quorum_failed and (yield from self._take_over_without_quorum())
        if status.done or self.is_leader:
            raise ReplicaExit
        if isinstance(action, Finish):  # a group only sees the end marker of a peer in the same run directory
            self.leads_run_dir = not (yield effects.SharesRunDir(action.active[: action.active.index(self.name)]))
            if self.leads_run_dir:
                raise ReplicaExit

    def _check_newer_checkpoint(self, reason: str) -> EffectGenerator:
        """Return `Leave` if a newer checkpoint exists, so that this group restarts from it.

        The groups with the newest state may have written a checkpoint and exited. If they have finished the run, this
        group exits instead, because a restart would have nothing to train.
        """
        scan: effects.CheckpointScan = yield effects.ScanCheckpoints()
        if scan.in_progress:
            self.protocol.await_checkpoint()
        if not scan.newest:
            return None
        status: effects.Status = yield effects.PollStatus()
        yield from self._leave_if_run_is_done(status)
        return Leave(f"{reason}; the checkpoint of step {scan.newest} is newer than this group's state", retryable=True)

    def _may_be_overtaken(self, is_alone: bool) -> bool:
        """Return whether to look for a newer checkpoint before an attempt, which may take a request to the store.

        Other groups may have trained on without this one, or held the state that it was to heal from, and then left.
        """
        p = self.protocol
        status = self._status_before_quorum
        delay_s = status.now - self._alone_at - 2 * p.measured_step_us / 1e6
        self._alone_at = status.now if is_alone else -math.inf
        if is_alone:
            return status.is_overtaken or delay_s > PAUSE_S or not self._has_committed
        if p.plan and all(p.members[name].is_candidate for name in p.plan.active):  # they take over from the others
            return True
        return status.is_overtaken and not (self._has_committed or p.catch_ups)

    # Training step ---------------------------------------------------------------------------------

    def _await_quorum(self, action: AwaitQuorum) -> EffectGenerator:
        """Request a quorum from the lighthouse, and return this group's next action."""
        p = self.protocol
        local_key = self._local_quorum_key()
        if leave := (yield from self._prepare_for_quorum(action)):
            return leave
        optional = self.at_end and (self._quorum_failed or not p.num_quorums)  # the others may have finished and left
        request = yield from self._with_checkpoints(action.request)
        result = yield effects.RequestQuorum(request, bool(p.held), optional, local_key, p.is_detailed)
        self._quorum_failed = isinstance(result, Failed)
        if isinstance(result, Failed):
            return (yield from self._handle_quorum_failure(result))
        if not local_key:
            is_alone = len(result.participants) == 1
            self._lone_quorum = (result.key, self._status_before_quorum.now) if is_alone else None
        return (yield from self._handle_quorum(result))

    def _local_quorum_key(self) -> str:
        """Return a new key if this group may form its next quorum by itself (rule 20), or else ""."""
        p = self.protocol
        status_after_commit = self._status
        expects_joiner = p.cached_from is not None  # which would fall further behind while it waits
        if not self._lone_quorum or not status_after_commit or expects_joiner or p.work:
            return ""
        key, requested_at = self._lone_quorum
        return f"{key}+{p.nonce}" if status_after_commit.now - requested_at < LONE_QUORUM_S else ""

    def _prepare_for_quorum(self, action: AwaitQuorum) -> EffectGenerator:
        """Disconnect and pause as the action says, or exit if there is no reason to go on.

        Return `Leave` if this group must restart from a newer checkpoint, and otherwise None.
        """
        if action.cancel:
            yield effects.Disconnect()
        status = self._status or (yield effects.PollStatus())
        self._status = None
        self._status_before_quorum = status
        yield from self._leave_if_run_is_done(status)
        if self._may_stop(status) and (self.protocol.held or action.pause_s):
            yield from self._leave()
        if action.pause_s >= LONG_PAUSE_S:
            yield effects.ReportWaiting(action.reason)
            if leave := (yield from self._check_newer_checkpoint(action.reason)):
                return leave
        if action.pause_s:
            yield effects.Sleep(action.pause_s)
        return None

    def _handle_quorum_failure(self, failed: Failed) -> EffectGenerator:
        """Return the action that retries a failed quorum request, unless this group must stop or give up."""
        status = yield effects.PollStatus()
        if not self._should_continue(status):
            yield from self._leave()  # there is no time to wait for it
        if not (self.at_end or status.done):  # no step is left to retry, and the peers may have exited
            yield from self._emit_retry(failed.reason)
        if failed.permanent and not self.at_end:
            raise StorageError(
                f"{failed.reason}; the lighthouse has been unreachable for too long: check that it is running"
            )
        return self.protocol.on_quorum_failure(failed.reason)

    def _handle_quorum(self, quorum: effects.QuorumResult) -> EffectGenerator:
        """Pass a quorum to the state machine, log the plan, save any planned checkpoint, and return the next action."""
        p = self.protocol
        known = p.checkpoint
        has_led = p.leads
        next_action = p.on_quorum(quorum)
        if p.plan or isinstance(next_action, Finish):
            self._awaits_leader_since = None
        if p.leads and not has_led and self._lacks:
            yield effects.Emit("handover", kinds.Handover(step=p.step, lacks=self._lacks, is_lost=True))
        if p.checkpoint > known:
            yield effects.Emit("checkpoint", kinds.Checkpoint(action="peer", step=p.checkpoint))
        if p.plan:
            left_out = {absence.name: p.members[absence.name].address for absence in p.plan.left_out}
            p.links.on_attempt(p.plan.active, left_out, self._status_before_quorum.now)
            yield from self._emit_plan(p.plan)
            if p.plan.checkpoint:
                yield effects.SaveCheckpoint()
        return next_action

    def _with_checkpoints(self, request: effects.Participant) -> EffectGenerator:
        """Return a quorum request, with the checkpoints that a rollback could use if the quorum may decide on one."""
        p = self.protocol
        if not p.may_find_fault or not p.rules.checkpoints or not (targets := p.rollback_targets):
            return request
        p.restorable = yield effects.FindCheckpoints(tuple(targets))
        return p.request()

    def _compute(self, action: effects.Compute) -> EffectGenerator:
        """Offer the state to lagging peers, compute this group's microbatches, and return the next action."""
        p = self.protocol
        plan = self.protocol.plan
        if plan and not self.at_end:
            is_alone = len(plan.active) == 1
            if is_alone and not p.held and not self._should_continue((yield ROUTINE_POLL)):
                yield from self._leave()  # asked to stop while waiting, and the peers have left
            if self._may_be_overtaken(is_alone) and (
                leave := (yield from self._check_newer_checkpoint("the other groups have left"))
            ):
                return leave
        if plan:  # without a plan, this group has just healed and computes its share of the peers' step
            lagging = (*plan.joiners, *plan.replaying)
            needs_updates = (each.name for each in plan.left_out if each.follows and self.is_leader)
            served = (*plan.active, *{each.name for each in plan.left_out}.difference(lagging, needs_updates))
            p.cached_from = yield effects.ServeState(served, plan.joiners, plan.unsharded, plan.replaying)
            if plan.drop:
                yield effects.DropGradients()
        if plan and plan.summarizes and plan.exchange:
            sizes = yield effects.ExchangeSummaries(action.microbatches)
            if isinstance(sizes, Failed):
                return (yield from self._retry(sizes))
            action = p.on_summaries(sizes)
        if not self.at_end:
            result: effects.Computed | Failed = yield action
            if isinstance(result, Failed):
                if (yield effects.PollStatus()).stopping:
                    yield effects.Disconnect()
                    yield from self._leave()
                p.on_gradients_dropped()
                return p.on_failure(result.reason)
            p.held.update(result.microbatches)
            p.record_hashes(result.hashes)
            self._measure(result)
        return p.on_microbatches_done()

    def _measure(self, computed: effects.Computed) -> None:
        """Update the pace and the size model that this group reports."""
        p = self.protocol
        if computed.took_us:
            common = p.plan.size_model if p.plan else None
            self._meter.record(computed.took_us, computed.sizes)
            p.pace = self._meter.pace(p.pace, common)
            p.size_model = self._meter.fit(common)

    def _all_reduce(self, action: effects.AllReduce) -> EffectGenerator:
        """All-reduce the step's gradient, check that all groups were in one attempt, and return the next action."""
        if self.protocol.work:  # rounds are long, so the peers may have finished the run meanwhile
            status = yield effects.PollStatus()
            yield from self._leave_if_run_is_done(status)
            self._must_announce_stop = self.protocol.work.closing > 0 and not status.stopping
        result: effects.AllReduced | effects.CannotSplit | Failed = yield action
        if isinstance(result, Failed):
            return (yield from self._retry(result))
        if isinstance(result, effects.CannotSplit):
            yield from self._drop()
            return self.protocol.on_cannot_split()
        self.protocol.exchange_us = result.took_us
        self._traffic = result.traffic
        next_action = self.protocol.on_all_reduced(result.seal, result.gradient_hash)
        if not isinstance(next_action, effects.ApplyUpdate):
            yield effects.Disconnect()
            yield from self._emit_retry(SEAL_MISMATCH)
        elif result.outliers and (healthy := [name for name in next_action.assignment if name not in result.outliers]):
            self._must_heal = self.name in result.outliers
            if self.protocol.plan and self.protocol.plan.leader in result.outliers:  # it mustn't write a checkpoint
                self.is_leader = self.name == healthy[0]
        return next_action

    def _commit(self, action: effects.ApplyUpdate) -> EffectGenerator:
        """Commit the step, update the weights, and return the next action.

        The state machine advances first, so that a checkpoint taken during the update records the new commit.
        """
        p = self.protocol
        p.on_committed(action.lineage)
        applied: effects.UpdateApplied = yield action
        p.work = applied.work
        p.cached_from = applied.cached_from
        self._has_committed = True
        self._must_announce_stop &= not (p.work and p.work.stopping)  # the request came during the all-reduce
        p.needs_snapshot, self._must_heal = self._must_heal, False
        self._recent_step_s.append(applied.took_s)
        p.measured_step_us = round(1e6 * median_low(self._recent_step_s))
        if p.plan and not action.assignment.get(self.name):
            self._meter.forget_pace()
            lowered = pace_after_idle_step(p.pace, 1e6 * applied.took_s, p.rules.term_size, p.plan.pace)
            p.pace = pace_after_idle_round(p.pace) if p.work else lowered
        status = yield ROUTINE_POLL
        p.checkpoint = max(p.checkpoint, status.checkpoint)
        p.digest = status.digest
        if self._traffic:
            p.links.on_exchange(self._traffic, status.now)
        self._had_peers = self.needs_verification
        if not self.at_end and not self._should_continue(status):
            if p.work and p.work.stopping:  # a group that sees a peer leave would repeat the last sync without it
                yield effects.Barrier()
            yield from self._announce_stop()
            raise ReplicaExit
        if self._had_peers and p.plan:
            p.state_hash = yield effects.HashState(always=self.at_end or p.plan.hash_next)
        self._status = None if self.at_end else status
        return p.begin()

    @property
    def needs_verification(self) -> bool:
        """Whether this step is shared with peers, whose state hashes must match before it can be checkpointed."""
        p = self.protocol
        return p.rules.verifies and p.plan is not None and len(p.plan.active) > 1

    def _announce_stop(self) -> EffectGenerator:
        """Hand over the lead, and compare state hashes with the peers before a stopping group's checkpoint.

        Roll back if they differ.
        """
        p = self.protocol
        has_peers = len(p.members) > 1 or p.links.waiting
        has_report = p.leads and has_peers and not self.at_end and (yield effects.HandOver())
        status: effects.Status = yield effects.PollStatus()
        if status.out_of_time or status.done:
            return
        if self._had_peers and p.verified != p.step:
            p.state_hash = p.state_hash or (yield effects.HashState(always=True))
        else:
            p.state_hash = ""
        if not (p.state_hash or has_report):
            return
        # Peers that aren't stopping hash their state only after the first quorum, so a second one may be needed.
        for is_first in (True, False):
            request = yield from self._with_checkpoints(p.stop().request)
            result = yield effects.RequestQuorum(request, holds_work=True, optional=is_first, is_detailed=p.is_detailed)
            verdict = None if isinstance(result, Failed) else p.on_quorum(result)
            if isinstance(verdict, RollBack | Leave):
                yield from self._perform(verdict)
            if not isinstance(verdict, Verify):
                return

    def record_update_outcome(self, update_hash: str, values: Mapping[str, str]) -> None:
        """Add a hash of what a user's loop did in its update to the commit history, which peers compare.

        Call this before the step is checkpointed or reported in a quorum request.
        """
        p = self.protocol
        p.record_update_outcome(_with_outcome(p.lineage, update_hash), values)
        self.is_leader &= not p.first_update  # no peer has verified its update yet, so it must not be checkpointed

    def record_copy(self, state_hash: str, has_failed: bool) -> None:
        """Record the outcome of copying the leader's state after an update on mixed hardware.

        A group whose copy has failed heals, however many others it agrees with. If all have, the majority continues.
        """
        p = self.protocol
        p.window[p.step] = next_lineage(p.lineage, state_hash)
        self._must_heal = has_failed

    def _retry(self, failed: Failed) -> EffectGenerator:
        """Leave the process group after a failure, and return the action that retries the step."""
        yield effects.Disconnect()
        yield from self._emit_retry(failed.reason)
        if self.protocol.work and not self._draining:  # a stopping group leaves its inner steps to the peers
            status = yield effects.PollStatus()
            if status.stopping:
                yield from self._drop()
        return self.protocol.on_failure(failed.reason, failed.unreachable)

    def _roll_back(self, action: RollBack) -> EffectGenerator:
        """Exit together with all other groups, to resume from a verified checkpoint."""
        yield effects.Disconnect()
        step = action.step
        keys = sorted(set(action.keys.values()))
        yield from self._log_rollbacks(step, action.keys)
        cause = " and ".join(map(cause_of, keys))
        yield effects.Emit("undo", kinds.Undo(step=step, machine=" and ".join(keys), cause=cause))
        yield effects.ReportSuspects(action.suspects)
        suffix = " and continuing without the faulty machine" if any(map(is_host_key, keys)) else ""
        raise StorageError(f"{cause}{action.detail}: rolling back to step {step} or earlier{suffix}")

    def _log_rollbacks(self, step: int, keys: Mapping[str, str]) -> EffectGenerator:
        """Record a rollback to `step` under each of `keys`, and emit an event for each quarantined machine."""
        for name, key in keys.items():
            yield effects.LogRollback(key, step)
            if is_host_key(key):
                yield effects.Emit("wrong", kinds.Wrong(wrong=name, machine=key, sound=step))

    def _record_corruption(self, action: Leave) -> EffectGenerator:
        """Record why this group exits, if that is silent data corruption, so that its run directory shows it."""
        p = self.protocol
        if isinstance(action, Faulty):
            yield effects.Emit("wrong", kinds.Wrong(wrong=self.name, machine=p.rules.machine, sound=p.step))
        elif isinstance(action, Undecidable):
            for machine in action.suspects:
                yield effects.LogRollback(doubt_key(machine, action.step), action.step)
            yield effects.ReportSuspects(action.suspects)

    # A lost leader ---------------------------------------------------------------------------------

    @property
    def _lacks(self) -> str:
        """What only the main process has, as this group's last quorum request has said for all of its ranks."""
        me = self.protocol.members.get(self.name)
        return me.lacks if me else ""

    def _await_leader(self, action: AwaitLeader) -> EffectGenerator:
        """Look for a checkpoint that can replace the absent leader, and return the next quorum request."""
        p = self.protocol
        status: effects.Status = yield effects.PollStatus()
        if self._awaits_leader_since is None:
            self._awaits_leader_since = status.now
            yield effects.ReportWaiting(action.reason)
        found = yield effects.FindCompleteCheckpoint(p.leader)
        return p.on_leader_awaited(action.reason, found, status.now - self._awaits_leader_since)

    def _take_over_without_quorum(self) -> EffectGenerator:
        """Restart from a checkpoint after the last step. If none is within reach, return True and lead the end."""
        p = self.protocol
        found: effects.CompleteCheckpoint = yield effects.FindCompleteCheckpoint(p.leader)
        if found.step != OUT_OF_REACH:
            yield from self._reload(Reload(found.step or 0, self._lacks))
        p.leads = True
        p.losses = (*p.losses, self._lacks)
        yield effects.Emit("handover", kinds.Handover(step=p.step, lacks=self._lacks, is_lost=True))
        return True

    def _reload(self, action: Reload) -> EffectGenerator:
        """Exit together with all other groups, to resume from a checkpoint that has what only the leader had."""
        yield effects.Emit("handover", kinds.Handover(step=action.step, lacks=action.lacks, is_lost=False))
        if action.key:
            yield from self._roll_back(RollBack(action.step, {self.name: action.key}))
        yield effects.Disconnect()
        raise StorageError(f"only the previous leader had {action.lacks}: loading its checkpoint of step {action.step}")

    # Being left out --------------------------------------------------------------------------------

    def _sit_out(self, action: SitOut) -> EffectGenerator:
        """Stay away for a while, following the peers or just waiting. Then probe, and return a quorum request."""
        p = self.protocol
        yield effects.Disconnect()
        if p.leads:
            yield effects.HandOver(is_left_out=True)
        self.is_leader = p.leads = self._had_peers = False
        yield effects.SetAway("left out", is_left_out=True)
        status: effects.Status = yield effects.PollStatus()
        p.links.on_left_out(bool(action.absence.step_s), status.now)
        yield from self._absences.on_left_out(action.absence, p.members)
        if action.catch_up:
            probes = yield from self._follow(action, action.catch_up, until=status.now + MAX_PAUSE_S)
        else:
            probes = yield from wait_and_probe(action, p.links.left_out_at or status.now, p.links.absences)
        status = yield effects.PollStatus()
        yield from self._leave_if_run_is_done(status)
        if status.stopping and not self.at_end:
            yield from self._leave()
        if probes:
            p.on_probed(*probes)
        yield effects.SetAway()
        return p.begin()

    def _follow(self, action: SitOut, catch_up: Heal, until: float) -> EffectGenerator:
        """Copy the peers' state, or replay their updates as they are made until the given time. Return any probes."""
        p = self.protocol
        progress, error = yield from self._catch_up(catch_up, until if isinstance(catch_up, Replay) else -math.inf)
        if progress.has_copied or progress.replayed:
            yield from self._adopt(progress, following=True)
        else:
            p.catch_ups += 1
        if progress.has_copied:  # the donors keep their copy until this group's next quorum
            return None
        if not error:
            p.catch_ups = 0
        if progress.step >= p.rules.steps - 1:  # the end of the run is left to the groups that have led it
            return (yield from wait_and_probe(action, p.links.left_out_at or 0.0, p.links.absences))
        has_lost_donor = yield effects.FindDeparted(tuple(catch_up.donors))
        return None if has_lost_donor else (yield from probe(action))

    # Recovery --------------------------------------------------------------------------------------

    def _probe_before_heal(self, action: Heal) -> EffectGenerator:
        """Probe the paths to the peers, and return the heal or another quorum request."""
        p = self.protocol
        self.is_leader = False
        if action.away:
            yield effects.SetAway("healing")
        next_action = p.on_probed_before_heal((yield effects.ProbePaths(p.peers, action.probe_bytes)))
        if action.away and not isinstance(next_action, Heal):
            yield effects.SetAway()
        return next_action

    def heal(self, action: Heal) -> EffectGenerator:
        """Catch up with the peers, and return the next action."""
        self.is_leader = action.leads  # a custom loop reads this in the steps that it replays
        yield effects.Disconnect()
        if action.away:
            yield effects.SetAway("healing")
        progress, error = yield from self._catch_up(action)
        self.awaited_heal_s = 0.0 if action.away else progress.took_s
        if error:
            yield effects.Emit("heal_failed", kinds.HealFailed(donors=list(action.donors), cause=error))
        if action.away:
            yield effects.SetAway()
        if not progress.has_copied and not progress.replayed:
            self.is_leader = False
            return (yield from self._check_newer_checkpoint(error)) or self.protocol.on_heal_failure(error)
        return (yield from self._adopt(progress))

    def _catch_up(self, action: Heal, follows_until: float = -math.inf) -> EffectGenerator:
        """Fetch the peers' state, replay the updates that this group missed, or both.

        Return the progress, and an error message or "". Until `follows_until`, later updates are replayed too.
        """
        p = self.protocol
        progress = CatchUp(p.step, dict(p.window), p.work)
        if not isinstance(action, Replay):
            result = yield effects.FetchState(action.donors, action.step, action.lineage, action.unsharded)
            if isinstance(result, Failed):
                return progress, result.reason
            progress.add_state(action.step, result)
        if p.work:
            return progress, (yield from self._replay_rounds(action, progress))
        return progress, (yield from self._replay_steps(action, progress, follows_until))

    def _adopt(self, progress: CatchUp, following: bool = False) -> EffectGenerator:
        """Continue from the step that this group has caught up to, and return the next action."""
        p = self.protocol
        fields: kinds.Heal = {
            "step": progress.step,
            "from_step": p.step,
            "copied": progress.has_copied,
            "replayed": progress.replayed,
            "bytes": progress.bytes_by_donor.total(),
            "donors": dict(progress.bytes_by_donor),
            "seconds": progress.took_s,
        }
        if following:
            fields["following"] = True
        yield effects.Emit("heal", fields)
        next_action = p.on_healed(progress.step, progress.window, progress.took_s, progress.work, progress.has_copied)
        if p.rules.verifies:
            p.state_hash = yield effects.HashState(always=self.at_end)
        return replace(next_action, request=p.request()) if isinstance(next_action, AwaitQuorum) else next_action

    def _keeps_following(self, step: int, until: float) -> EffectGenerator:
        """Return whether a group that is left out waits for the update after `step`. It never replays the last one."""
        if until == -math.inf or step >= self.protocol.rules.steps - 1:
            return False
        status: effects.Status = yield ROUTINE_POLL
        return status.now < until and not (status.stopping or status.done)

    def _replay_steps(self, action: Heal, progress: CatchUp, follows_until: float) -> EffectGenerator:
        """Fetch and apply the synchronous updates that this group missed. Return an error message, or ""."""
        while (step := progress.step) < action.step or (yield from self._keeps_following(step, follows_until)):
            result = yield effects.FetchUpdate(action.donors, step, progress.lineage)
            if isinstance(result, Failed):
                return result.reason if step < action.step else ""
            before_update = next_lineage(progress.lineage, result.gradient_hash)
            if _with_outcome(before_update, result.update_hash) != result.window[step + 1]:
                return "the update fetched from a peer doesn't continue this group's history of committed steps"
            progress.add_update(result)
            applied: effects.UpdateApplied = yield effects.ApplyUpdate(progress.lineage)
            progress.took_s += applied.took_s
            if applied.update_hash == result.update_hash:
                continue
            if not self.protocol.rules.nondeterminism:
                mismatch = difference_suffix(applied.values, result.values)
                raise UserError(f"step {step + 1}: {IMPURE_UPDATE_MESSAGE}{mismatch}")
            progress.window[step + 1] = _with_outcome(before_update, applied.update_hash)
            break  # the next quorum finds the other lineage, and heals
        return ""

    def _replay_rounds(self, action: Heal, progress: CatchUp) -> EffectGenerator:
        """Fetch and apply the semi-synchronous updates that this group missed. Return an error message, or "".

        Updates that the peers commit meanwhile are applied too if available, so that a state that took several rounds
        to arrive is only one round old at the next quorum.
        """
        last_step = 2 * action.step - progress.step if self.protocol.rules.has_log else 0  # a log can be long too
        while (is_required := progress.step < action.step) or (
            action.away and (progress.is_worth_following or progress.step < last_step)
        ):
            if not is_required and (yield effects.PollStatus()).stopping:
                break
            target = action.lineage if is_required else ""
            result = yield effects.ReplayRound(action.donors, progress.step, progress.lineage, action.unsharded, target)
            if isinstance(result, Failed):
                return result.reason if is_required else ""
            progress.add_update(result)
        return ""

    # Reporting -------------------------------------------------------------------------------------

    def _emit_retry(self, cause: str) -> EffectGenerator:
        """Emit a `retry` event for a failed attempt at the current step."""
        yield effects.Emit("retry", kinds.RetryFields(cause=cause, held=to_ranges(self.protocol.held)))

    def _emit_plan(self, plan: Attempt) -> EffectGenerator:
        """Record whether this group is the leader, and emit events that describe the planned attempt at the step."""
        self.is_leader = plan.leader == self.name
        held = set() if plan.drop else self.protocol.held
        fields: kinds.PlanFields = {
            "key": self.protocol.key,
            "active": list(plan.active),
            "units": to_ranges(plan.assignment[self.name] - held),
            "held": to_ranges(held),
            "drop": plan.drop,
            "connect": plan.connect and plan.exchange,
            "exchange": plan.exchange,
            "reason": plan.reason,
        }
        yield effects.Emit("plan", fields)
        yield from self._absences.on_attempt(plan, self.name, self.protocol.members)
        yield from self._log_rollbacks(self.protocol.step, plan.faulty)
        if suspects := find_suspects(self.protocol.unchecked, self.protocol.rollbacks):
            yield effects.ReportSuspects(suspects)


def _with_outcome(lineage: str, update_hash: str) -> str:
    """Return the hash chain of committed steps (`lineage`), extended by `update_hash` if that is set."""
    return next_lineage(lineage, update_hash) if update_hash else lineage
