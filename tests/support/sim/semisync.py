"""A simulated replica group in semi-synchronous training (DiLoCo or LocalSGD), which models `outlast.core.semisync`.

`SimReplica` (`replica.py`) runs the real protocol. This subclass performs its effects as a *round* does:

1. `compute`: the group takes some inner steps by itself, on microbatches that the `LeaseTable` has leased to it.
2. `all_reduce`: the groups average their weight changes of one *fragment* of the model. The fragments take turns.
3. `update`: they apply that average to their shared weights, and mark the microbatches as committed.

A weight change is represented by the set of microbatches that have produced it. Say that a model has two fragments, and
a group trains on microbatches 0 and 1 in the first round, and on 4 and 5 in the second. It then sends {0, 1} for
fragment 0, and next {0, 1, 4, 5} for fragment 1. So every commit can be checked exactly (`round_history.py`).

As everywhere in the simulator, `yield seconds` lets simulated time pass.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.protocol.leases import LeaseTable
from sim.model import CachedUpdate, Snapshot, mix
from sim.process import SimCoroutine
from sim.replica import SimReplica
from sim.round_history import Delta, TrainingHistory
from sim.scenario import draw_semi_sync

_PARTIAL_MICROBATCH = -1
"""Stands for the half of a microbatch that an exception leaves in the weights. No round commits this number."""


@dataclass(frozen=True)
class RoundReport:
    """What a simulated group sends to its peers at the end of a round, after the deltas.

    Attributes:
        num_trained: The number of microbatches that it has trained on in this round.
        mean_hash: A hash of the average that it has computed.
        seal: The checksum that identifies the attempt at the round.
    """

    num_trained: int
    mean_hash: int
    seal: int


class SemiSyncReplica(SimReplica):
    """A simulated replica group in semi-synchronous training. Its `step` counts rounds."""

    draw = staticmethod(draw_semi_sync)

    # What all groups share after each commit.
    work: LeaseTable
    """The queue of the microbatches that are left. The protocol refers to them by their *positions* in it."""
    history: TrainingHistory

    # This group's own progress, which is lost if it heals.
    unsent: list[set[int]]
    """For each fragment, the microbatches that this group has trained on, and that no committed average contains."""
    unsent_tokens: list[int]
    """The weight of each of those changes. It is counted separately, as in the real code, and so can be wrong."""
    healthy_peers: set[str]
    """The groups to heal from, if the last round has excluded this one's update as an outlier."""

    # The current round.
    began_at: float
    num_trained: int
    sent: Delta

    # The result of its all-reduce, which `update` applies.
    deltas: list[Delta]
    mean_hash: int
    num_trained_by_group: list[int]

    @property
    def at_end(self) -> bool:
        """Whether nothing is left to train on or to synchronize."""
        return self.work.done

    @property
    def fragment(self) -> int:
        """The fragment that the current round synchronizes."""
        return self.step % len(self.unsent)

    # Inner steps -----------------------------------------------------------------------------------

    def compute(self, effect: effects.Compute) -> SimCoroutine:
        """Simulate a round's inner steps, until this group's lease or the round's time is used up, or it must stop."""
        world = self.world
        scenario = world.scenario
        self.check_outlier_has_healed()
        self.healthy_peers = set()
        self.began_at = world.now

        positions = effect.microbatches
        microbatch_at = dict(zip(positions, self.work.microbatches_at(positions), strict=True))
        step_size = self.work.microbatches_per_step
        inner_steps = [positions[start : start + step_size] for start in range(0, len(positions), step_size)]
        computed = list[int]()
        for number, step_positions in enumerate(inner_steps, 1):
            for position in step_positions:
                yield self.draw_microbatch_s()
                if error := self.end_microbatch(position):
                    return error
            self.apply_inner_step([microbatch_at[position] for position in step_positions])
            computed += step_positions
            steps_left = len(inner_steps) - number
            if scenario.delay_steps and steps_left == scenario.delay_steps:
                self.send_delta_early()
            if self.stopping or world.now - self.began_at > scenario.sync_s:
                break
        durations_us = (1e6 * self.microbatch_s,) * len(computed)
        return effects.Computed(tuple(computed), durations_us)

    def check_outlier_has_healed(self) -> None:
        """Check that a group whose update was excluded doesn't keep its weights while a healthy peer is present."""
        plan = self.protocol.plan
        if plan and self.healthy_peers.intersection(plan.active):
            message = f"{self.name} trains on after its update was excluded, although it could have healed"
            self.world.fail("outlier", message)

    def apply_inner_step(self, microbatches: Sequence[int]) -> None:
        """Change this group's own weights, in all fragments."""
        self.num_trained += len(microbatches)
        for unsent in self.unsent:
            unsent.update(microbatches)
        self.unsent_tokens = [tokens + len(microbatches) for tokens in self.unsent_tokens]

    def add_half(self, microbatch: int) -> None:
        """Mark this group's own weights as corrupt, as an exception in the middle of an inner step would leave them."""
        for unsent in self.unsent:
            unsent.add(_PARTIAL_MICROBATCH)

    # The all-reduce --------------------------------------------------------------------------------

    def all_reduce(self, effect: effects.AllReduce) -> SimCoroutine:
        """Average this round's fragment over the groups, and check that they all got the same result."""
        world = self.world
        deltas = yield from self.gather_deltas()
        if isinstance(deltas, Failed):
            return self.abandon_all_reduce(deltas)

        mean_hash = mix(*map(hash, deltas))
        own_report = RoundReport(self.num_trained, mean_hash, effect.seal)
        reports = yield from self.collect(own_report, world.times.exchange)
        if isinstance(reports, Failed):
            return self.abandon_all_reduce(reports)
        if len({report.mean_hash for report in reports}) > 1:
            world.event_counts["other means"] += 1
            return self.abandon_all_reduce(Failed("the groups computed different averages"))
        seal = sum(report.seal for report in reports)
        if seal != effect.seal * len(effect.active):
            world.fail("attempts", f"{self.name}: members of different attempts joined one all-reduce")

        self.deltas = deltas
        self.mean_hash = mean_hash
        self.num_trained_by_group = [report.num_trained for report in reports]
        outliers = self.pick_outliers(effect.active)
        self.healthy_peers = set(effect.active).difference(outliers) if self.name in outliers else set()
        return effects.AllReduced(seal, f"{mean_hash:x} {self.num_trained_by_group}", outliers)

    def current_delta(self) -> Delta:
        """Return this group's unsent weight change for the current round's fragment."""
        fragment = self.fragment
        return Delta(fragment, frozenset(self.unsent[fragment]), self.unsent_tokens[fragment])

    def send_delta_early(self) -> None:
        """Start all-reducing this round's fragment in the background, while the last inner steps continue."""
        plan = self.protocol.plan
        if plan and plan.exchange and self.process_group is not None:
            self.sent = self.current_delta()
            ticket = ~self.ticket  # negative, so that the reply can't end one of this process's own waits
            self.background_replies = {ticket: None}
            self.process_group.exchange(self, ticket, self.sent)

    def gather_deltas(self) -> SimCoroutine:
        """Return all groups' weight changes for this round's fragment, or `Failed`."""
        if self.background_replies:
            return (yield from self.wait_for_early_deltas())
        self.sent = self.current_delta()
        return (yield from self.collect(self.sent, self.arrival_s()))

    def wait_for_early_deltas(self) -> SimCoroutine:
        """Return the result of the all-reduce that `send_delta_early` has started, or `Failed`."""
        world = self.world
        (ticket,) = self.background_replies
        deadline = world.now + self.arrival_s()
        while self.background_replies[ticket] is None and world.now < deadline:
            yield world.times.beat
        return self.background_replies.pop(ticket) or Failed("timeout")

    def arrival_s(self) -> float:
        """Return how long to wait at the all-reduce for the slowest peer, given that all began the round together."""
        plan = self.protocol.plan
        assert plan is not None
        times = self.world.times
        elapsed_s = self.world.now - self.began_at
        straggler_s = times.phase if math.isinf(plan.longest_s) else 3 * plan.longest_s
        return max(super().arrival_s() - elapsed_s, times.exchange, straggler_s)

    def abandon_all_reduce(self, failure: Failed) -> Failed:
        """Disconnect and discard any background all-reduce, so that the next attempt sends the fragment again."""
        self.disconnect()
        self.background_replies = {}
        return failure

    def pick_outliers(self, members: Sequence[str]) -> tuple[str, ...]:
        """Return the members whose updates count as outliers. The choice is random, but the same on all groups."""
        percent = self.world.scenario.outlier_percent
        return tuple(name for index, name in enumerate(members) if mix(self.mean_hash, index) % 100 < percent)

    # The commit ------------------------------------------------------------------------------------

    def update(self, effect: effects.ApplyUpdate) -> SimCoroutine:
        """Commit a round: check its invariants, then update the shared weights and the record of remaining work."""
        world = self.world
        world.commits += 1
        world.committed = max(world.committed, self.step + 1)
        positions = self.trained_positions(effect.assignment)
        remaining_work = self.work.commit(positions)
        self.history = self.checked_history(positions, is_last=remaining_work.done)
        yield world.between(0.0, 0.01)

        self.work = remaining_work
        self.state = self.next_state(self.mean_hash, self.history)
        # What was learned after an early send remains for this fragment's next turn.
        self.unsent[self.fragment] -= self.sent.microbatches
        self.unsent_tokens[self.fragment] -= self.sent.tokens
        self.start_round()
        self.step += 1

        world.has_committed(self, effect)
        yield from self.save_if_due()
        self.cache_update(CachedUpdate(self.mean_hash, skipped=False, after=self.make_snapshot()))
        return effects.UpdateApplied(world.now - self.began_at, self.cached_from, self.work)

    def trained_positions(self, assignment: Mapping[str, frozenset[int]]) -> set[int]:
        """Return the positions that the groups have trained on. A group that has stopped early has only its first."""
        positions = set[int]()
        for lease, num_trained in zip(assignment.values(), self.num_trained_by_group, strict=True):
            positions.update(sorted(lease)[:num_trained])
        return positions

    def checked_history(self, positions: set[int], is_last: bool) -> TrainingHistory:
        """Check the invariants of the current round, which commits these positions, and return the history after it."""
        where = f"{self.name} commits round {self.step + 1}"
        microbatches = set(self.work.microbatches_at(sorted(positions)))
        history = self.history.after_round(microbatches, self.fragment, self.deltas, where)
        if is_last:
            history.check_complete(self.work.total, where)
        return history

    def next_state(self, mean_hash: int, history: TrainingHistory) -> int:
        """Return the number that stands for the shared weights after the current round, given its results."""
        return mix(self.state, self.fragment, mean_hash, hash(history))

    def start_round(self) -> None:
        """Reset the progress of the current round."""
        self.num_trained = 0
        self.began_at = self.world.now
        self.background_replies = {}

    # Recovery --------------------------------------------------------------------------------------

    def execute(self, effect: effects.Effect) -> SimCoroutine:
        """Simulate one I/O request (effect) of the protocol, including the replay of a missed round."""
        if isinstance(effect, effects.ReplayRound):
            return (yield from self.replay_round(effect))
        return (yield from super().execute(effect))

    def replay_round(self, effect: effects.ReplayRound) -> SimCoroutine:
        """Fetch the update of a round that this group has missed, and check that it leads to the peers' state."""
        world = self.world
        requested_at = world.now
        update = yield from self.fetch_update(effect)
        if isinstance(update, Failed):
            return update
        world.event_counts["replay"] += 1
        snapshot = update.after
        _, history = snapshot.extra
        if self.next_state(update.bits, history) != snapshot.state:
            world.fail("mean", f"{self.name} replays round {self.step + 1} on another state than its peers had")
        self.cached_from = None
        self.install(snapshot)
        return effects.FetchResult(snapshot.history.window, took_s=world.now - requested_at, work=self.work)

    def make_snapshot(self) -> Snapshot:
        """Return a copy of the state that all groups share, without this group's own progress."""
        return replace(super().make_snapshot(), extra=(self.work.state_dict(), self.history))

    def install(self, snapshot: Snapshot) -> None:
        """Load the state that all groups share from a snapshot, and drop this group's own progress."""
        scenario = self.world.scenario
        assert scenario.leases is not None
        if snapshot.extra:
            lease_state, self.history = snapshot.extra
        else:  # a new run
            lease_state = scenario.leases.state_dict()
            self.history = TrainingHistory.empty(scenario.fragments)
        self.work = scenario.leases.with_state(lease_state)
        self.healthy_peers = set()
        super().install(snapshot)

    def drop_gradients(self) -> None:
        """Drop this group's own progress, which returns it to the weights that all groups share."""
        num_fragments = self.world.scenario.fragments
        self.unsent = [set() for _ in range(num_fragments)]
        self.unsent_tokens = [0] * num_fragments
        self.start_round()


class BucketReplica(SemiSyncReplica):
    """A simulated group that, if it lags, tries a bucket's log of the rounds before it asks for a snapshot.

    The donors' cached updates stand for the log, so it is shorter and less available than a real one.
    """

    has_log = True
