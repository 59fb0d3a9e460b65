"""A simulated replica in semi-synchronous training, which models `outlast.semisync`.

A group's pseudo-gradient for a fragment is represented by the set of microbatches that it was learned from, so the
simulator can check exactly what every average contains.
"""

import math
from dataclasses import dataclass, replace

from outlast.replication.protocol import effects
from outlast.replication.protocol.effects import Failed
from outlast.replication.protocol.leases import LeaseTable
from outlast.sim.model import CachedUpdate, Snapshot, mix
from outlast.sim.process import SimCoroutine
from outlast.sim.replica import SimReplica
from outlast.sim.scenario import draw_semi_sync


@dataclass(frozen=True)
class Delta:
    """A group's simulated weight change for one model fragment, represented by the microbatches that produced it.

    `tokens` is its weight in the average over the groups.
    """

    fragment: int
    units: frozenset[int]
    tokens: int


@dataclass(frozen=True)
class RoundReport:
    """What a simulated group sends to its peers at the end of a semi-synchronous round.

    Attributes:
        done: The number of microbatches that it trained on.
        bits: A hash of the average that it computed.
        seal: The checksum that identifies the attempt at the round.
    """

    done: int
    bits: int
    seal: int


@dataclass(frozen=True)
class TrainingHistory:
    """The microbatches that a simulated run has committed, and those that each model fragment has learned from."""

    committed: frozenset[int]
    learned: tuple[frozenset[int], ...]


class SemiSyncReplica(SimReplica):
    """A simulated replica group in semi-synchronous training. Its `step` counts synchronization rounds."""

    draw = staticmethod(draw_semi_sync)
    work: LeaseTable

    @property
    def at_end(self) -> bool:
        """Whether nothing is left to train on or to synchronize."""
        return self.work.done

    # Rounds ----------------------------------------------------------------------------------------

    def compute(self, effect: effects.Compute) -> SimCoroutine:
        """Simulate a round's local steps on this group's assigned microbatches.

        The all-reduce of the round's model fragment may start before the last steps.
        """
        w, c, units = self.world, self.world.scenario, effect.units
        if self.protocol.plan and self.healthy_peers.intersection(self.protocol.plan.active):
            w.fail("outlier", f"{self.name} trains on after its update was excluded, although it could have healed")
        self.began, self.healthy_peers = w.now, set[str]()
        self.leased |= zip(units, self.work.units(units), strict=True)
        step_units = self.work.step_units
        steps, done = [units[i : i + step_units] for i in range(0, len(units), step_units)], list[int]()
        for number, step in enumerate(steps, 1):
            for position in step:
                yield self.draw_unit_s()
                if error := self.end_unit(position):
                    return error
            done += step
            self.trained += len(step)
            for delta in self.pending:
                delta |= {self.leased[position] for position in step}
            self.tokens = [tokens + len(step) for tokens in self.tokens]
            if c.delay_steps and number == len(steps) - c.delay_steps:
                self.send_ahead()
            if self.stopping or w.now - self.began > c.sync_s:
                break
        return effects.Computed(tuple(done), (1e6 * self.unit_s,) * len(done))

    def add_half(self, unit: int) -> None:
        """Mark the local weights as corrupt, as an exception in the middle of a local step would leave them."""
        for delta in self.pending:
            delta.add(-1)

    def take_delta(self) -> Delta:
        """Return this group's unsent weight change for the model fragment that the current round synchronizes."""
        fragment = self.step % len(self.pending)
        return Delta(fragment, frozenset(self.pending[fragment]), self.tokens[fragment])

    def send_ahead(self) -> None:
        """Start all-reducing this round's model fragment in the background, while local steps continue."""
        run = self.protocol.plan
        if run and run.exchange and self.process_group is not None:
            self.sent, ticket = self.take_delta(), ~self.ticket
            self.background_replies = {ticket: None}
            self.process_group.exchange(self, ticket, self.sent)

    def means(self) -> SimCoroutine:
        """Gather all groups' weight changes for the model fragment of this round. Return them, or `Failed`."""
        w = self.world
        if not self.background_replies:
            self.sent = self.take_delta()
            return (yield from self.collect(self.sent, self.arrival_s()))
        (ticket,) = self.background_replies
        until = w.now + self.arrival_s()
        while self.background_replies[ticket] is None and w.now < until:
            yield w.times.beat
        return self.background_replies.pop(ticket) or Failed("timeout")

    def arrival_s(self) -> float:
        """Return how long to wait at the all-reduce for the slowest peer, given that all began the round together."""
        plan, times = self.protocol.plan, self.world.times
        assert plan is not None
        straggler_s = times.phase if math.isinf(plan.longest_s) else 3 * plan.longest_s
        return max(super().arrival_s() - (self.world.now - self.began), times.exchange, straggler_s)

    def all_reduce(self, effect: effects.AllReduce) -> SimCoroutine:
        """Average this round's model fragment over the groups, and check that they all got the same result."""
        w = self.world
        deltas = yield from self.means()
        if isinstance(deltas, Failed):
            return self.retry(deltas)
        bits = mix(*map(hash, deltas))
        reports = yield from self.collect(RoundReport(self.trained, bits, effect.seal), w.times.exchange)
        if isinstance(reports, Failed):
            return self.retry(reports)
        if len({s.bits for s in reports}) > 1:
            w.event_counts["other means"] += 1
            return self.retry(Failed("the groups computed different averages"))
        self.deltas, self.bits, self.done = deltas, bits, [s.done for s in reports]
        if (seal := sum(s.seal for s in reports)) != effect.seal * len(effect.active):
            w.fail("attempts", f"{self.name}: members of different attempts joined one all-reduce")
        outliers = tuple(
            name for i, name in enumerate(effect.active) if mix(bits, i) % 100 < w.scenario.outlier_percent
        )
        self.healthy_peers = {*effect.active} - {*outliers} if self.name in outliers else set()
        return effects.AllReduced(seal, f"{bits:x} {self.done}", outliers)

    def retry(self, failed: Failed) -> Failed:
        """Disconnect and discard the background all-reduce, so that the next attempt sends the fragment again."""
        self.disconnect()
        self.background_replies = {}
        return failed

    def update(self, effect: effects.ApplyUpdate) -> SimCoroutine:
        """Commit a round: check its invariants, then update the shared weights and the record of remaining work."""
        w, fragment = self.world, self.step % len(self.pending)
        leases = (sorted(positions) for positions in effect.assignment.values())
        positions = {p for lease, count in zip(leases, self.done, strict=True) for p in lease[:count]}
        self.history = self.check(positions, self.deltas, fragment)
        yield w.between(0.0, 0.01)
        self.work = self.work.commit(positions)
        self.state = mix(self.state, fragment, self.bits, hash(self.history))
        self.pending[fragment] -= self.sent.units
        self.tokens[fragment] -= self.sent.tokens
        self.start_round()
        self.step += 1
        w.has_committed(self, effect)
        yield from self.save_if_due()
        self.cache_update(CachedUpdate(self.bits, skipped=False, after=self.make_snapshot()))
        return effects.UpdateApplied(w.now - self.began, self.cached_from, self.work)

    def execute(self, effect: effects.Effect) -> SimCoroutine:
        """Simulate one I/O request (effect) of the protocol, including the replay of a missed round."""
        if not isinstance(effect, effects.ReplayRound):
            return (yield from super().execute(effect))
        w, began = self.world, self.world.now
        update = yield from self.fetch_update(effect)
        if isinstance(update, Failed):
            return update
        w.event_counts["replay"] += 1
        _, history = update.after.extra
        if mix(self.state, self.step % len(self.pending), update.bits, hash(history)) != update.after.state:
            w.fail("mean", f"{self.name} replays round {self.step + 1} on another state than its peers had")
        self.cached_from = None
        self.install(update.after)
        return effects.FetchResult(update.after.history.window, took_s=w.now - began, work=self.work)

    # Checks ----------------------------------------------------------------------------------------

    def check(self, positions: set[int], deltas: list[Delta], fragment: int) -> TrainingHistory:
        """Check that a round uses each microbatch once and weights it correctly, and return the extended history."""
        w, units = self.world, set(self.work.units(sorted(positions)))
        w.commits += 1
        w.committed = max(w.committed, self.step + 1)
        where = f"{self.name} commits round {self.step + 1}"
        if repeated := units & self.history.committed:
            w.fail("unit", f"{where} with units {sorted(repeated)}, which were committed before")
        committed = self.history.committed | units
        learned = set(self.history.learned[fragment])
        for delta in deltas:
            if delta.fragment != fragment:
                w.fail("mean", f"{where}: fragment {fragment} is updated with a delta of fragment {delta.fragment}")
            if repeated := learned & delta.units:
                w.fail("mean", f"{where}: fragment {fragment} learns twice from units {sorted(repeated)}")
            if delta.tokens != len(delta.units):
                w.fail("weight", f"{where}: {len(delta.units)} units are weighted as {delta.tokens}")
            learned |= delta.units
        if early := learned - committed:
            w.fail("mean", f"{where}: fragment {fragment} learns from units {sorted(early)}, which aren't committed")
        if self.work.commit(positions).done and (lost := set(range(self.work.total)) - committed):
            w.fail("lost", f"{where}, the last, and units {sorted(lost)} were never committed")
        per_fragment = list(self.history.learned)
        per_fragment[fragment] = frozenset(learned)
        return TrainingHistory(committed, tuple(per_fragment))

    # State -----------------------------------------------------------------------------------------

    def make_snapshot(self) -> Snapshot:
        """Return a copy of the state that all groups share (weights and data position), without local progress."""
        return replace(super().make_snapshot(), extra=(self.work.state_dict(), self.history))

    def install(self, snapshot: Snapshot) -> None:
        """Load the shared weights and the data position from a snapshot, dropping local progress."""
        c = self.world.scenario
        assert c.leases is not None
        initial = c.leases.state_dict(), TrainingHistory(frozenset(), (frozenset(),) * c.fragments)
        lease_state, self.history = snapshot.extra or initial
        self.work = c.leases.with_state(lease_state)
        self.healthy_peers = set[str]()
        """The groups to heal from, if the last round has excluded this one's update."""
        super().install(snapshot)

    def drop_gradients(self) -> None:
        """Drop this group's unsynchronized local progress, returning to the weights that all groups share."""
        fragments = self.world.scenario.fragments
        self.pending: list[set[int]] = [set() for _ in range(fragments)]
        self.tokens = [0] * fragments
        self.start_round()

    def start_round(self) -> None:
        """Reset the progress of the current round."""
        self.trained = 0
        self.began = self.world.now
        self.leased: dict[int, int] = {}
        self.background_replies = {}


class BucketReplica(SemiSyncReplica):
    """A simulated group that tries a bucket's log before it asks for a snapshot.

    The donors' cached updates stand for the log, so it is shorter and less available than a real one.
    """

    has_log = True
