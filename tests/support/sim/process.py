"""A simulated process: the state of one incarnation of a group that the world and its peers can see.

A process is a generator. Each `yield` is a wait: it yields a timeout in seconds, and receives the message that the
world delivered meanwhile, or `TIMEOUT`. A frozen process isn't resumed until it thaws, and a crashed one never is.
"""

from collections.abc import Generator
from typing import Any, Protocol

from outlast.core.gradients.float.shares import Shares
from outlast.core.replication.protocol import effects, state_machine
from sim.lighthouse import NumberedQuorum
from sim.model import CachedUpdate, Snapshot

SimCoroutine = Generator[float, Any, Any]
TIMEOUT = effects.Failed("timeout")


class ProcessExit(Exception):
    """The process exits with an error. If `restart` is set, its launcher starts a new one."""

    def __init__(self, reason: str, restart: bool) -> None:
        super().__init__(reason)
        self.restart = restart


class Membership(Protocol):
    """The interface through which the simulator removes a dead process from its process group."""

    def leave(self, process: "SimProcess") -> None:
        """Remove a process from the process group."""
        ...


class SimProcess:
    """A simulated process, which stands for one replica group from its start to its exit.

    Args:
        group: The group's number.
        uid: A number that is unique among all processes.
        name: The member name, which is unique unless a test plants a bug.
    """

    protocol: state_machine.StepStateMachine
    state: int
    shares: Shares | None

    def __init__(self, group: int, uid: int, name: str) -> None:
        self.group = group
        self.uid = uid
        self.name = name
        self.ticket = 0
        """The number of the current wait. Messages for earlier waits are dropped."""
        self.background_replies: dict[int, Any] = {}
        """Ticket of a background operation -> its reply, or None while it is pending."""
        self.dead = self.ready = self.stopping = self.stalled = False
        self.step = 0
        self.quorum_number = 0
        """The simulator's number for the last quorum."""
        self.member_of: Membership | None = None
        """The last process group that this process was added to, even if it never learned of that."""
        self.frozen_until = 0.0
        self.inbox: list[Any] = []
        self.beat_from = 0.0
        self.late_quorum: NumberedQuorum | None = None
        """A quorum that was lost in transit, and may still arrive."""
        self.address = f"{uid}"
        self.snapshot: Snapshot | None = None
        self.updates: list[CachedUpdate] = []
        """The updates cached since the snapshot that this process serves to peers."""
        self.cached_from: int | None = None
        """The first step whose update peers can fetch."""
        self.body = self.run()

    @property
    def inputs(self) -> int:
        """The number on which the gradients of the current step depend, which by default is the state."""
        return self.state

    def run(self) -> SimCoroutine:
        """Run the process from start to exit."""
        raise NotImplementedError
