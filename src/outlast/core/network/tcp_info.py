"""What the kernel knows about a TCP connection. Offsets refer to `struct tcp_info` in linux/tcp.h."""

import select
import socket
import struct
import threading
from collections.abc import Sequence
from contextlib import suppress

MIN_RETRIES = 3
"""Fewer unanswered retransmissions or probes in a row are common on a path that loses packets."""


def has_ended(sock: socket.socket) -> bool:
    """Return whether either side has closed a connection, even if some of its data is still unread."""
    poller = select.poll()
    try:
        poller.register(sock, select.POLLRDHUP)
    except ValueError:  # it has no descriptor any more
        return True
    return bool(poller.poll(0))


def has_received(sock: socket.socket, within_s: float) -> bool:
    """Return whether data has arrived within the last `within_s` seconds, whether or not it has been read."""
    fields = _read(sock, "<L", 52)  # tcpi_last_data_recv, in ms
    return bool(fields) and fields[0] < 1000 * within_s


def has_answered(sock: socket.socket, within_s: float) -> bool:
    """Return whether data or an acknowledgment has arrived within the last `within_s` seconds."""
    fields = _read(sock, "<LL", 52)  # tcpi_last_data_recv and tcpi_last_ack_recv, in ms
    return bool(fields) and min(fields) < 1000 * within_s


def count_retransmissions(sock: socket.socket) -> int:
    """Return how often in a row the oldest unacknowledged data has timed out and been sent again.

    The kernel doubles the timeout each time, so three retransmissions take 1.4 s on a local network.
    """
    (count,) = _read(sock, "<B", 2) or (0,)  # tcpi_retransmits
    return count


def ignores_probes(sock: socket.socket, silent_s: float) -> bool:
    """Return whether the other host has been silent for `silent_s`, despite several keepalive probes."""
    (count,) = _read(sock, "<B", 3) or (0,)  # tcpi_probes
    return count >= MIN_RETRIES and not has_answered(sock, silent_s)


def has_missed_packets(sock: socket.socket) -> bool:
    """Return whether a packet has ever arrived ahead of an earlier one."""
    return any(_read(sock, "<I", 224))  # tcpi_rcv_ooopack


def count_delivered(sock: socket.socket) -> int:
    """Return the bytes that have arrived at either end of a connection, or 0 if the kernel doesn't count them."""
    return sum(_read(sock, "<QQ", 120))  # tcpi_bytes_acked and tcpi_bytes_received


def round_trip_s(sock: socket.socket) -> float:
    """Return the shortest round-trip time that a connection has seen, or 0 if the kernel doesn't measure it."""
    (microseconds,) = _read(sock, "<I", 148) or (0,)  # tcpi_min_rtt, which has all bits set until it is known
    return microseconds / 1e6 if microseconds < 0xFFFFFFFF else 0.0


class SendingMeter:
    """Measures the bytes that parallel connections deliver, and the time in which any of them waits for the network.

    A wait for the receiver to read doesn't count, but the round trip at the end of a transfer does. Thread-safe.
    """

    def __init__(self, connections: Sequence[socket.socket]) -> None:
        self._connections = connections
        self._totals = [_sending_totals(each) for each in connections]
        self._num_bytes = 0
        self._seconds = 0.0
        self._lock = threading.Lock()

    def sample(self) -> None:
        """Add what has happened since the last sample. Call it before each transfer that uses several connections.

        They start together, so the slowest one's time is that of all. It is another one in each transfer.
        """
        with self._lock:
            before = self._totals
            self._totals = [
                max(each, _sending_totals(sock)) for each, sock in zip(before, self._connections, strict=True)
            ]
            pairs = list(zip(self._totals, before, strict=True))
            self._num_bytes += sum(now[0] - then[0] for now, then in pairs)
            self._seconds += max(0.0, *(now[1] - then[1] for now, then in pairs))

    def take(self) -> tuple[int, float] | None:
        """Return the bytes and seconds since the last call, or None if the kernel doesn't measure them, as gVisor.

        The kernel counts ticks of 1 to 10 ms, so the seconds may be 0 although the bytes aren't.
        """
        self.sample()
        with self._lock:
            measured = self._num_bytes, self._seconds
            self._num_bytes = 0
            self._seconds = 0.0
            return measured if any(num_bytes for num_bytes, _ in self._totals) else None


def _sending_totals(sock: socket.socket) -> tuple[int, float]:
    """Return a connection's delivered bytes and its seconds of waiting for the network. Both are 0 if it is closed."""
    num_bytes, busy_us, receiver_us = _read(sock, "<Q40xQQ", 120) or (0, 0, 0)
    return num_bytes, (busy_us - receiver_us) / 1e6


def _read(sock: socket.socket, form: str, offset: int) -> tuple[int, ...]:
    """Return some fields, or none if the socket is closed or the kernel lacks them."""
    with suppress(OSError, struct.error):
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, offset + struct.calcsize(form))
        return struct.unpack_from(form, info, offset)
    return ()
