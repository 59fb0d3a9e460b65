"""Simulated links between the groups' hosts, whose rates change, and the time that transfers take on them.

The planner estimates those times by a formula. Here they follow from flows that share each link fairly.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from outlast.core.replication.protocol.links.measurements import PayloadSizes

Flows = Mapping[tuple[int, int], float]
"""The groups that send and receive -> bytes, or the seconds after which those have arrived."""


@dataclass(frozen=True)
class LinkChange:
    """From `at_s` on, a group's host sends and receives this many bytes per second."""

    at_s: float
    group: int
    send_rate: float
    receive_rate: float


@dataclass(frozen=True)
class BlockedPair:
    """Two groups that can't connect to each other between two times, although both reach the lighthouse."""

    groups: frozenset[int]
    from_s: float = 0.0
    until_s: float = math.inf


@dataclass(frozen=True)
class SimLinks:
    """The network of a simulated run.

    Attributes:
        sizes: What the groups send.
        rate: The bytes per second of each link in each direction, until it changes.
        changes: In order of time.
        blocked: The pairs that can't connect.
        has_statistics: Whether the kernel measures an all-reduce, which gVisor's doesn't.
        hosts: For each group, the first group on its host. By default, each has its own host.
    """

    sizes: PayloadSizes
    rate: float
    changes: Sequence[LinkChange] = ()
    blocked: Sequence[BlockedPair] = ()
    has_statistics: bool = True
    hosts: Sequence[int] = ()

    def host(self, group: int) -> int:
        """Return the first group on a group's host, by which `changes` name that host."""
        return self.hosts[group] if self.hosts else group

    def is_blocked(self, one: int, other: int, now: float) -> bool:
        """Return whether two groups can't connect."""
        return any(pair.groups == {one, other} and pair.from_s <= now < pair.until_s for pair in self.blocked)

    def transfer(self, flows: Flows, now: float) -> dict[tuple[int, int], float]:
        """Return when each of some simultaneous flows ends. A flow within a host takes no time."""
        latest = {change.group: change for change in self.changes if change.at_s <= now}
        ends = {path: (self.host(path[0]), self.host(path[1])) for path in flows}
        remaining = {path: num_bytes for path, num_bytes in flows.items() if num_bytes and len({*ends[path]}) > 1}
        ended_s = dict.fromkeys(flows, 0.0)
        elapsed_s = 0.0
        while remaining:
            senders = Counter(ends[path][0] for path in remaining)
            receivers = Counter(ends[path][1] for path in remaining)
            rates = {
                path: min(
                    (latest[sender].send_rate if sender in latest else self.rate) / senders[sender],
                    (latest[receiver].receive_rate if receiver in latest else self.rate) / receivers[receiver],
                )
                for path, (sender, receiver) in ends.items()
                if path in remaining
            }
            next_s = min(remaining[path] / rate for path, rate in rates.items())
            elapsed_s += next_s
            ended_s |= dict.fromkeys(remaining, elapsed_s)
            remaining = {path: left for path in remaining if (left := remaining[path] - next_s * rates[path]) >= 1}
        return ended_s

    def all_reduce_flows(self, groups: Sequence[int], terms: Sequence[int], weights: Sequence[int]) -> Flows:
        """Return the bytes of an all-reduce, given each group's number of gradients and its relative part."""
        parts = [weight / sum(weights) for weight in weights]
        return {
            (sender, receiver): self.sizes.term_bytes * (terms[i] * parts[j] + parts[i])
            for i, sender in enumerate(groups)
            for j, receiver in enumerate(groups)
            if i != j
        }
