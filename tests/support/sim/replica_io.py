"""The network operations of a simulated replica: quorums, rendezvous, collectives and state transfers.

The step protocol does no I/O. It yields *effects*, such as "request a quorum", and gets their results back. In a real
run, sockets perform them. Here they are performed in the simulator's `World`, in virtual time and under random faults.

A method that has to wait is a generator. `reply = yield seconds` waits that long at most, and gives the message that
has arrived meanwhile or else a `Failed`. A bare `yield seconds` lets the time pass. A request carries `self.ticket`,
the number of the wait that its reply belongs to.
"""

import math
from collections.abc import Mapping
from typing import Any

from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.division.piece_ranges import pieces_in_order
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.protocol.links.measurements import ExchangeTraffic, ProbeResult
from sim.lighthouse import NumberedQuorum
from sim.model import Snapshot
from sim.process import SimCoroutine, SimProcess
from sim.transport import Rendezvous, SimProcessGroup, Slot
from sim.world import World

MAX_UNASKED_S = 1.0
"""How long after its last request to the lighthouse a group may begin a step, and so keep a joiner waiting."""
_HEARTBEATS_BEFORE_RETRY = 3
"""How many heartbeats the lighthouse must receive before a failed quorum request is repeated."""
_MAX_PROBE_S = 2.0
_TRANSFER_PARTS = 3
"""A state is downloaded in this many parts, between which its donors may fail."""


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
        world = self.world
        if effect.local_key:
            return self.local_quorum(effect)
        self.requested_at = world.now
        if self.late_quorum is not None and world.rng.random() < 0.5:  # a delayed reply to an earlier request
            late, self.late_quorum = self.late_quorum, None
            world.log(self, f"a late quorum arrives: {late.key}")
            yield world.delay()
            self.quorum_number = late.number
            return late
        world.ask_lighthouse(self, self.ticket, effect.request)
        result = yield world.times.ask
        if isinstance(result, NumberedQuorum):
            if self._accept_membership(result):
                self.quorum_number = result.number
                return result
            result = Failed("the lighthouse has restarted and may not know all members yet")
        is_reachable = yield from self._wait_for_heartbeats()
        return result if is_reachable else Failed(result.reason, permanent=True)

    def _accept_membership(self, quorum: NumberedQuorum) -> bool:
        """Remember a quorum's ID and members, and return whether the quorum can be trusted.

        A lighthouse raises the ID whenever the members change. Other members without a higher ID mean a restart.
        """
        last_id, last_members = self.last_membership
        quorum_id = int(quorum.key.split(".")[0])
        members = [participant.name for participant in quorum.participants]
        self.last_membership = (quorum_id, members)
        return quorum_id > last_id or members == last_members

    def _wait_for_heartbeats(self) -> SimCoroutine:
        """Wait until the lighthouse has received a few heartbeats. Return False if that takes too long."""
        world = self.world
        beats = 0
        since = world.now
        while beats < _HEARTBEATS_BEFORE_RETRY:
            if world.now - since > world.times.lighthouse:
                return False
            yield world.times.beat
            if world.beats(self):
                beats += 1
        return True

    def local_quorum(self, effect: effects.RequestQuorum) -> effects.QuorumResult:
        """Return a quorum of only this group, and check that this neither drops a peer nor keeps a joiner waiting."""
        world = self.world
        (_, members) = self.last_membership
        if members != [self.name]:
            world.fail("alone", f"{self.name} forms a quorum by itself, although its last one had {members}")
        if world.now - self.requested_at > MAX_UNASKED_S:
            world.fail("joiner", f"{self.name} hasn't asked the lighthouse for {world.now - self.requested_at:.1f} s")
        world.event_counts["local quorum"] += 1
        world.lighthouse.quorums += 1
        self.quorum_number = world.lighthouse.quorums
        return effects.QuorumResult(effect.local_key, [effect.request])

    def connect(self, effect: effects.Connect) -> SimCoroutine:
        """Form a simulated process group with the other groups in this step. Return `Failed` if that fails."""
        world = self.world
        size = len(effect.active)
        self.disconnect()
        if size == 1:
            return None
        yield world.delay()
        peers = {name: world.by_address(effect.addresses[name]) for name in effect.active if name != self.name}
        unreachable = {name: "timed out" for name, peer in peers.items() if peer.dead or world.is_cut(self, peer)}
        if unreachable:
            yield world.between(0.0, world.times.connect)
            return Failed("a peer can't be reached", unreachable=unreachable)
        rendezvous = world.rendezvous_points.setdefault((effect.store, effect.key), Rendezvous(world))
        slot = Slot(self, self.ticket, self.quorum_number)
        rendezvous.arrive(effect.rank, size, slot)
        result = yield world.times.connect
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
        world = self.world
        if not effect.reason:  # the group is back
            self.beat_from = min(self.beat_from, world.now + world.times.beat)
            return
        world.last_beat(self, world.now)
        self.beat_from = math.inf
        if effect.is_left_out and self.name in world.lighthouse.holders:
            world.lighthouse.holders.remove(self.name)
        # Only outlast's own lighthouse takes a notice of leaving. Any other waits for the heartbeats to expire.
        can_leave = world.lighthouse.is_outlast and world.lighthouse.up and not world.is_cut(self, None)
        if can_leave and not world.unlucky(world.scenario.loss_p):
            world.after(world.delay(), world.lighthouse.leave, self.name, world.now)

    def find_departed(self, effect: effects.FindDeparted) -> tuple[str, ...]:
        """Return the members whose heartbeats have stopped. Only outlast's lighthouse announces that."""
        world = self.world
        if not (world.lighthouse.is_outlast and world.lighthouse.up) or world.is_cut(self, None):
            return ()
        alive = {process.name for process in world.alive if world.beats(process)}
        return tuple(name for name in effect.members if name not in alive)

    def probe(self, effect: effects.ProbePaths) -> SimCoroutine:
        """Simulate a probe of the paths to some members, and return its result."""
        world = self.world
        began = world.now
        world.event_counts["probe"] += 1
        peers = [world.by_address(address) for address in effect.members.values()]
        unreachable = {peer.name: "timed out" for peer in peers if peer.dead or world.is_cut(self, peer)}
        if unreachable:
            yield world.times.connect
        reachable = [peer for peer in peers if peer.name not in unreachable and self._is_remote(peer.group)]
        local = [peer.name for peer in peers if peer.name not in unreachable and peer not in reachable]
        if not (world.scenario.links and effect.num_bytes and reachable):
            return ProbeResult(unreachable=unreachable, took_s=world.now - began, local=local)
        paths = [path for peer in reachable for path in ((self.group, peer.group), (peer.group, self.group))]
        ended_s = world.scenario.links.transfer(dict.fromkeys(paths, effect.num_bytes), world.now)
        yield min(_MAX_PROBE_S, max(ended_s.values()))
        return ProbeResult(
            send_rates={peer.name: round(effect.num_bytes / ended_s[self.group, peer.group]) for peer in reachable},
            receive_rates={peer.name: round(effect.num_bytes / ended_s[peer.group, self.group]) for peer in reachable},
            unreachable=unreachable,
            took_s=world.now - began,
            local=local,
        )

    def send_gradients(self) -> SimCoroutine:
        """Spend the time that the links need for the current attempt's all-reduce, and return its traffic."""
        world = self.world
        plan = self.protocol.plan
        if not (world.scenario.links and plan and len(plan.active) > 1):
            return None
        links = world.scenario.links
        rules = self.protocol.rules
        groups = {name: world.by_address(self.protocol.peers[name]).group for name in plan.active}
        pieces = [pieces_in_order(sorted(plan.assignment[n]), rules.num_microbatches, rules.term_size) for n in groups]
        terms = [len(own) if rules.has_shares and own and own[0].start else min(1, len(own)) for own in pieces]
        flows = links.all_reduce_flows(list(groups.values()), terms, plan.part_weights or [1] * len(groups))
        ended_s = links.transfer(flows, world.now)
        world.event_counts["unequal parts"] += bool(plan.part_weights)
        yield (took_s := max(ended_s.values()))
        remote = {name: (self.group, group) for name, group in groups.items() if self._is_remote(group)}
        sent = {name: (round(flows[path]), ended_s[path]) for name, path in remote.items() if links.has_statistics}
        return ExchangeTraffic(sent, packed_percent=100, wait_us=round(1e6 * took_s))

    def _is_remote(self, group: int) -> bool:
        """Return whether a group is on another host."""
        links = self.world.scenario.links
        return links is not None and links.host(group) != links.host(self.group)

    def _download_s(self, num_bytes: int, donors: Mapping[str, str]) -> float:
        """Return the time that the links need for a payload from some donors."""
        world = self.world
        assert world.scenario.links is not None
        flows = {(world.by_address(address).group, self.group): num_bytes / len(donors) for address in donors.values()}
        return max(world.scenario.links.transfer(flows, world.now).values())

    def fetch(self, effect: effects.FetchState) -> SimCoroutine:
        """Simulate downloading the requested training state from any peer that has it. Return it, or `Failed`."""
        world = self.world
        snapshot: Snapshot | None = None
        # the donor got its quorum at the same time, and is only now taking the snapshot
        until = world.now + world.times.exchange
        while world.now < until and not self.donors(effect):
            yield world.times.beat
        if links := world.scenario.links:
            yield self._download_s(links.sizes.state_bytes, effect.donors)
        for _ in range(_TRANSFER_PARTS):
            yield world.scenario.heal_s * world.between(0.1, 0.6)
            donors = self.donors(effect)
            if not donors:
                return Failed("no donor has it")
            silence_s = min(world.silence(self, donor) for donor in donors)
            yield min(silence_s, world.times.exchange)
            if silence_s > world.times.exchange:
                return Failed("the donors are silent")
            snapshot = snapshot or donors[0].snapshot
        return snapshot

    def donors(self, effect: effects.FetchState) -> list[SimProcess]:
        """Return the live peers that can serve the requested snapshot of the training state."""
        candidates = map(self.world.by_address, effect.donors.values())
        return [
            peer for peer in candidates if not peer.dead and peer.snapshot and self.is_wanted(peer.snapshot, effect)
        ]

    def fetch_update(self, effect: effects.FetchUpdate | effects.ReplayRound) -> SimCoroutine:
        """Fetch an update that this replica missed."""
        world = self.world
        yield world.scenario.heal_s * world.between(0.0, 0.5)
        donors = [world.by_address(address) for address in effect.donors.values()]
        if links := world.scenario.links:
            until = world.now + world.times.exchange  # a group that follows asks for an update before it is made
            while world.now < until and any(donor.step == effect.step and world.beats(donor) for donor in donors):
                yield world.times.beat
            yield self._download_s(links.sizes.update_bytes, effect.donors)
            donors = [donor for donor in donors if donor.step - effect.step <= links.sizes.num_cached]
        reachable = [donor for donor in donors if not donor.dead and not world.silence(self, donor)]
        cached = [update for donor in reachable for update in donor.updates if update.follows(effect)]
        return cached[0] if cached else Failed(f"no donor has cached the update after step {effect.step}")

    @staticmethod
    def is_wanted(snapshot: Snapshot, effect: effects.FetchState) -> bool:
        """Return whether a peer's snapshot has the requested step and commit history."""
        return (snapshot.step, snapshot.lineage) == (effect.step, effect.lineage)
