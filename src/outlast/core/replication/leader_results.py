"""Small results that the leader computes in a step's update, and that every process needs before it can go on.

The other processes fetch them from the leader's rank 0. They stop waiting when the leader leaves, commits the step, or
asks for a quorum. A process that then lacks a monitored metric restarts.
"""

import json
import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from outlast.config.timeouts import Timeouts
from outlast.core.replication.transfer.requests import PeerRequests
from outlast.core.replication.transport.rank_network import RankNetwork

MAX_KEPT = 256
"""How many results are kept for groups that replay their steps."""
_PENDING = b"pending"
_OMITTED = b"omitted"


class LeaderResults:
    """Serves the results that this group has, and fetches the others. Peers reach only those of rank 0.

    Args:
        network: This rank's listener.
        timeouts: The job's timeouts.
        may_compute: Given a step, returns whether this group may still get to that step's results without a quorum.
            Otherwise no peer must wait for them, because the quorum would wait for that peer.
        committed_step: Returns the number of committed steps.
        has_left: Returns whether the lighthouse has reported a member as absent.
        waiting: Returns a context manager that keeps the watchdog from taking one request for a hang.
    """

    def __init__(
        self,
        network: RankNetwork,
        timeouts: Timeouts,
        may_compute: Callable[[int], bool],
        committed_step: Callable[[], int],
        has_left: Callable[[str], bool],
        waiting: Callable[[], AbstractContextManager[Any]],
    ) -> None:
        self._timeouts = timeouts
        self._may_compute = may_compute
        self._committed_step = committed_step
        self._has_left = has_left
        self._waiting = waiting
        self._results: dict[tuple[int, str], bytes] = {}
        self._changed = threading.Condition()
        self._requests = PeerRequests(network, "leader results", self._serve, timeouts)

    def close(self) -> None:
        """Close the connections to peers."""
        self._requests.close()

    def offer(self, step: int, name: str, result: bytes) -> None:
        """Let peers fetch a result."""
        with self._changed:
            self._results[step, name] = result
            if len(self._results) > MAX_KEPT:
                del self._results[next(iter(self._results))]
            self._changed.notify_all()

    def fetch(self, step: int, name: str, leader: str, peers: Mapping[str, str]) -> bytes | None:
        """Return a result, or None if the leader is lost and no peer has received it.

        It is empty if the leader has committed the step without it. The wait for a peer ends at the latest when that
        peer's watchdog reports it as hung.

        Args:
            step: The open step.
            name: Identifies the result within that step.
            leader: The group to wait for. If it is empty, as in a replayed step, this waits for each peer in turn.
            peers: The addresses of the groups that take part in the step.
        """
        request = json.dumps([step, name]).encode()
        for peer in sorted(peers, key=lambda peer: peer != leader):
            reply = self._ask(peer, peers[peer], request)
            while reply == _PENDING and leader in ("", peer):
                reply = self._ask(peer, peers[peer], request)
            if reply == _OMITTED and peer == leader:
                return b""
            if reply and reply not in (_PENDING, _OMITTED):
                self.offer(step, name, reply)
                return reply
        return None

    def _ask(self, peer: str, address: str, request: bytes) -> bytes | None:
        with self._waiting():
            reply = self._requests.send(peer, address, request, lambda: self._has_left(peer))
        return None if reply == _PENDING and self._has_left(peer) else reply

    def _serve(self, request: bytes) -> bytes | None:
        step, name = json.loads(request)
        with self._changed:
            if self._may_compute(step):
                self._changed.wait_for(lambda: (step, name) in self._results, self._timeouts.heartbeat_interval)
            if self._may_compute(step):
                return self._results.get((step, name), _PENDING)
            return self._results.get((step, name), _OMITTED if step <= self._committed_step() else None)
