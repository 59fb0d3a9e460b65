"""Simulated process groups: a rendezvous per (store, prefix), and collectives that may succeed on some members only."""

from dataclasses import dataclass, field
from typing import Any

from outlast.core.replication.protocol.effects import Failed
from sim.process import SimProcess
from sim.world import World

_RETRY_S = 0.25  # retransmission interval while two members are partitioned
_SILENT_S = 1.4  # time for the kernel to retransmit three times


@dataclass
class Slot:
    """A process's entry in a simulated rendezvous, with the numbers of its pending wait and of its quorum."""

    process: SimProcess
    ticket: int
    number: int
    gone: bool = False


class Rendezvous:
    """A simulated rendezvous under one key prefix of a store. It keeps old entries, so reusing a prefix is detected."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.slots: dict[int, Slot] = {}
        self.process_group: SimProcessGroup | None = None

    def arrive(self, rank: int, size: int, slot: Slot) -> None:
        """Add a process to the rendezvous, and form the process group once all `size` members have arrived."""
        old = {s.number for s in self.slots.values()} - {slot.number}
        if old:
            self.world.fail(
                "store name", f"{slot.process.name} finds entries of quorums {sorted(old)} in {slot.number}"
            )
        self.slots[rank] = slot
        self._match(size)

    def _match(self, size: int) -> None:
        slots = [self.slots[r] for r in range(size) if r in self.slots]
        if self.process_group or len(slots) < size or any(s.gone or s.process.dead for s in slots):
            return  # the members that have arrived will time out
        members = [s.process for s in slots]
        if self.world.any_cut(members):
            self.world.after(_RETRY_S, self._match, size)
            return
        self.process_group = SimProcessGroup(self.world, members)
        for s in slots:
            s.process.member_of = self.process_group
            bad = self.world.unlucky(self.world.scenario.transport_p)
            self.world.send(s.process, s.ticket, Failed("connection reset") if bad else self.process_group)

    def leave(self, rank: int, slot: Slot) -> None:
        """Remove a process from the rendezvous after its wait failed or timed out."""
        slot.gone = True
        if self.slots.get(rank) is slot and self.process_group:
            self.process_group.leave(slot.process)


@dataclass
class Collective:
    """One collective operation: the members' contributions and the waiting members."""

    parts: dict[int, Any] = field(default_factory=dict)
    waiting: dict[int, int] = field(default_factory=dict)
    done: bool = False
    cut_at: float | None = None
    risk: float = 1.0


class SimProcessGroup:
    """A simulated process group, whose collectives may succeed on only some members. `members` is in rank order."""

    def __init__(self, world: World, members: list[SimProcess]) -> None:
        self.world = world
        self.members = members
        self.left: set[int] = set()
        self.rounds: dict[int, Collective] = {}
        self.at: dict[int, int] = {}

    def exchange(self, process: SimProcess, ticket: int, part: Any, risk: float = 1.0) -> None:
        """Contribute `part` to the next all-gather. The process later receives all parts by rank, or `Failed`.

        `risk` scales the scenario's probability of an error.
        """
        self.wait(process, ticket, self._contribute(process, part, risk))

    def start(self, process: SimProcess, part: Any, risk: float) -> Collective:
        """Contribute `part` to the next all-gather, whose result the process receives only after `wait`."""
        collective = self._contribute(process, part, risk)
        self._complete(collective)
        return collective

    def _contribute(self, process: SimProcess, part: Any, risk: float) -> Collective:
        number = self.at[process.uid] = self.at.get(process.uid, -1) + 1
        r = self.rounds.setdefault(number, Collective(risk=risk))
        r.parts[process.uid] = part
        return r

    def wait(self, process: SimProcess, ticket: int, r: Collective) -> None:
        """Let a process receive the result of an all-gather to which it has contributed."""
        r.waiting[process.uid] = ticket
        if r.done:
            self._deliver(process, ticket, [r.parts[member.uid] for member in self.members])
        elif any(o.uid not in r.parts and o.uid in self.left for o in self.members):
            self._report_departure(r, process)
        else:
            self._complete(r)

    def _complete(self, r: Collective) -> None:
        if r.done or len(r.parts) < len(self.members):
            return
        waiting = [process for process in self.members if process.uid in r.waiting]
        if self.world.any_cut(waiting):
            r.cut_at = self.world.now if r.cut_at is None else r.cut_at
            if self.world.now - r.cut_at >= _SILENT_S:
                self._report_unresponsive(r, waiting)
            self.world.after(_RETRY_S, self._complete, r)
            return
        r.done = True
        parts = [r.parts[process.uid] for process in self.members]
        lucky = [process for process in waiting if not self.world.unlucky(r.risk * self.world.scenario.transport_p)]
        for process in waiting:
            if process in lucky:
                self.world.after(self.world.delay(), self._deliver, process, r.waiting[process.uid], parts)
            else:
                self.world.send(process, r.waiting[process.uid], Failed("connection reset"))
        if 0 < len(lucky) < len(waiting) and self.world.unlucky(0.5):  # a partial commit: the worst moment for a fault
            self.world.after(self.world.between(0.0, 0.05), self.world.strike, self.world.rng.choice(lucky))

    def _report_unresponsive(self, r: Collective, waiting: list[SimProcess]) -> None:
        for process in waiting:
            if silent := {other.name: "no answer" for other in waiting if self.world.is_cut(process, other)}:
                self.world.send(
                    process, r.waiting[process.uid], Failed("a peer stopped responding", unreachable=silent)
                )

    def _deliver(self, process: SimProcess, ticket: int, parts: list[Any]) -> None:
        broken = bool(self.left) and self.world.rng.random() < 0.3
        self.world.send(process, ticket, Failed("broken at the end") if broken else parts, delay=0.0)

    def leave(self, process: SimProcess) -> None:
        """Remove a member. Peers that wait for its contribution fail, and those that have it may still succeed."""
        if process.uid in self.left:
            return
        self.left.add(process.uid)
        for r in self.rounds.values():
            r.waiting.pop(process.uid, None)
            if r.done:
                continue
            if process.uid in r.parts and self.world.rng.random() < 0.7:
                del r.parts[process.uid]
            if process.uid not in r.parts:
                for other in self.members:
                    if other.uid in r.waiting:
                        self._report_departure(r, other)
            else:
                self._complete(r)

    def _report_departure(self, r: Collective, process: SimProcess) -> None:
        gone = [o for o in self.members if o.uid in self.left and o.uid not in r.parts]
        if any(not self.world.is_cut(process, o) for o in gone):
            self.world.send(process, r.waiting[process.uid], Failed(f"{gone[0].name} is gone"))
