"""Requests to rank 0 of another group, and their replies. Each is its length, followed by its bytes."""

import select
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from outlast.config.timeouts import Timeouts
from outlast.core.network.connections import receive_exactly
from outlast.core.network.tcp_info import has_ended
from outlast.core.replication.transport.rank_network import RankNetwork
from outlast.utils.background import run_cancellable
from outlast.utils.host.memory import physical_memory

_LENGTH_BYTES = 8
_BLOCK_BYTES = 1 << 20


class PeerRequests:
    """Both ends of a service. Connections are reused, because a new one takes three round trips.

    Args:
        network: This rank's listener.
        service: The service's name.
        answer: Returns the reply to a peer's request, or None to reject it.
        timeouts: The job's timeouts.
    """

    def __init__(
        self, network: RankNetwork, service: str, answer: Callable[[bytes], bytes | None], timeouts: Timeouts
    ) -> None:
        self._network = network
        self._service = service
        self._answer = answer
        self._timeouts = timeouts
        self._idle: dict[socket.socket, str] = {}
        """The connections that no request is using, each with its peer's name."""
        self._lock = threading.Lock()
        self._is_closed = False
        network.offer(service, self._serve)

    def send(self, name: str, address: str, request: bytes, has_left: Callable[[], bool]) -> bytes | None:
        """Send a request, and return the reply, or None if the peer rejects it or doesn't answer. Thread-safe.

        Args:
            name: The peer's member name.
            address: Its address in the quorum.
            request: The argument of its `answer`.
            has_left: Returns whether to give up early. It is consulted once the peer has been silent for a while.
        """
        connection = None
        try:
            connection = self._take_idle(name) or self._connect(name, address, has_left)
            _send(connection, request)
            silent_since = time.monotonic()
            while not _wait_for_data(connection, self._timeouts.heartbeat):
                if has_left() or time.monotonic() > silent_since + self._timeouts.exchange:
                    raise TimeoutError
            reply = _receive(connection)
        except OSError:
            if connection:
                connection.close()
            return None
        with self._lock:
            self._idle[connection] = name
            self._close_useless()
        return reply or None

    def close(self) -> None:
        """Close the connections, each once it is idle."""
        with self._lock:
            self._is_closed = True
            self._close_useless()

    def _connect(self, name: str, address: str, has_left: Callable[[], bool]) -> socket.socket:
        peer = self._network.find_peer(name, address, rank=0)
        patient_until = time.monotonic() + self._timeouts.heartbeat
        return run_cancellable(
            lambda: peer.connect(self._service, self._timeouts.exchange),
            lambda: TimeoutError() if time.monotonic() > patient_until and has_left() else None,
        )

    def _take_idle(self, name: str) -> socket.socket | None:
        with self._lock:
            self._close_useless()
            for connection, peer in self._idle.items():
                if peer == name:
                    del self._idle[connection]
                    return connection
        return None

    def _close_useless(self) -> None:
        for connection in [each for each in self._idle if self._is_closed or has_ended(each)]:
            del self._idle[connection]
            connection.close()

    def _serve(self, connection: socket.socket, _: Mapping[str, Any]) -> None:
        """Answer the requests of one connection until it ends. TCP's keepalive ends that of a lost host."""
        with connection, suppress(OSError):
            connection.settimeout(self._timeouts.exchange)
            while not self._is_closed:
                if _wait_for_data(connection, self._timeouts.heartbeat) and not self._is_closed:
                    _send(connection, self._answer(_receive(connection)) or b"")


def _wait_for_data(connection: socket.socket, timeout_s: float) -> bool:
    """Return whether a message has begun in time. TLS has buffered none of it, because the two sides take turns."""
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    return bool(poller.poll(1000 * timeout_s))


def _send(connection: socket.socket, message: bytes) -> None:
    connection.sendall(len(message).to_bytes(_LENGTH_BYTES) + message[:_BLOCK_BYTES])
    for start in range(_BLOCK_BYTES, len(message), _BLOCK_BYTES):  # the timeout applies to each, so slow links survive
        connection.sendall(message[start : start + _BLOCK_BYTES])


def _receive(connection: socket.socket) -> bytes:
    """Return the next message. It takes memory only as it arrives, and must fit into this host's memory twice."""
    length = int.from_bytes(receive_exactly(connection, _LENGTH_BYTES))
    if length > (limit := physical_memory() // 2):
        raise ConnectionError(f"the message has {length} bytes: expected at most {limit}")
    starts = range(0, length, _BLOCK_BYTES)
    return b"".join(receive_exactly(connection, min(_BLOCK_BYTES, length - start)) for start in starts)
