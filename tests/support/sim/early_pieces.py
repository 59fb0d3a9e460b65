"""The simulated transfers of pieces that precede an all-reduce, as in `core/gradients/float/early_pieces.py`."""

from collections import deque
from collections.abc import Sequence

from outlast.core.gradients.float.shares import Transfer
from outlast.core.replication.protocol.effects import Failed
from sim.group import SimGroup
from sim.model import SimTerm
from sim.process import SimCoroutine
from sim.transport import Collective


class SimEarlyPieces:
    """One simulated group's side of the transfers of one attempt.

    Attributes:
        received: The pieces and terms that have arrived, by their first microbatches.
    """

    def __init__(self, replica: SimGroup, transfers: Sequence[Transfer] = ()) -> None:
        self.replica = replica
        self.world = replica.world
        self.remaining = deque(transfers)
        self.started = deque[tuple[Transfer, Collective]]()
        self.received = dict[int, SimTerm]()

    def send(self) -> None:
        """Start the transfers for which this group has its piece, or sends none."""
        r = self.replica
        while self.remaining and r.process_group:
            slots = self.remaining[0].get(r.process_group.members.index(r), ())
            own = next((term for term in r.sums.terms if term.microbatches == tuple(slots)), None)
            if slots and own is None:
                return
            self.world.event_counts["early piece"] += own is not None
            self.started.append((self.remaining.popleft(), r.process_group.start(r, own, risk=0.1)))

    def finish(self) -> SimCoroutine:
        """Wait for the transfers, and check that each has carried what this group expected. Return `Failed` or None."""
        r = self.replica
        w = self.world
        if self.remaining:
            w.fail("early", f"{r.name} hasn't computed its piece of the transfer {self.remaining[0]}")
        while self.started:
            assert r.process_group is not None
            transfer, collective = self.started.popleft()
            r.process_group.wait(r, r.ticket, collective)
            if isinstance(parts := (yield r.arrival_s()), Failed):
                w.event_counts["early transfer failed"] += 1
                return parts
            for sender, slots in transfer.items():
                if not isinstance(part := parts[sender], SimTerm) or part.microbatches != tuple(slots):
                    w.fail("early", f"{r.name} receives {part}: expected the microbatches {slots}")
                self.received[slots.start] = part
            if len(self.received) > w.scenario.max_pieces * len(parts):
                w.fail("memory", f"{r.name} keeps its parts of {len(self.received)} pieces")
        return None

    def as_received(self, terms: Sequence[SimTerm]) -> tuple[SimTerm, ...]:
        """Return the terms and pieces of an all-reduce, with the early ones as they were when they were sent."""
        return tuple(self.received.get(term.microbatches[0], term) for term in terms)
