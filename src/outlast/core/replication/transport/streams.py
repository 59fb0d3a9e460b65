"""The messages that one member of a process group sends to another, in order.

A message is a header and its bytes. The receiver reads it only once it has a buffer for it, straight into that buffer,
and rejects one of another size. So no peer can make a rank allocate memory. The sender divides a large message into
*stripes*, one for each connection. If it packs the message, a stripe is a series of blocks, each behind its length. A
block that hasn't shrunk is sent as it is.
"""

import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from functools import partial
from itertools import pairwise, starmap

from outlast.core.network import tcp_info
from outlast.core.network.connections import is_local, is_nearby, peer_address, receive_exactly, receive_into, shut_down
from outlast.core.replication.transport.packing import BLOCK_BYTES, PackedMessage, Packer, unpack_block
from outlast.utils.background import DaemonThreadPool

HEADER = struct.Struct("<QQH?")
"""A message's number, its length in bytes, its number of stripes, and whether it is packed."""
MIN_STRIPE_BYTES = 1 << 16
MIN_NEARBY_STRIPE_BYTES = 1 << 20
"""Within a data center, a smaller stripe costs more CPU time than another connection saves."""
SMALL_BYTES = 1 << 16
"""A message up to this size is copied behind its header, so that both take one system call."""

_LENGTH_BYTES = 4
_BUFFERED_BYTES = 1 << 22
"""Fewer bytes may fit into a socket's send buffer, so the duration of their writes says nothing about the link."""
_COUNTED_BYTES = 1 << 18
"""The most that one call sends or receives if the kernel doesn't count bytes, so that slow progress is visible."""

_Transfer = Callable[[socket.socket, range], None]
"""Sends or receives a part of a message."""


class Stream:
    """One end of the connections that carry the messages of one direction. Its methods block without a time limit.

    Args:
        connections: The first carries all headers.
        threads: Run the stripes of the other connections.
        packer: Has the threads that pack and unpack blocks.

    Attributes:
        address: The other end's address, as `host:port`.
        meter: Measures what this end sends.
        is_receiving: Whether `receive` is running.
        num_bytes: The bytes that have passed.
        busy_s: The time in which a large message was on its way.
        cpu_s: The CPU time of the calls that have sent or received such a message, which includes its encryption.
    """

    def __init__(self, connections: Sequence[socket.socket], threads: DaemonThreadPool, packer: Packer) -> None:
        self.connections = connections
        self.address = peer_address(connections[0])
        self.is_encrypted = isinstance(connections[0], ssl.SSLSocket)
        self.is_local = not self.is_encrypted and is_local(connections[0])
        self.is_receiving = False
        self.num_bytes = 0
        self.busy_s = 0.0
        self.cpu_s = 0.0
        self._min_stripe_bytes = MIN_NEARBY_STRIPE_BYTES if is_nearby(connections[0]) else MIN_STRIPE_BYTES
        self._writing_s = 0.0
        is_counted = self.is_local or tcp_info.count_delivered(connections[0]) > 0
        self._call_bytes = sys.maxsize if is_counted else _COUNTED_BYTES
        self._measured_writes = (0, 0.0)
        self.meter = tcp_info.SendingMeter(connections)
        self._threads = threads
        self._packer = packer
        self._counting = threading.Lock()
        for connection in connections:
            connection.settimeout(None)  # or a call would take the GIL each time that it has to wait

    def send(self, number: int, message: memoryview, packed: PackedMessage | None = None) -> None:
        """Send a message or its packed form."""
        num_stripes = max(1, min(len(self.connections), len(message) // self._min_stripe_bytes))
        header = HEADER.pack(number, len(message), num_stripes, packed is not None)
        if len(message) <= SMALL_BYTES and not packed:
            self.connections[0].sendall(header + message)
            self.num_bytes += HEADER.size + len(message)
            return

        def send_stripe(connection: socket.socket, stripe: range) -> None:
            if packed:
                packings = (partial(packed.block, span) for span in _blocks(stripe))
                self._packer.run_in_parallel(packings, partial(self._write_block, connection))
            else:
                self._write(connection, message[stripe.start : stripe.stop])

        if num_stripes > 1:
            self.meter.sample()
        self._write(self.connections[0], header)
        self._transfer_stripes(send_stripe, len(message), num_stripes)

    def receive(self, number: int, buffer: memoryview) -> None:
        """Receive the next message into a buffer.

        Raises:
            OSError: A connection has failed, or the message has another number or size.
            ValueError: A packed block is malformed.
        """
        self.is_receiving = True
        try:
            self._receive(number, buffer)
        finally:
            self.is_receiving = False

    def _receive(self, number: int, buffer: memoryview) -> None:
        found, length, num_stripes, is_packed = HEADER.unpack(receive_exactly(self.connections[0], HEADER.size))
        if found != number or length != len(buffer) or not 1 <= num_stripes <= len(self.connections):
            raise ConnectionError(
                f"received message {found} with {length} bytes in {num_stripes} stripes: expected message {number} "
                f"with {len(buffer)} bytes"
            )
        self.num_bytes += HEADER.size
        if length <= SMALL_BYTES and not is_packed:
            receive_into(self.connections[0], buffer)
            self.num_bytes += length
            return

        def receive_stripe(connection: socket.socket, stripe: range) -> None:
            if is_packed:
                blocks = (buffer[span.start : span.stop] for span in _blocks(stripe))
                self._packer.run_in_parallel(self._read_block(connection, block) for block in blocks)
            else:
                self._read(connection, buffer[stripe.start : stripe.stop])

        self._transfer_stripes(receive_stripe, length, num_stripes)

    def count_delivered(self) -> int:
        """Return the bytes that have reached the receiving host, or `num_bytes` if the kernel doesn't count them."""
        return sum(tcp_info.count_delivered(each) for each in self.connections) or self.num_bytes

    def measure_writes(self) -> tuple[int, float]:
        """Return the bytes written since the last call and the duration of that, for a kernel without statistics."""
        num_bytes = self.num_bytes - self._measured_writes[0]
        seconds = self._writing_s - self._measured_writes[1]
        self._measured_writes = self.num_bytes, self._writing_s
        return (num_bytes, seconds) if num_bytes >= _BUFFERED_BYTES else (0, 0.0)

    def shut_down(self) -> None:
        """Make the running call and all later ones fail. The peer's fail once it has read what was sent."""
        for connection in self.connections:
            shut_down(connection)

    def _transfer_stripes(self, transfer: _Transfer, length: int, num_stripes: int) -> None:
        """Send or receive all stripes of a message at once. No thread refers to the message once this has ended."""
        began_at = time.perf_counter()
        stripes = list(starmap(range, pairwise(length * i // num_stripes for i in range(num_stripes + 1))))

        def run(index: int) -> None:
            try:
                transfer(self.connections[index], stripes[index])
            except Exception:
                self.shut_down()  # the other stripes might wait forever
                raise

        others = [self._threads.submit(run, index) for index in range(1, num_stripes)]
        try:
            run(0)
        finally:
            if others:
                futures.wait(others)
        while others:
            others.pop().result()
        self.busy_s += time.perf_counter() - began_at

    def _write_block(self, connection: socket.socket, block: bytes | memoryview) -> None:
        self._write(connection, len(block).to_bytes(_LENGTH_BYTES) + block)

    def _read_block(self, connection: socket.socket, block: memoryview) -> Callable[[], None]:
        """Receive the next block, and return the function that unpacks it."""
        prefix = bytearray(_LENGTH_BYTES)
        self._read(connection, memoryview(prefix))
        length = int.from_bytes(prefix)
        if length > len(block):
            raise ValueError(f"a packed block has {length} bytes: expected at most {len(block)}")
        if length == len(block):
            self._read(connection, block)
            return lambda: None
        packed = bytearray(length)
        self._read(connection, memoryview(packed))
        return partial(unpack_block, packed, block)

    def _write(self, connection: socket.socket, data: bytes | memoryview) -> None:
        began_at = time.perf_counter()
        self._pass_counted(connection.sendall, memoryview(data))
        if connection is self.connections[0]:  # the others write at the same time
            self._writing_s += time.perf_counter() - began_at

    def _read(self, connection: socket.socket, buffer: memoryview) -> None:
        self._pass_counted(partial(receive_into, connection), buffer)

    def _pass_counted(self, call: Callable[[memoryview], None], data: memoryview) -> None:
        """Send or receive some bytes, and count them and their CPU time."""
        for start in range(0, len(data), self._call_bytes):
            part = data[start : start + self._call_bytes]
            cpu_before_s = time.thread_time()
            call(part)
            with self._counting:
                self.num_bytes += len(part)
                self.cpu_s += time.thread_time() - cpu_before_s


def _blocks(stripe: range) -> list[range]:
    return [stripe[start : start + BLOCK_BYTES] for start in range(0, len(stripe), BLOCK_BYTES)]
