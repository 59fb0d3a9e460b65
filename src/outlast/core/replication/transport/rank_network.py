"""A rank's only listener, which serves gradients, heals and items, and its way to those of the other groups."""

import json
import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import PROBE, Dialer
from outlast.core.network.keys import JobKey
from outlast.core.network.listener import Listener, Service


@dataclass(frozen=True)
class Peer:
    """One rank of another replica group.

    Attributes:
        name: The group's member name.
        rank: The rank within that group.
        endpoint: The addresses of its listener.
        dialer: Has the key that its listener requires.
    """

    name: str
    rank: int
    endpoint: Endpoint
    dialer: Dialer

    def connect(self, service: str, timeout_s: float, **arguments: Any) -> socket.socket:
        """Return a connection to one of its services; see `Dialer.connect`."""
        return self.dialer.connect(self.endpoint, self.name, _of_rank(service, self.rank), timeout_s, **arguments)

    def use_small_segments(self) -> None:
        """Make new connections to its host use small packets; see `Dialer.use_small_segments`."""
        self.dialer.use_small_segments(self.endpoint)


def _of_rank(service: str, rank: int) -> str:
    """Return a service's name in one rank, so that a wrongly mapped port never delivers another rank's shard."""
    return f"{service}/{rank}"


class RankNetwork:
    """Listens for the other groups, and finds their listeners.

    Args:
        sock: The listening socket, of which this object takes ownership.
        endpoint: The addresses at which peers reach it.
        name: This group's member name.
        rank: This rank's number within the group.
        key: The key that callers must have.
        encrypts: Whether to encrypt the data between hosts.
        publishes_key: Whether the job has no token. Each group then has its own key, which is a part of its address,
            so anyone who can read the lighthouse's answers can connect.
    """

    def __init__(
        self,
        sock: socket.socket,
        endpoint: Endpoint,
        name: str,
        rank: int,
        key: JobKey,
        encrypts: bool = True,
        publishes_key: bool = False,
    ) -> None:
        self.endpoint = endpoint
        self.name = name
        self.rank = rank
        self._listener = Listener(sock, name, key, encrypts)
        self._dialer = Dialer(key, endpoint.public_host, encrypts)
        self._publishes_key = publishes_key

    def offer(self, name: str, service: Service) -> None:
        """Let peers connect to a service."""
        self._listener.services[_of_rank(name, self.rank)] = service

    def group_address(self, endpoints: Sequence[str]) -> str:
        """Return the address that this group has in a quorum, given the endpoints of all its ranks."""
        return json.dumps({"ranks": endpoints, "key": self._dialer.key.secret.hex() if self._publishes_key else ""})

    def find_peer(self, name: str, address: str, rank: int) -> Peer:
        """Return one rank of another group, given that group's name and address in a quorum.

        Raises:
            ConnectionError: The address is malformed, or has no such rank.
        """
        try:
            fields = json.loads(address)
            key = JobKey(bytes.fromhex(fields["key"])) if self._publishes_key else self._dialer.key
            return Peer(name, rank, Endpoint.parse(str(fields["ranks"][rank])), replace(self._dialer, key=key))
        except (ValueError, LookupError, TypeError):
            raise ConnectionError(f"the quorum has no valid address for rank {rank} of {name}") from None

    def is_listening(self, name: str, address: str, timeout_s: float) -> bool:
        """Return whether rank 0 of another group answers, given that group's name and address in a quorum."""
        try:
            peer = self.find_peer(name, address, rank=0)
            peer.dialer.connect(peer.endpoint, name, PROBE, timeout_s).close()
        except OSError:
            return False
        return True

    def close(self) -> None:
        """Free the port."""
        self._listener.close()
