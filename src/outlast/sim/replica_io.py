"""The network operations of a simulated replica: quorums, rendezvous, collectives and state transfers."""

import math
from typing import Any

from outlast.replication.protocol import effects
from outlast.replication.protocol.effects import Failed
from outlast.sim.lighthouse import NumberedQuorum
from outlast.sim.model import Snapshot
from outlast.sim.process import SimCoroutine, SimProcess
from outlast.sim.transport import Rendezvous, SimProcessGroup, Slot
from outlast.sim.world import World

MAX_UNASKED_S = 1.0
"""How long after its last request to the lighthouse a group may begin a step, and so keep a joiner waiting."""


class ReplicaIO(SimProcess):
    """The network side of a simulated replica group: quorum requests, collectives and state transfers."""

    def __init__(self, world: World, group: int, uid: int, name: str) -> None:
        super().__init__(group, uid, name)
        self.world = world
        self.last_membership: tuple[int, list[str]] = (0, [])
        """The lighthouse's ID of the last quorum, and its members."""
        self.requested_at = -math.inf
        """When this group last sent a quorum request to the lighthouse."""
        self.process_group: SimProcessGroup | None = None

    def disconnect(self) -> None:
        """Leave the process group at once."""
        if self.process_group is not None:
            self.process_group.leave(self)
        self.process_group = None

    def quorum(self, effect: effects.RequestQuorum) -> SimCoroutine:
        """Request a quorum. After a failure, wait until the lighthouse has received a few heartbeats."""
        w = self.world
        if effect.local_key:
            return self.local_quorum(effect)
        self.requested_at = w.now
        if self.late_quorum is not None and w.rng.random() < 0.5:
            late, self.late_quorum = self.late_quorum, None
            w.log(self, f"a late quorum arrives: {late.key}")
            yield w.delay()
            self.quorum_number = late.number
            return late
        w.ask_lighthouse(self, self.ticket, effect.request)
        result = yield w.times.ask
        if isinstance(result, NumberedQuorum):
            number, members = int(result.key.split(".")[0]), [p.name for p in result.participants]
            before, self.last_membership = self.last_membership, (number, members)
            if number > before[0] or members == before[1]:
                self.quorum_number = result.number
                return result
            result = Failed("the lighthouse has restarted and may not know all members yet")
        beats, since = 0, w.now
        while beats < 3:
            if w.now - since > w.times.lighthouse:
                return Failed(result.reason, permanent=True)
            yield w.times.beat
            beats += int(w.beats(self))
        return result

    def local_quorum(self, effect: effects.RequestQuorum) -> effects.QuorumResult:
        """Return a quorum of only this group, and check that this neither drops a peer nor keeps a joiner waiting."""
        w, (_, members) = self.world, self.last_membership
        if members != [self.name]:
            w.fail("alone", f"{self.name} forms a quorum by itself, although its last one had {members}")
        if w.now - self.requested_at > MAX_UNASKED_S:
            w.fail("joiner", f"{self.name} hasn't asked the lighthouse for {w.now - self.requested_at:.1f} s")
        w.event_counts["local quorum"] += 1
        w.lighthouse.quorums += 1
        self.quorum_number = w.lighthouse.quorums
        return effects.QuorumResult(effect.local_key, [effect.request])

    def connect(self, effect: effects.Connect) -> SimCoroutine:
        """Form a simulated process group with the other groups in this step. Return `Failed` if that fails."""
        w, size = self.world, len(effect.active)
        self.disconnect()
        if size == 1:
            return None
        yield w.delay()
        peers = {name: w.by_address(effect.addresses[name]) for name in effect.active if name != self.name}
        if unreachable := {name: "timed out" for name, peer in peers.items() if peer.dead or w.is_cut(self, peer)}:
            yield w.between(0.0, w.times.connect)
            return Failed("a peer can't be reached", unanswered=len(unreachable), unreachable=unreachable)
        rendezvous = w.rendezvous_points.setdefault((effect.store, effect.key), Rendezvous(w))
        slot = Slot(self, self.ticket, self.quorum_number)
        rendezvous.arrive(effect.rank, size, slot)
        result = yield w.times.connect
        if not isinstance(result, SimProcessGroup):
            rendezvous.leave(effect.rank, slot)
            return Failed(f"rendezvous: {result.reason}")
        self.process_group = result
        return None

    def collect(self, part: Any, timeout_s: float, risk: float = 1.0) -> SimCoroutine:
        """Run an all-gather of `part`, and return all members' parts or `Failed`. `risk` scales the error rate."""
        if self.process_group is None:
            return [part]
        self.process_group.exchange(self, self.ticket, part, risk)
        return (yield timeout_s)

    def set_away(self, effect: effects.SetAway) -> None:
        """Go silent so that the lighthouse doesn't wait for this group, or resume heartbeats."""
        w = self.world
        if not effect.reason:
            self.beat_from = min(self.beat_from, w.now + w.times.beat)
            return
        w.last_beat(self, w.now)
        self.beat_from = math.inf
        can_leave = w.lighthouse.is_outlast and w.lighthouse.up and not w.is_cut(self, None)
        if can_leave and not w.unlucky(w.scenario.loss_p):
            w.after(w.delay(), w.lighthouse.leave, self.name, w.now)

    def fetch(self, effect: effects.FetchState) -> SimCoroutine:
        """Simulate downloading the requested training state from any peer that has it. Return it, or `Failed`."""
        w = self.world
        snapshot: Snapshot | None = None
        # the donor got its quorum at the same time, and is only now taking the snapshot
        until = w.now + w.times.exchange
        while w.now < until and not self.donors(effect):
            yield w.times.beat
        for _ in range(3):
            yield w.scenario.heal_s * w.between(0.1, 0.6)
            donors = self.donors(effect)
            if not donors:
                return Failed("no donor has it")
            silent = min(w.silence(self, donor) for donor in donors)
            yield min(silent, w.times.exchange)
            if silent > w.times.exchange:
                return Failed("the donors are silent")
            snapshot = snapshot or donors[0].snapshot
        return snapshot

    def donors(self, effect: effects.FetchState) -> list[SimProcess]:
        """Return the live peers that can serve the requested snapshot of the training state."""
        candidates = map(self.world.by_address, effect.donors.values())
        return [d for d in candidates if not d.dead and d.snapshot and self.is_wanted(d.snapshot, effect)]

    def fetch_update(self, effect: effects.FetchUpdate | effects.ReplayRound) -> SimCoroutine:
        """Fetch an update that this replica missed."""
        w = self.world
        yield w.scenario.heal_s * w.between(0.0, 0.5)
        donors = [w.by_address(address) for address in effect.donors.values()]
        cached = [u for d in donors if not d.dead and not w.silence(self, d) for u in d.updates if u.follows(effect)]
        return cached[0] if cached else Failed(f"no donor has cached the update after step {effect.step}")

    @staticmethod
    def is_wanted(snapshot: Snapshot, effect: effects.FetchState) -> bool:
        """Return whether a peer's snapshot has the requested step and commit history."""
        return (snapshot.step, snapshot.lineage) == (effect.step, effect.lineage)
