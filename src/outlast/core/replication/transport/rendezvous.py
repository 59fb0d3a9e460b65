"""Connecting the members of an attempt to each other.

Every member calls every other one. It sends on the connections that it has opened, and receives on those that it has
accepted. So only one thread uses each TLS session, as OpenSSL requires, and all peers notice a member that can't be
reached.
"""

import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from outlast.core.network.connections import UnreachableError
from outlast.core.network.tcp_info import has_ended
from outlast.core.replication.transport.errors import TransportError
from outlast.core.replication.transport.rank_network import Peer, RankNetwork

SERVICE = "gradients"

Connections = dict[int, list[socket.socket]]
"""The connections of one direction, by the peer's rank in the process group."""
_Slot = tuple[int, int]
"""A peer's rank in the process group, and the index of one of its connections."""


@dataclass
class _Calls:
    """The outcomes of this member's calls in one rendezvous."""

    opened: dict[_Slot, socket.socket] = field(default_factory=dict)
    errors: dict[_Slot, OSError] = field(default_factory=dict)
    is_abandoned: bool = False


class Rendezvous:
    """Opens this rank's connections to its peers, and collects theirs, which may arrive before it has the quorum.

    Args:
        network: This rank's listener.
        timeout_s: The time limit for a call, and for the next peer to call.
    """

    def __init__(self, network: RankNetwork, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._changed = threading.Condition()
        self._accepted: dict[tuple[str, _Slot], socket.socket] = {}
        self._calls = _Calls()
        network.offer(SERVICE, self._accept)

    def connect(
        self, attempt: str, rank: int, peers: Mapping[int, Peer], per_peer: int, missing: Callable[[], str]
    ) -> tuple[Connections, Connections]:
        """Return the outgoing and the incoming connections of a new process group.

        Args:
            attempt: Identifies the process group. It has never been used before.
            rank: This member's rank in it.
            peers: The other members, by rank.
            per_peer: The number of connections to each peer, and from each.
            missing: Describes a member that has already left, or returns "". `interrupt` handles later departures.

        Raises:
            TransportError: Not all members have connected.
        """
        self._calls = calls = _Calls()
        self._close_accepted(has_ended)  # their callers have given up on an earlier attempt
        if departure := missing():
            raise TransportError(departure)
        slots = [(peer, index) for peer in peers for index in range(per_peer)]
        for slot in slots:
            args = calls, slot, peers[slot[0]], attempt, rank
            threading.Thread(target=self._call, args=args, name="rendezvous", daemon=True).start()

        with self._changed:
            try:
                self._wait(calls, attempt, slots, peers)
            except BaseException:
                calls.is_abandoned = True
                for sock in calls.opened.values():
                    sock.close()
                for slot in slots:
                    if sock := self._accepted.pop((attempt, slot), None):
                        sock.close()
                raise
            outgoing = {peer: [calls.opened[peer, i] for i in range(per_peer)] for peer in peers}
            incoming = {peer: [self._accepted.pop((attempt, (peer, i))) for i in range(per_peer)] for peer in peers}
        return outgoing, incoming

    def interrupt(self) -> None:
        """Make a pending `connect` fail at once. Thread-safe."""
        with self._changed:
            self._calls.is_abandoned = True
            self._changed.notify()

    def close(self) -> None:
        """Close the connections that no process group has taken."""
        self._close_accepted(lambda _: True)

    def _wait(self, calls: _Calls, attempt: str, slots: list[_Slot], peers: Mapping[int, Peer]) -> None:
        """Wait for this member's calls, so that an error names all unreachable peers, and then for theirs."""
        self._changed.wait_for(
            lambda: calls.is_abandoned or len(calls.opened) + len(calls.errors) == len(slots), 2 * self._timeout_s
        )
        while not calls.is_abandoned:
            if calls.errors:
                raise _describe_errors({peers[peer].name: error for (peer, _), error in calls.errors.items()})
            if len(calls.opened) == len(slots) and all((attempt, slot) in self._accepted for slot in slots):
                return
            if not self._changed.wait(self._timeout_s):
                raise TransportError(f"not all {len(peers) + 1} groups connected within {self._timeout_s:g} s")
        raise TransportError("a group left during the rendezvous")

    def _call(self, calls: _Calls, slot: _Slot, peer: Peer, attempt: str, rank: int) -> None:
        try:
            outcome = peer.connect(SERVICE, self._timeout_s, attempt=attempt, sender=rank, index=slot[1])
        except OSError as e:
            outcome = e
        with self._changed:
            if isinstance(outcome, OSError):
                calls.errors[slot] = outcome
            elif calls.is_abandoned:
                outcome.close()
            else:
                calls.opened[slot] = outcome
            self._changed.notify()

    def _accept(self, sock: socket.socket, arguments: Mapping[str, Any]) -> None:
        match arguments:
            case {"attempt": str(attempt), "sender": int(sender), "index": int(index)}:
                with self._changed:
                    if self._accepted.setdefault((attempt, (sender, index)), sock) is sock:
                        self._changed.notify()
                        return
        sock.close()

    def _close_accepted(self, is_useless: Callable[[socket.socket], bool]) -> None:
        with self._changed:
            for key in [key for key, sock in self._accepted.items() if is_useless(sock)]:
                self._accepted.pop(key).close()


def _describe_errors(errors: Mapping[str, OSError]) -> TransportError:
    """Return the error for the failed calls to these members. A paused one doesn't count as unreachable."""
    unreachable = {name: str(error) for name, error in errors.items() if isinstance(error, UnreachableError)}
    name = min(unreachable or errors)
    return TransportError(f"can't connect to {name.partition(':')[0]}: {errors[name]}", unreachable=unreachable)
