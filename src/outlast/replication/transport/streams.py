"""The messages that one member of a process group sends to another, in order.

A message is a header and its bytes. The receiver reads it only once it has a buffer for it, straight into that buffer,
and rejects one that doesn't fit. So no peer can make a rank allocate memory. On a fast link, the sender divides a large
message into *stripes*, one for each connection.
"""

import socket
import ssl
import struct
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from itertools import pairwise

from outlast.network.connections import is_local, receive_exactly, receive_into, shut_down
from outlast.utils.background import DaemonThreadPool

HEADER = struct.Struct("<QQH")
"""A message's number, its length in bytes, and its number of stripes."""
MIN_STRIPE_BYTES = 1 << 18
SMALL_BYTES = 1 << 16
"""A message up to this size is copied behind its header, so that both take one system call."""

_Transfer = Callable[[socket.socket, memoryview], None]


class Stream:
    """One end of the connections that carry the messages of one direction. Its methods block without a time limit.

    Args:
        connections: The first carries all headers.
        threads: Run the stripes of the other connections.

    Attributes:
        num_bytes: The bytes that have passed.
        busy_s: The time in which a large message was on its way.
        cpu_s: The CPU time that those messages have taken.
    """

    def __init__(self, connections: Sequence[socket.socket], threads: DaemonThreadPool) -> None:
        self.connections = connections
        self.is_encrypted = isinstance(connections[0], ssl.SSLSocket)
        self.is_local = is_local(connections[0])
        self.num_bytes = 0
        self.busy_s = 0.0
        self.cpu_s = 0.0
        self._threads = threads
        for connection in connections:
            connection.settimeout(None)  # a call then needs the GIL once, and not whenever the kernel's buffer is full

    def send(self, number: int, message: memoryview, is_fast: bool) -> None:
        """Send a message, over several connections if the link `is_fast`."""
        num_stripes = max(1, min(len(self.connections), len(message) // MIN_STRIPE_BYTES)) if is_fast else 1
        header = HEADER.pack(number, len(message), num_stripes)
        if len(message) <= SMALL_BYTES:
            self.connections[0].sendall(header + message)
        else:
            self.connections[0].sendall(header)
            self._transfer_stripes(lambda connection, stripe: connection.sendall(stripe), message, num_stripes)
        self.num_bytes += HEADER.size + len(message)

    def receive(self, number: int, buffer: memoryview) -> None:
        """Receive the next message into the beginning of a buffer.

        Raises:
            OSError: A connection has failed, or the message has another number or doesn't fit.
        """
        found, length, num_stripes = HEADER.unpack(receive_exactly(self.connections[0], HEADER.size))
        if found != number or length > len(buffer) or not 1 <= num_stripes <= len(self.connections):
            raise ConnectionError(
                f"received message {found} with {length} bytes in {num_stripes} stripes: expected message {number} "
                f"with at most {len(buffer)} bytes"
            )
        if length <= SMALL_BYTES:
            receive_into(self.connections[0], buffer[:length])
        else:
            self._transfer_stripes(receive_into, buffer[:length], num_stripes)
        self.num_bytes += HEADER.size + length

    def shut_down(self) -> None:
        """Make the running call and all later ones fail. The peer's fail once it has read what was sent."""
        for connection in self.connections:
            shut_down(connection)

    def _transfer_stripes(self, transfer: _Transfer, message: memoryview, num_stripes: int) -> None:
        """Send or receive all stripes of a message at once. No thread uses the message once this has ended."""
        began_at = time.perf_counter()
        bounds = [len(message) * i // num_stripes for i in range(num_stripes + 1)]
        stripes = [message[start:stop] for start, stop in pairwise(bounds)]

        def run(index: int) -> float:
            cpu_began_at = time.thread_time()
            try:
                transfer(self.connections[index], stripes[index])
            except OSError:
                self.shut_down()  # the other stripes might wait forever
                raise
            return time.thread_time() - cpu_began_at

        others = [self._threads.submit(run, index) for index in range(1, num_stripes)]
        try:
            self.cpu_s += run(0)
        finally:
            if others:
                futures.wait(others)
            stripes.clear()
        self.cpu_s += sum(other.result() for other in others)
        self.busy_s += time.perf_counter() - began_at
