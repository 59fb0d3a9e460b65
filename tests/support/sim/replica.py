"""A simulated replica, which drives the real `Replica` and executes its effects in the simulated world.

`replica_io.py` has the network operations, `microbatches.py` the accumulation and `all_reduce.py` the all-reduce.
"""

import math
from dataclasses import replace
from typing import Any

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.decisions import Finish
from outlast.core.replication.protocol.division.piece_costs import SplitInfo
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.protocol.member_info import ProtocolRules
from outlast.core.replication.protocol.quorum import next_lineage
from outlast.core.replication.protocol.replica import Replica
from outlast.errors import StorageError, UserError
from sim.all_reduce import SimAllReduce
from sim.group import SimGroup
from sim.microbatches import MicrobatchRunner
from sim.model import FRESH, CachedUpdate, Snapshot, add_partial_sums, mix
from sim.process import ProcessExit, SimCoroutine
from sim.scenario import TYPICAL_SIZE, draw, draw_with_links


class SimReplica(SimGroup):
    """A simulated replica group in synchronous training, which runs the real protocol code on a toy model."""

    work: Any = None
    """The work of the next step, if it varies by step."""
    custom_loop = False
    """Whether a custom loop applies the updates."""
    corrupt = False
    """Whether a bit has flipped in the state without the commit history's hash showing it yet."""
    has_log = False
    seen_unfinished_at = -math.inf
    draw = staticmethod(draw)
    """Draws a scenario for this kind of replica."""

    # Main loop -------------------------------------------------------------------------------------

    def run(self) -> SimCoroutine:
        """Start the simulated group, then run the protocol and simulate each I/O request until the group exits."""
        w = self.world
        c = self.world.scenario
        floor = w.committed if c.shared_run_dir else 0
        yield w.between(0.02, 0.5)
        saved = w.saved or replace(FRESH, shares=c.initial_shares(self.group))
        logged = dict(w.checkpoints.rollbacks)
        self.saving = False
        self.install(saved)
        self.microbatch_s = c.microbatch_s * c.speed[self.group]
        self.gradient_hashes = dict[int, int]()
        yield w.between(0.02, 0.5)
        self.cold_s = c.first_s
        yield from self.warm_up()
        rules = ProtocolRules(
            name=self.name,
            num_microbatches=self.work.size if self.work else c.num_microbatches,
            steps=c.steps,
            num_groups=c.groups,
            min_groups=c.min_groups,
            reproducible=False,
            fingerprint={"config": "the same"},
            floor=floor,
            num_validation_microbatches=c.num_validation_microbatches,
            validation_interval=c.validation_interval,
            address=self.address,
            store=self.address,
            machine=f"machine {self.group}",
            link=f"host {c.links.host(self.group)}" if c.links else "",
            recheck=0.0 if self.work else c.recheck,
            max_rollback_s=c.max_rollback_s,
            leader_wait_s=3 * w.times.heartbeat,
            stop_grace_s=4 * c.save_s,
            checkpoints=c.save_every > 0,
            has_log=self.has_log,
            kind=f"{self.microbatch_s} s a unit" if self.work else "",
            nondeterminism="" if c.is_reproducible else "its items have other results each time",
            mixed_hardware=c.mixed_hardware,
        )
        window = dict(saved.history.window)
        if saved.shares and not saved.step:  # as in `core/replication/connection.py`
            window = {0: next_lineage(window[0], str(saved.shares.counts))}
        rules = rules.with_shares(self.shares, c.exact)
        self.protocol = c.protocol(rules, saved.step, window, work=self.work, custom_loop=self.custom_loop)
        self.protocol.load_history(saved.history, logged=logged)
        if c.piece_s is not None and c.per_term == 1:
            piece_us = round(1e6 * c.piece_s)
            self.protocol.split = SplitInfo(piece_us, c.max_pieces, is_checked=False, overlap_us=max(1, piece_us // 2))
        self.protocol.needs_targets = c.needs_targets
        self.protocol.links.sizes = c.links.sizes if c.links else None
        self.replica = Replica(self.protocol, w.times.ask)
        self.microbatches = MicrobatchRunner(self)
        self.reducer = SimAllReduce(self)
        self.ready = True
        w.log(self, f"starts at step {self.step}, floor {floor}")
        generator = self.replica.run()
        result = None
        try:
            while True:
                effect = generator.send(result)
                if isinstance(self.replica.action, Finish):
                    w.finished(self)
                result = yield from self.execute(effect)
        except StopIteration:
            yield from self.finish()
        except UserError as e:
            raise ProcessExit(str(e), isinstance(e, StorageError)) from None

    def execute(self, effect: effects.Effect) -> SimCoroutine:
        """Simulate one I/O request (effect) of the protocol, and return its result."""
        if isinstance(effect, effects.LocalEffect):
            return (yield from self._execute_locally(effect))
        if isinstance(effect, effects.PeerEffect):
            return (yield from self._coordinate(effect))
        if isinstance(effect, effects.StepEffect):
            return (yield from self._train(effect))
        if isinstance(effect, effects.RecoveryEffect):
            return (yield from self._recover(effect))
        return self._report(effect)

    def _execute_locally(self, effect: effects.LocalEffect) -> SimCoroutine:
        w = self.world
        match effect:
            case effects.PollStatus(max_age_s):
                return effects.Status(w.now, self.stopping, done=self.sees_end_marker(max_age_s))
            case effects.ScanCheckpoints():
                newest = w.saved.step if w.saved and w.saved.step > self.step else 0
                return effects.CheckpointScan(newest, any(getattr(process, "saving", False) for process in w.alive))
            case effects.FindCheckpoints(steps):
                return w.checkpoints.newest_until(steps)
            case effects.FindCompleteCheckpoint():
                return effects.CompleteCheckpoint(w.saved.step if w.saved else 0)
            case effects.HandOver(is_left_out):
                if is_left_out and w.scenario.save_every and self.step:
                    yield from self.save()
                return True
            case effects.HashState(always):
                return self.state_hash() if always or self.is_due() else ""
            case effects.SaveCheckpoint():
                if self.replica.is_leader and self.is_due():
                    yield from self.save()
            case effects.SharesRunDir(members):
                return bool(members)
            case effects.Sleep(seconds):
                yield seconds
        return None

    def _coordinate(self, effect: effects.PeerEffect) -> SimCoroutine:
        match effect:
            case effects.SetAway():
                self.set_away(effect)
            case effects.FindDeparted():
                return self.find_departed(effect)
            case effects.ProbePaths():
                return (yield from self.probe(effect))
            case effects.RequestQuorum():
                return (yield from self.quorum(effect))
            case effects.Connect():
                return (yield from self.connect(effect))
            case effects.Disconnect():
                self.disconnect()
        return None

    def _train(self, effect: effects.StepEffect) -> SimCoroutine:
        match effect:
            case effects.DropGradients():
                self.drop_gradients()
            case effects.ExchangeSummaries():
                return (yield from self.exchange_summaries(effect))
            case effects.Compute():
                return (yield from self.compute_with_rechecks(effect))
            case effects.AllReduce():
                return (yield from self.all_reduce(effect))
            case effects.ApplyUpdate():
                return (yield from self.update(effect))
        return None

    def _recover(self, effect: effects.RecoveryEffect) -> SimCoroutine:
        match effect:
            case effects.ServeState():
                return self.serve(effect)
            case effects.FetchState():
                return (yield from self.heal(effect))
            case effects.FetchUpdate():
                return (yield from self.receive_update(effect))
        return None

    def _report(self, effect: effects.ReportEffect) -> None:
        w = self.world
        match effect:
            case effects.Emit(kind, fields):
                w.on_event(self, kind, fields)
            case effects.ReportWaiting(reason):
                w.log(self, f"waiting: {reason}")
            case effects.ReportSuspects(suspects):
                w.suspects |= suspects
            case effects.LogRollback(machine, step):
                w.log_rollback(machine, step)

    def warm_up(self) -> SimCoroutine:
        """Spend the start-up time of a first microbatch, before any peer relies on this replica."""
        cold_s, self.cold_s = self.cold_s, 0.0
        yield cold_s

    @property
    def at_end(self) -> bool:
        """Whether the run has no step left to train."""
        return self.step == self.world.scenario.steps

    def sees_end_marker(self, max_age_s: float) -> bool:
        """Return whether the run is marked as done, as far as a look within the last `max_age_s` has shown."""
        w = self.world
        if w.now < self.seen_unfinished_at + max_age_s:
            w.event_counts["end marker not read"] += 1
            return False
        self.seen_unfinished_at = -math.inf if w.done else w.now
        return w.done

    def finish(self) -> SimCoroutine:
        """Write the final checkpoint and mark the run as done, if this replica is the leader."""
        w = self.world
        is_leader = self.replica.is_leader
        if w.scenario.save_every and is_leader and self.step and (w.saved is None or w.saved.step < self.step):
            yield from self.save()
        if self.at_end and is_leader:
            w.mark_done(self)

    # Training step ---------------------------------------------------------------------------------

    def exchange_summaries(self, effect: effects.ExchangeSummaries) -> SimCoroutine:
        """Simulate the exchange of the batches' sizes, and check that one group has read each batch of this step."""
        w = self.world
        microbatches = range(self.world.scenario.num_microbatches)
        batches = [(self.step, index) for index in effect.microbatches if index in microbatches]
        parts = yield from self.collect(batches, self.arrival_s())
        if isinstance(parts, Failed):
            w.event_counts["summaries failed"] += 1
            return parts
        if sorted(batch for part in parts for batch in part) != [(self.step, index) for index in microbatches]:
            w.fail("summaries", f"{self.name} gets summaries of {parts}: expected each batch of its step once")
        return tuple(map(self.batch_size, microbatches))

    def compute_with_rechecks(self, effect: effects.Compute) -> SimCoroutine:
        """Simulate an attempt's rechecks and then its microbatches, and report the hashes that peers compare."""
        w = self.world
        hashed = effect.hashed
        rechecks = effect.rechecks
        w.training(self)
        self.gradient_hashes = {}
        if self.shares and w.scenario.recheck < 1 and any(microbatch % self.shares.size for microbatch in hashed):
            w.fail("recheck", f"{self.name} must hash {sorted(hashed)}, but only a share's first is alone")
        for microbatch in rechecks:
            yield self.microbatch_s
            self.hash_gradient(microbatch)
        result = yield from self.compute(effect)
        if isinstance(result, effects.Computed):
            known = self.gradient_hashes
            return replace(result, hashes={u: known[u] for u in (*hashed, *rechecks) if u in known})
        return result

    def compute(self, effect: effects.Compute) -> SimCoroutine:
        """Simulate computing the given microbatches, and accumulate their gradients."""
        split = self.protocol.split
        plan = self.protocol.plan
        if plan and plan.only_checks:
            effect = replace(effect, microbatches=effect.microbatches[:2])
        error = yield from self.microbatches.compute(effect)
        if split and plan and (plan.is_split or (effect.checks_order and effect.microbatches and not error)):
            self.protocol.split = replace(split, is_checked=True)
        sizes = tuple(map(self.batch_size, effect.microbatches))
        took_us = tuple(1e6 * self.microbatch_s * (size / TYPICAL_SIZE) for size in sizes)
        return error or effects.Computed(effect.microbatches, took_us, sizes=sizes)

    def all_reduce(self, effect: effects.AllReduce) -> SimCoroutine:
        """Simulate the all-reduce of a step's gradient, and check that each microbatch is counted exactly once."""
        w = self.world
        plan = self.protocol.plan
        assert plan is not None
        assigned = sorted(plan.assignment[self.name])
        if self.sums.held != assigned:
            w.fail("sums", f"{self.name} enters an all-reduce with units {self.sums.held}; expected {assigned}")
        result = yield from self.reducer.finish(effect)
        if plan.moved:
            w.event_counts["balanced attempt failed" if isinstance(result, Failed) else "balanced"] += 1
        if isinstance(result, Failed):
            self.sums.is_retry = True
            return result
        if isinstance(result, effects.CannotSplit):
            self.protocol.split = self.protocol.split and replace(self.protocol.split, obstacle="it adds twice")
            return result
        counters = result.counters
        skipped = any(result.counters.flags)
        total, bits = (0, mix(*counters.flags)) if skipped else add_partial_sums(result.means)
        if w.scenario.is_reproducible and not w.scenario.recheck and counters.seal != effect.seal * len(effect.active):
            w.fail("attempts", f"{self.name}: members of different attempts joined one all-reduce")
        self.reduced = CachedUpdate(bits, skipped, FRESH)
        self.total = total
        return effects.AllReduced(counters.seal, f"{bits:x}", traffic=(yield from self.send_gradients()))

    def update(self, effect: effects.ApplyUpdate) -> SimCoroutine:
        """Apply a step's update to the simulated weights, and have the simulator check it unless it is a replay."""
        w = self.world
        update = self.reduced
        if effect.assignment:
            w.committing(self, effect, self.total, update.skipped)
        yield w.between(0.0, 0.01)
        self.state = update.apply(self.state)
        self.drop_gradients()
        self.step += 1
        self.corrupt |= w.flips(self)
        if effect.assignment:
            w.has_committed(self, effect)
            yield from self.save_if_due()
            self.cache_update(replace(update, after=self.make_snapshot()))
        return effects.UpdateApplied(self.microbatch_s, self.cached_from)

    def cache_update(self, update: CachedUpdate) -> None:
        """Cache an update for lagging peers, up to the scenario's limit."""
        self.updates.append(update)
        if self.cached_from is None:
            return
        if links := self.world.scenario.links:
            self.cached_from = max(self.cached_from, self.step + 1 - links.sizes.num_cached)
        elif self.step - self.cached_from >= self.world.scenario.keep_updates:
            self.cached_from = self.snapshot = None

    def state_hash(self) -> str:
        """Return a hash of the complete state."""
        return f"{mix(self.state, self.corrupt):x}"

    def is_due(self) -> bool:
        """Return whether a checkpoint is scheduled for this step."""
        every = self.world.scenario.save_every
        return every > 0 and (self.at_end or self.step % every == 0)

    def save_if_due(self) -> SimCoroutine:
        """Write a checkpoint after a commit if one is due, unless peers must verify the state first."""
        if self.replica.is_leader and self.is_due() and not self.replica.needs_verification:
            yield from self.save()

    def save(self) -> SimCoroutine:
        """Write a checkpoint atomically."""
        taken = self.make_snapshot()
        self.saving = True
        yield self.world.scenario.save_s * self.world.between(0.5, 2.0)
        self.saving = False
        self.world.on_checkpoint(self, taken)

    # State -----------------------------------------------------------------------------------------

    def make_snapshot(self) -> Snapshot:
        """Return a copy of the simulated training state, for a checkpoint or a peer."""
        return Snapshot(self.step, self.state, self.protocol.history, corrupt=self.corrupt, shares=self.shares)

    def install(self, snapshot: Snapshot) -> None:
        """Replace the simulated training state with a snapshot, and drop the accumulated gradients."""
        self.step = snapshot.step
        self.state = snapshot.state
        self.corrupt = snapshot.corrupt
        self.shares = snapshot.shares
        self.drop_gradients()

    def serve(self, effect: effects.ServeState) -> int | None:
        """Copy the state for lagging peers if they need it, and return the first step whose update is cached."""
        w = self.world
        w.training(self)
        if effect.behind and (self.snapshot is None or self.key_of(self.snapshot) != self.key_of(self.make_snapshot())):
            self.snapshot = self.make_snapshot()
            self.updates.clear()
            self.cached_from = self.step + 1 if w.scenario.keep_updates or w.scenario.links else None
        return self.cached_from

    @staticmethod
    def key_of(snapshot: Snapshot) -> tuple[int, str]:
        """Return the step and history hash by which peers request a snapshot."""
        return snapshot.step, snapshot.lineage

    def heal(self, effect: effects.FetchState) -> SimCoroutine:
        """Fetch and load the training state of up-to-date peers. A failure leaves this group's state unchanged."""
        w = self.world
        began = self.world.now
        w.event_counts["heal"] += 1
        w.event_counts["heal same step"] += effect.step == self.step
        result = yield from self.fetch(effect)
        if isinstance(result, Failed):
            w.event_counts["heal failed"] += 1
            return result
        self.cached_from = None
        self.install(result)
        self.protocol.load_history(result.history)
        self.protocol.rules = self.protocol.rules.with_shares(self.shares, w.scenario.exact)
        return effects.FetchResult(result.history.window, took_s=w.now - began, work=self.work)

    def receive_update(self, effect: effects.FetchUpdate) -> SimCoroutine:
        """Fetch from peers an update that this group missed, and keep it for `update` to apply."""
        w = self.world
        began = self.world.now
        w.event_counts["replay"] += 1
        result = yield from self.fetch_update(effect)
        if isinstance(result, Failed):
            return result
        self.cached_from = None
        self.reduced = result
        self.protocol.load_history(result.after.history)
        return effects.FetchResult(result.after.history.window, f"{result.bits:x}", w.now - began)


class LinkedReplica(SimReplica):
    """A simulated replica group whose host has a link that may be slow or blocked."""

    draw = staticmethod(draw_with_links)
