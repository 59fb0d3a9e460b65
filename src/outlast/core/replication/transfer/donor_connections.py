"""The connections on which a joiner downloads from a donor's `PayloadServer`."""

import http.client
import threading
import time
from collections.abc import Callable, Mapping

from outlast.core.network.tcp_info import has_ended
from outlast.core.replication.transfer.server import SERVICE
from outlast.core.replication.transport.rank_network import Peer


class DonorConnection(http.client.HTTPConnection):
    """HTTP on an authenticated connection to a peer's `PayloadServer`.

    Args:
        donor: The peer.
        timeout_s: The time limit for a silent donor, after which the donor also drops a silent client.

    Attributes:
        is_waiting: Whether it waits for the donor to accept it, or for any part of a response.
        heard_at: The monotonic time at which that wait has begun, or bytes have last arrived.
    """

    def __init__(self, donor: Peer, timeout_s: float) -> None:
        super().__init__("donor")
        self.donor = donor
        self.is_waiting = False
        self.heard_at = time.monotonic()
        self._timeout_s = timeout_s

    @property
    def is_usable(self) -> bool:
        """Whether it is open, and the donor isn't about to drop it."""
        return bool(self.sock) and not has_ended(self.sock) and time.monotonic() < self.heard_at + self._timeout_s / 2

    def connect(self) -> None:
        self._hear(is_waiting=True)
        self.sock = self.donor.connect(SERVICE, self._timeout_s)
        self._hear(is_waiting=False)

    def ensure_usable(self) -> None:
        """Connect, unless the connection is usable already."""
        if not self.is_usable:
            self.close()
            self.connect()

    def get(self, path: str, headers: Mapping[str, str] = {}) -> http.client.HTTPResponse:
        """Send a GET, and return the response. Pass that to `read_into` unless it is empty."""
        self.ensure_usable()
        self._hear(is_waiting=True)
        self.request("GET", path, headers=headers)
        response = self.getresponse()
        if response.length == 0:
            response.close()
        self._hear(is_waiting=response.length != 0)
        return response

    def read_into(self, response: http.client.HTTPResponse, buffer: memoryview, on_data: Callable[[], None]) -> None:
        """Fill a buffer of the response's length, and call `on_data` whenever some bytes have arrived.

        Raises:
            OSError: The connection has ended or failed before that.
        """
        with response:
            while buffer:
                if not (count := response.fp.readinto1(buffer)):  # `response.readinto` would return only at the end
                    raise ConnectionError("the connection broke while the peer was sending its state")
                buffer = buffer[count:]
                self._hear(is_waiting=len(buffer) > 0)
                on_data()

    def _hear(self, is_waiting: bool) -> None:
        self.heard_at = time.monotonic()
        self.is_waiting = is_waiting


class IdleConnections:
    """Keeps connections from one download to the next, because a new one takes three round trips. Thread-safe."""

    def __init__(self) -> None:
        self._connections: list[DonorConnection] = []
        self._is_closed = False
        self._lock = threading.Lock()

    def take(self, donor: Peer) -> DonorConnection | None:
        """Remove and return a connection to a donor, if there is one."""
        with self._lock:
            self._close_useless()
            for connection in self._connections:
                if connection.donor == donor:
                    self._connections.remove(connection)
                    return connection
        return None

    def keep(self, connection: DonorConnection) -> None:
        """Take ownership of a connection on which no response is due."""
        with self._lock:
            self._connections.append(connection)
            self._close_useless()

    def close(self) -> None:
        """Close all connections, and those that are passed to `keep` later."""
        with self._lock:
            self._is_closed = True
            self._close_useless()

    def _close_useless(self) -> None:
        for connection in [each for each in self._connections if self._is_closed or not each.is_usable]:
            self._connections.remove(connection)
            connection.close()
