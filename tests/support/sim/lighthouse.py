"""A simulated lighthouse, outlast's or torchft's. Both use the real quorum rules of `lighthouse.quorum`."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from outlast.core.replication.lighthouse.quorum import QuorumRules, decide
from outlast.core.replication.protocol.effects import Participant, QuorumResult


@dataclass(frozen=True)
class NumberedQuorum(QuorumResult):
    """A quorum with a unique number that only the simulator knows."""

    number: int = 0


@dataclass
class Waiter:
    """A quorum request that is waiting at the simulated lighthouse. Its caller may have died without notice."""

    request: Participant
    reply: Callable[[NumberedQuorum], None]
    fail: Callable[[Any], None]
    until: float


class SimLighthouse:
    """A simulated lighthouse server that can crash and restart, losing its pending quorum requests.

    Args:
        min_replicas: The minimum size of a quorum.
        join_s: How long to wait for live members that haven't requested a quorum.
        unique: Whether a quorum's key includes its creation time as well as its ID.
        is_outlast: Whether members can leave, and the last quorum and its ID survive a restart.
    """

    def __init__(self, min_replicas: int, join_s: float, unique: bool = True, is_outlast: bool = False) -> None:
        self.min_replicas = min_replicas
        self.join_s = join_s
        self.unique = unique
        self.is_outlast = is_outlast
        self.up = True
        self.incarnation = 0
        self.quorums = 0
        """The number of quorums over all restarts, which only the simulator knows."""
        self.previous: list[str] | None = None
        self.quorum_id = 0
        self.holders: list[str] = []
        """The members of the last quorum that had the newest state. Only outlast's lighthouse tracks them."""
        self.start(0.0)

    def start(self, now: float) -> None:
        """Start a new lighthouse process."""
        self.incarnation += 1
        self.up = True
        self.requests: dict[str, Participant] = {}
        self.joined: dict[str, float] = {}
        self.waiters: list[Waiter] = []
        self.holders = []
        if not self.is_outlast:
            self.previous = None
            self.quorum_id = 0
        self.last_seen: dict[str, float] = dict.fromkeys(self.previous or (), now)
        """The last heartbeat of each member that is currently silent."""

    def crash(self) -> list[Waiter]:
        """Crash the simulated lighthouse, and return the pending quorum requests, which fail with it."""
        failed, self.waiters = self.waiters, []
        self.up = False
        return failed

    def leave(self, name: str, at: float) -> None:
        """Stop waiting for a member, unless it has sent a heartbeat since `at`."""
        if self.last_seen.get(name, 0.0) <= at:
            self.last_seen.pop(name, None)

    def add_request(self, waiter: Waiter, now: float) -> None:
        """Add a quorum request, which also counts as a heartbeat."""
        name = waiter.request.name
        self.last_seen[name] = max(now, self.last_seen.get(name, now))
        self.requests[name] = waiter.request
        self.joined[name] = now
        self.waiters.append(waiter)

    def tick(self, now: float, healthy: Collection[str]) -> NumberedQuorum | None:
        """Form a quorum if possible and reply to its members. Other requests stay pending."""
        rules = QuorumRules(self.min_replicas, self.join_s)
        last_seen = dict.fromkeys(healthy, now)
        members = decide(now, last_seen, self.joined, self.previous, rules, holders=self.holders).members
        if members is None:
            return None
        if members != self.previous:
            self.quorum_id += 1
        self.quorums += 1
        key = f"{self.quorum_id}.{int(now)}.{int(now % 1 * 1e9)}" if self.unique else f"{self.quorum_id}"
        quorum = NumberedQuorum(key, [self.requests[name] for name in members], self.quorums)
        self.previous = members
        newest = max(self.requests[name].step for name in members)
        self.holders = [name for name in members if self.is_outlast and self.requests[name].step == newest]
        self.requests = {}
        self.joined = {}
        waiters, self.waiters = self.waiters, []
        for w in waiters:
            if w.until <= now:
                continue
            if w.request.name in members:
                w.reply(quorum)
            else:  # requeue the request, overwriting a newer one of the same member
                self.requests[w.request.name] = w.request
                self.joined[w.request.name] = now
                self.waiters.append(w)
        return quorum
