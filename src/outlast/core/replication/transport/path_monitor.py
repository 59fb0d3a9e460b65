"""Tells a path that has stopped advancing from one that is slow, and from a peer that is computing or paused.

The kernel of such a peer still acknowledges data and keepalive probes. A path has stalled if they go unanswered. A
sandbox such as gVisor doesn't report that, so there only the timeout of a swap ends the wait.
"""

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass

from outlast.core.network import tcp_info
from outlast.core.network.connections import FREQUENT_KEEPALIVE_S, STALLED, probe_frequently
from outlast.core.replication.transport.rank_network import Peer
from outlast.core.replication.transport.streams import Stream
from outlast.core.replication.transport.tcp_group import CLOSED, TcpGroup

_CHECKS_PER_STALL = 12
"""How often the paths are checked within the time after which one counts as stalled."""


@dataclass
class StallTimer:
    """Measures for how long a symptom has lasted without a byte passing. Callers pass in the time."""

    num_bytes: int = 0
    since: float | None = None

    def update(self, now: float, num_bytes: int, has_symptom: bool) -> float:
        """Record an observation, and return the seconds for which all have had the symptom and these bytes."""
        if not has_symptom:
            self.since = None
        elif self.since is None or num_bytes != self.num_bytes:
            self.since = now
        self.num_bytes = num_bytes
        return 0.0 if self.since is None else now - self.since


class _Path:
    """The connections to and from one peer.

    Attributes:
        num_bytes: The bytes that had passed in both directions at the last check.
        is_stalled: Whether the peer's host has stopped responding.
        is_abandoned: Whether the peer has closed its connections, but the rest of its message doesn't arrive.
        drops_large_packets: Whether data goes unanswered although small packets pass.
    """

    def __init__(self, outgoing: Stream, incoming: Stream, stall_s: float) -> None:
        self.num_bytes = 0
        self.is_stalled = False
        self.is_abandoned = False
        self.drops_large_packets = False
        self._outgoing = outgoing
        self._incoming = incoming
        self._stall_s = stall_s
        self._retransmitting = StallTimer()
        self._closing = StallTimer()
        self._probed = incoming.connections[0]
        probe_frequently(self._probed)

    def check(self, now: float) -> None:
        """Update the attributes."""
        sent = self._outgoing.count_delivered()
        received = self._incoming.count_delivered()
        self.num_bytes = sent + received
        is_waiting = self._incoming.is_receiving

        retries = max(tcp_info.count_retransmissions(each) for each in self._outgoing.connections)
        retried_s = self._retransmitting.update(now, sent, retries > 0)
        cannot_send = retries >= tcp_info.MIN_RETRIES and retried_s >= self._stall_s
        # An outage while no message is due does no harm.
        cannot_receive = is_waiting and tcp_info.ignores_probes(self._probed, self._stall_s)
        self.is_stalled = cannot_send or cannot_receive
        self.drops_large_packets = retried_s > FREQUENT_KEEPALIVE_S and tcp_info.has_answered(self._probed, retried_s)

        # A peer that can't send gives up. The end of its own connections is then stuck behind their data.
        has_closed = is_waiting and tcp_info.has_ended(self._outgoing.connections[0])
        self.is_abandoned = self._closing.update(now, received, has_closed) >= self._stall_s / 2


class PathMonitor:
    """Aborts a process group when a path to another host stalls.

    It has its own thread, because a swap ends for the sender once the kernel has taken the message.

    Args:
        group: The process group. The monitor ends with it.
        peers: The other members, by rank.
        stall_s: The time without an answer after which a path counts as stalled.

    Attributes:
        advanced_at: The monotonic time at which bytes were last seen to pass between this host and another.
    """

    def __init__(self, group: TcpGroup, peers: Mapping[int, Peer], stall_s: float) -> None:
        self.advanced_at = 0.0
        self._group = group
        self._peers = peers
        self._stall_s = stall_s
        self._paths = {r: _Path(group.outgoing[r], group.incoming[r], stall_s) for r in group.remote_peers}
        self._thread = threading.Thread(target=self._run, name="path monitor", daemon=True)
        if self._paths:
            self._thread.start()

    def join(self) -> None:
        """Wait until the monitor of an aborted group has ended, so that new connections use what it has found."""
        if self._paths:
            self._thread.join()

    def _run(self) -> None:
        paths = self._paths
        while not self._group.aborted.wait(self._stall_s / _CHECKS_PER_STALL):
            now = time.monotonic()
            for path in paths.values():
                before = path.num_bytes
                path.check(now)
                if path.num_bytes != before:
                    self.advanced_at = now
            if stalled := [r for r, path in paths.items() if path.is_stalled]:
                unreachable = {self._peers[r].name: f"{self._group.outgoing[r].address} ({STALLED})" for r in stalled}
                self._group.abort(f"another group {STALLED}", unreachable)
            elif any(path.is_abandoned for path in paths.values()):
                self._group.abort(CLOSED)
        for r, path in paths.items():
            if path.drops_large_packets:  # also if a peer has noticed its own stall first, and aborted the group
                self._peers[r].use_small_segments()
