"""What the kernel knows about a TCP connection. Offsets refer to `struct tcp_info` in linux/tcp.h."""

import select
import socket
import struct
from contextlib import suppress

_MIN_MEASURED_BYTES = 1 << 16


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


def is_unanswered(sock: socket.socket, silent_s: float) -> bool:
    """Return whether the other host hasn't acknowledged data for about `silent_s`, despite three retries.

    The kernel doubles its retransmission timeout each time, starting from the measured round-trip time, so three
    retransmissions take 1.4 s on a local network.
    """
    retransmits, timeout_us = _read(sock, "<B5xI", 2) or (0, 0)
    return retransmits >= 3 and timeout_us >= 1e6 * silent_s


def delivery_rate(sock: socket.socket) -> int:
    """Return a connection's latest throughput in bytes per second, or 0 if it has hardly been used.

    A connection that had too little data to fill its link keeps its earlier, higher measurement.
    """
    num_acknowledged, rate = _read(sock, "<Q32xQ", 120) or (0, 0)
    return rate if num_acknowledged >= _MIN_MEASURED_BYTES else 0


def sending_totals(sock: socket.socket) -> tuple[int, float]:
    """Return the bytes that a connection has delivered, and the seconds for which they have waited for the network.

    A wait for the receiver to read doesn't count. Both are 0 if the kernel doesn't measure them.
    """
    num_bytes, busy_us, receiver_us = _read(sock, "<Q40xQQ", 120) or (0, 0, 0)
    return num_bytes, (busy_us - receiver_us) / 1e6


def _read(sock: socket.socket, form: str, offset: int) -> tuple[int, ...]:
    """Return some fields, or none if the socket is closed or the kernel lacks them."""
    with suppress(OSError, struct.error):
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, offset + struct.calcsize(form))
        return struct.unpack_from(form, info, offset)
    return ()
