"""The calls that a launcher makes to a lighthouse's `Gateway`. Imports neither gRPC nor the server."""

import json
import socket
from dataclasses import dataclass

from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import SMALL_SEGMENT_BYTES, Dialer, receive_exactly

CALLS = "lighthouse"
"""The service that carries a gRPC connection."""
HEALTH = "health"
"""The service that answers `YES` once the server's event loop has run, and then checks the path with full packets."""
CALL_BACK = "call back"
"""The service that answers whether the lighthouse reaches a listener of the caller."""
YES = b"1"
NO = b"0"
CALL_BACK_S = 3.0
"""The time that such a listener has to answer."""
FULL_PACKET_S = 2.5
"""The least time that a full packet gets once the listener has answered. It allows for several retransmissions."""
MAX_PACKET_BYTES = 9000
"""The size of a jumbo frame. Only the loopback interface has larger packets."""


def send_full_packet(sock: socket.socket) -> None:
    """Send a message that fills a packet, and so doesn't pass a path that drops large ones."""
    num_bytes = min(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG), MAX_PACKET_BYTES)
    _send_message(sock, bytes(num_bytes))


def _send_message(sock: socket.socket, body: bytes) -> None:
    sock.sendall(len(body).to_bytes(2) + body)


def receive_message(sock: socket.socket) -> bytearray:
    """Receive a message of a health check. It raises as `receive_exactly` does."""
    return receive_exactly(sock, int.from_bytes(receive_exactly(sock, 2)))


@dataclass(frozen=True)
class Health:
    """The result of a health check.

    Attributes:
        source: The address from which the caller's connection has come, or "" if that isn't known.
        num_launchers: How many launchers have recently passed such a check.
        has_small_segments: Whether the check has used small packets. Only the caller sets this.
    """

    source: str = ""
    num_launchers: int = 0
    has_small_segments: bool = False

    def send(self, sock: socket.socket) -> None:
        """Send this result to the caller."""
        _send_message(sock, json.dumps([self.source, self.num_launchers]).encode())


def _exchange_full_packets(sock: socket.socket) -> Health:
    receive_message(sock)
    send_full_packet(sock)
    source, num_launchers = json.loads(receive_message(sock))
    return Health(source, num_launchers, has_small_segments(sock))


def has_small_segments(sock: socket.socket) -> bool:
    """Return whether an open connection's packets are small enough for every path."""
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SMALL_SEGMENT_BYTES


@dataclass(frozen=True)
class GatewayAddress:
    """Where the hosts of a job reach the lighthouse that one of their launchers runs.

    Attributes:
        endpoint: The addresses of its listener.
        run_id: Tells the run from others that have the same token, and may get the same port. Empty if there are none.
    """

    endpoint: Endpoint
    run_id: str = ""

    @property
    def name(self) -> str:
        """The listener's name."""
        return f"lighthouse {self.endpoint} {self.run_id}".rstrip()


@dataclass(frozen=True)
class GatewayClient:
    """Connects to a gateway. The methods raise as `Dialer.connect` does.

    Attributes:
        address: The gateway's address.
        dialer: Has the job's key, and this host's public address.
        host: This host's private address.
    """

    address: GatewayAddress
    dialer: Dialer
    host: str

    def open_calls(self, timeout_s: float) -> socket.socket:
        """Return a connection to the lighthouse's gRPC server."""
        return self._connect(CALLS, timeout_s, host=self.host, public_host=self.dialer.public_host)

    def check(self, timeout_s: float, launcher: str = "") -> Health:
        """Check that the lighthouse responds, and that full packets pass in both directions.

        If they don't, this process's later connections to that host use small ones.

        Args:
            timeout_s: The time limit for each round trip.
            launcher: Identifies the caller, if it is to be counted in `Health.num_launchers`.
        """
        with self._connect(HEALTH, timeout_s, launcher=launcher) as sock:
            receive_exactly(sock, len(YES))
            sock.settimeout(max(timeout_s, FULL_PACKET_S))
            try:
                return _exchange_full_packets(sock)
            except TimeoutError:
                self.dialer.use_small_segments(self.address.endpoint)
                raise

    def reaches(self, endpoint: Endpoint, name: str) -> bool:
        """Return whether the lighthouse can connect to the listener with the given name."""
        with self._connect(CALL_BACK, 3 * CALL_BACK_S, target=str(endpoint), listener=name) as sock:
            return receive_exactly(sock, len(YES)) == YES

    def _connect(self, service: str, timeout_s: float, **arguments: str) -> socket.socket:
        return self.dialer.connect(self.address.endpoint, self.address.name, service, timeout_s, **arguments)
