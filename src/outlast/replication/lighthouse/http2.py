"""A minimal gRPC server for pre-serialized responses, on the subset of HTTP/2 (RFC 9113) that it needs.

grpcio's server is several times slower per heartbeat (measured: 0.45 ms of CPU time against 0.1 ms here), and it copies
a response for each recipient, so a quorum of a thousand members took most of a second.
"""

import asyncio
import socket
import ssl
import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Collection
from typing import Any
from urllib.parse import quote

import hpack

from outlast.replication.lighthouse.http2_frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    GOAWAY,
    HEADERS,
    INITIAL_WINDOW,
    MAX_FRAME,
    MAX_WINDOW,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH,
    RESET,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
    header,
)

MAX_REQUEST = 4 << 20
"""Maximum bytes per request, as in torchft's lighthouse."""
MAX_UNFINISHED = 64 << 20
"""Maximum total bytes of partially received requests."""
MAX_OPEN = 16 << 20
"""Maximum total bytes of incomplete frames and headers, and of calls that the handler hasn't accepted.

Above it, the connections that hold the most are dropped. A member holds next to nothing, because its requests follow
their headers at once. The handler limits the calls that it keeps open.
"""
MAX_UNSENT = 256 << 20
"""Maximum total bytes of unsent responses. Above it, the connections that have waited longest are dropped."""
CALL_BYTES = 2 << 10
"""The approximate memory overhead of one gRPC call, in bytes."""
MAX_CALLS = 1000
"""Maximum concurrent calls per connection."""
MAX_HEADERS = 16 << 10
MAX_HEADER_CHARS = 128
"""The length at which the header values that a call keeps are cut, so that they fit in `CALL_BYTES`."""
BACKLOG = 4096
"""The listen backlog. Large because all members reconnect at once after a restart."""
ACCEPT_BATCH = 20
"""Connections accepted in one batch before pending calls are served again."""
HELLO_S = 10.0
"""Time limit for a new connection's preface, and for a request to arrive completely."""
IDLE_S = 60.0
"""Time after which a connection without calls is closed. Members send heartbeats more often."""
SILENT_S = 20.0
"""A peer with open calls is pinged after this much silence, and dropped after twice as much."""
WRITE_BYTES = 64 << 10
"""Bytes written to a connection at once. Limited because the transport copies whatever the peer hasn't read."""

STATUS = {
    "INVALID_ARGUMENT": 3,
    "RESOURCE_EXHAUSTED": 8,
    "FAILED_PRECONDITION": 9,
    "ABORTED": 10,
    "OUT_OF_RANGE": 11,
    "UNIMPLEMENTED": 12,
    "INTERNAL": 13,
    "UNAUTHENTICATED": 16,
}

_OK = b"\x88" + header(b"content-type", b"application/grpc")  # :status 200
_DONE = header(b"grpc-status", b"0")
_WINDOW_BYTES = 8 << 20  # per connection; a stream's window fits the largest request
_LIMITS = struct.pack(">HLHLHL", 3, MAX_CALLS, 4, MAX_REQUEST + 4096, 6, MAX_HEADERS)
_HELLO = frame(SETTINGS, 0, 0, _LIMITS) + frame(WINDOW_UPDATE, 0, 0, struct.pack(">L", _WINDOW_BYTES - INITIAL_WINDOW))


class _ProtocolError(Exception):
    """The peer violated HTTP/2. The argument is the RFC 9113 error code."""


class Call:
    """A gRPC call that lasts until it is answered or the caller disconnects.

    Attributes:
        headers: The path and the metadata that the server uses. Cleared once the request has been dispatched.
        peer: The caller's address.
        connection: The connection that carries the call.
        lost: Called if the caller disconnects before the call is answered.
        unsent: Response messages that haven't been sent completely.
    """

    __slots__ = (
        "_id",
        "_sent",
        "_started",
        "_trailers",
        "body",
        "connection",
        "headers",
        "lost",
        "peer",
        "since",
        "unsent",
        "window",
    )

    def __init__(self, connection: "Connection", stream: int, headers: dict[str, str], window: int) -> None:
        self.connection, self._id = connection, stream
        self.headers, self.window, self.peer = headers, window, connection.peer
        self.body: bytearray | None = bytearray()
        self.since = time.monotonic()
        self.lost: Callable[[], None] | None = None
        self.unsent: deque[bytes] = deque()
        self._sent = 0  # bytes sent of the first unsent message
        self._started = False
        self._trailers = b""

    @property
    def path(self) -> str:
        """The path of the gRPC method."""
        return self.headers.get(":path", "")

    def is_waiting(self) -> bool:
        """Return whether part of the response is still unsent."""
        return bool(self.unsent or self._trailers)

    def send(self, message: bytes) -> None:
        """Send a response message and keep the gRPC call open."""
        if self.connection.calls.get(self._id) is self:  # otherwise the caller has disconnected
            self.connection.server.enqueue(self, message)
            self.flush()

    def respond(self, message: bytes) -> None:
        """Send a response message and end the gRPC call."""
        self.lost, self._trailers = None, _DONE
        self.send(message)

    def fail(self, code: str, reason: str) -> None:
        """End the call with an error status."""
        text = quote(reason, safe=" !#$&'()*+,-./:;<=>?@[]^_`{|}~").encode()
        self.lost = None
        self._trailers = header(b"grpc-status", str(STATUS[code]).encode()) + header(b"grpc-message", text)
        self.flush()

    def flush(self) -> None:
        """Send as much of the queued response as HTTP/2 flow control allows."""
        c = self.connection
        while not c.is_full and c.calls.get(self._id) is self and (parts := self._next_frames()):
            c.write(b"".join(parts))

    def _next_frames(self) -> list[bytes | memoryview]:
        """Return the frames that can be sent now, up to about `WRITE_BYTES`."""
        c, budget = self.connection, WRITE_BYTES
        parts: list[bytes | memoryview] = []
        if not self._started:
            self._started = True
            parts.append(frame(HEADERS, END_HEADERS, self._id, _OK))
        while self.unsent and budget > 0:
            message = self.unsent[0]
            size = min(len(message) - self._sent, MAX_FRAME, c.window, self.window)
            if size <= 0:
                return parts
            piece = memoryview(message)[self._sent : self._sent + size]
            parts += (FRAME_HEADER.pack(size >> 8, size & 255, DATA, 0, self._id), piece)
            c.window -= size
            self.window -= size
            self._sent += size
            budget -= size
            if self._sent == len(message):
                self._sent = 0
                c.server.release(self)
        if self._trailers and not self.unsent:
            parts.append(frame(HEADERS, END_HEADERS | END_STREAM, self._id, self._trailers))
            c.finish_call(self._id)
            if self.body is not None:  # the rest of the request isn't needed
                parts.append(frame(RESET, 0, self._id, bytes(4)))
        return parts


class Connection(asyncio.Protocol):
    """The server side of one HTTP/2 connection."""

    def __init__(self, server: "GrpcServer") -> None:
        self.server = server
        self._transport: Any = None
        self._buffer = b""
        self._has_preface = False
        self._headers = hpack.Decoder(MAX_HEADERS)
        self._block: tuple[int, int, bytes] | None = None  # incomplete header block: stream, flags, bytes
        self._last_stream = 0
        self._received = 0  # bytes received since the last window update
        self._first_window = INITIAL_WINDOW
        self.calls: dict[int, Call] = {}
        self._unaccepted: set[int] = set()  # calls whose request is incomplete, or whose rejection is unsent
        self.open_bytes = 0
        """This connection's share of `MAX_OPEN`."""
        self.window = INITIAL_WINDOW
        self.is_full = False
        self.peer = ""
        self.received_at = time.monotonic()
        self.ping_pending = False
        """Whether a keepalive ping is outstanding."""
        self._pinged_at = 0.0

    # Transport callbacks ---------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        """Register the connection and send the server's settings, unless there are too many connections."""
        self._transport = transport
        self.peer = (transport.get_extra_info("peername") or ("",))[0]
        if len(self.server.connections) >= self.server.max_connections:
            transport.abort()
            return
        self.server.connections.add(self)
        transport.set_write_buffer_limits(WRITE_BYTES)
        transport.write(_HELLO)

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and drop its calls."""
        self.server.connections.discard(self)
        self._drop_all_calls()

    def pause_writing(self) -> None:
        """Stop sending responses, because the client reads them too slowly."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Resume sending responses, now that the client has read the earlier ones."""
        self.is_full = False
        self._pump()

    def write(self, data: bytes) -> None:
        """Send encoded HTTP/2 frames to the client."""
        self._transport.write(data)

    def close(self, code: int = 0) -> None:
        """Close the connection with an RFC 9113 error code."""
        if self._transport.is_closing():
            return
        self.write(frame(GOAWAY, 0, 0, struct.pack(">LL", self._last_stream, code)))
        self._transport.close()

    def abort(self) -> None:
        """Close the connection and drop its calls immediately, discarding unsent data."""
        self._transport.abort()
        self._drop_all_calls()

    def data_received(self, data: bytes) -> None:
        """Parse frames from the byte stream, buffering an incomplete one."""
        self.received_at, self.ping_pending = time.monotonic(), False
        self._parse_frames(data)
        self._count_open_bytes()
        self.server.limit_open_bytes()

    def _count_open_bytes(self) -> None:
        num_bytes = CALL_BYTES * len(self._unaccepted) + len(self._buffer) + len(self._block[2] if self._block else b"")
        self.server.open_bytes += num_bytes - self.open_bytes
        self.open_bytes = num_bytes

    # Frames ----------------------------------------------------------------------------------------

    def _parse_frames(self, data: bytes) -> None:
        data = self._buffer + data if self._buffer else data
        offset = 0
        if not self._has_preface:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                self._transport.close()  # the bytes already sent show a TLS client that this port has no TLS
                return
            if len(data) < len(PREFACE):
                self._buffer = data
                return
            self._has_preface, offset = True, len(PREFACE)
        try:
            while len(data) - offset >= 9 and not self._transport.is_closing():
                high, low, kind, flags, stream = FRAME_HEADER.unpack_from(data, offset)
                size = high << 8 | low
                if size > MAX_FRAME:
                    raise _ProtocolError(6)
                if len(data) - offset - 9 < size:
                    break
                offset += 9 + size
                self._handle_frame(kind, flags, stream & MAX_WINDOW, data[offset - size : offset])
        except (_ProtocolError, hpack.HPACKError, struct.error, IndexError) as e:
            self.close(e.args[0] if isinstance(e, _ProtocolError) else 9 if isinstance(e, hpack.HPACKError) else 6)
        self._buffer = b"" if self._transport.is_closing() else data[offset:]

    def _handle_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if self._block and (kind != CONTINUATION or stream != self._block[0]):
            raise _ProtocolError(1)
        if kind == DATA:
            self._handle_data(flags, stream, payload)
        elif kind == HEADERS:
            if flags & PADDED:
                payload = payload[1 : len(payload) - payload[0]]
            self._handle_headers(stream, flags, payload[5:] if flags & PRIORITY else payload)
        elif kind == CONTINUATION:
            if not self._block:
                raise _ProtocolError(1)
            _, first, before = self._block
            self._handle_headers(stream, first | flags & END_HEADERS, before + payload)
        elif kind == RESET:
            self._drop_call(stream)
        elif kind == SETTINGS and not flags & ACK:
            for name, value in struct.iter_unpack(">HL", payload):
                if name == 4:
                    for call in self.calls.values():
                        call.window += value - self._first_window
                    self._first_window = value
            self._reply(frame(SETTINGS, ACK, 0))
            self._pump()
        elif kind == PING and not flags & ACK:
            self._reply(frame(PING, ACK, 0, payload[:8]))
        elif kind == WINDOW_UPDATE:
            (increment,) = struct.unpack(">L", payload)
            if stream == 0:
                self.window = min(self.window + increment, MAX_WINDOW)
                self._pump()
            elif call := self.calls.get(stream):
                call.window = min(call.window + increment, MAX_WINDOW)
                call.flush()
        elif kind == PUSH:
            raise _ProtocolError(1)

    def _reply(self, frame: bytes) -> None:
        if self.is_full:  # the peer sends without reading
            raise _ProtocolError(11)
        self.write(frame)

    def _handle_headers(self, stream: int, flags: int, block: bytes) -> None:
        if len(block) > MAX_HEADERS:
            raise _ProtocolError(11)
        if not flags & END_HEADERS:
            self._block = (stream, flags, block)
            return
        self._block = None
        # Decode even if the call is rejected: later headers refer to the same HPACK table.
        decoded, kept = self._headers.decode(block), self.server.header_names
        headers = {str(name): str(value)[:MAX_HEADER_CHARS] for name, value in decoded if name in kept}
        if stream <= self._last_stream:  # trailers, or headers of a finished call
            if flags & END_STREAM:
                self._dispatch(stream)
            return
        if not stream & 1:
            raise _ProtocolError(1)
        self._last_stream = stream
        if len(self.calls) >= MAX_CALLS:
            self._reply(frame(RESET, 0, stream, struct.pack(">L", 7)))
            return
        self.calls[stream] = Call(self, stream, headers, self._first_window)
        self._unaccepted.add(stream)
        if flags & END_STREAM:
            self._dispatch(stream)

    def _handle_data(self, flags: int, stream: int, payload: bytes) -> None:
        self._received += len(payload)
        if self._received > _WINDOW_BYTES // 4:
            self._reply(frame(WINDOW_UPDATE, 0, 0, struct.pack(">L", self._received)))
            self._received = 0
        if flags & PADDED:
            payload = payload[1 : len(payload) - payload[0]]
        call = self.calls.get(stream)
        if call is None or call.body is None or call.is_waiting():  # rejected, but the caller hasn't noticed yet
            return
        call.body += payload
        self.server.unfinished += len(payload)
        if len(call.body) > MAX_REQUEST + 5:
            call.fail("RESOURCE_EXHAUSTED", f"the request exceeds the lighthouse's limit of {MAX_REQUEST >> 20} MiB")
        elif flags & END_STREAM:
            self._dispatch(stream)
        elif self.server.unfinished > MAX_UNFINISHED:  # members' requests usually fit in one frame
            call.fail("RESOURCE_EXHAUSTED", "the lighthouse is receiving too many large requests at once; retry later")

    def _dispatch(self, stream: int) -> None:
        """Pass a completely received request to the server's handler."""
        call = self.calls.get(stream)
        if call is None or call.body is None:
            return
        data, call.body = bytes(call.body), None
        self.server.unfinished -= len(data)
        if len(data) < 5 or data[0] or int.from_bytes(data[1:5]) != len(data) - 5:
            call.fail(
                "UNIMPLEMENTED" if data[:1] == b"\1" else "INTERNAL",
                "the gRPC request body must be exactly one uncompressed message",
            )
            return
        self.server.handler(call, data[5:])
        call.headers.clear()  # free the memory, because the call may stay open for long
        if call.unsent or not call.is_waiting():  # from here on, `MAX_UNSENT` or the handler accounts for it
            self._unaccepted.discard(stream)

    # Calls -----------------------------------------------------------------------------------------

    def finish_call(self, stream: int) -> Call | None:
        """Remove a finished call, release its buffers and return it."""
        call = self.calls.pop(stream, None)
        if stream in self._unaccepted:
            self._unaccepted.remove(stream)
            self._count_open_bytes()
        if call and call.body is not None:
            self.server.unfinished -= len(call.body)
        while call and call.unsent:
            self.server.release(call)
        return call

    def _drop_call(self, stream: int) -> None:
        call = self.finish_call(stream)
        if call and call.lost:
            call.lost()

    def _drop_all_calls(self) -> None:
        for number in list(self.calls):
            self._drop_call(number)
        self._buffer, self._block = b"", None
        self._count_open_bytes()

    def _pump(self) -> None:
        for call in list(self.calls.values()):
            if call.is_waiting():
                call.flush()

    def ping(self, interval_s: float) -> None:
        """Ping the peer, at most once per `interval_s`."""
        now = time.monotonic()
        if now - self._pinged_at > interval_s and not self._transport.is_closing() and not self.is_full:
            self._pinged_at = now
            self.write(frame(PING, 0, 0, bytes(8)))

    def is_responsive(self, within_s: float) -> bool:
        """Return whether the peer's host has sent data or a TCP ACK within the last `within_s` seconds.

        The kernel sends ACKs even for a process that is starved of CPU.
        """
        sock = self._transport.get_extra_info("socket")
        try:
            # `tcpi_last_data_recv` and `tcpi_last_ack_recv` of `struct tcp_info` (linux/tcp.h), in ms
            last = struct.unpack_from("<LL", sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 60), 52)
        except (OSError, struct.error):
            return False
        return min(last) < 1000 * within_s

    def check(self, now: float) -> None:
        """Close the connection if it is idle, stalled or dead."""
        if self._transport.is_closing():  # still closing, because the peer doesn't read the rest
            self.abort()
            return
        silent_s = now - self.received_at
        late = any(call.body is not None and now - call.since > HELLO_S for call in self.calls.values())
        if late or (silent_s > (IDLE_S if self._has_preface else HELLO_S) and not self.calls):
            self.close()
        elif self.ping_pending and silent_s > 2 * SILENT_S:
            self.abort()
        elif not self.ping_pending and self.calls and silent_s > SILENT_S:
            self.ping_pending = True
            self.write(frame(PING, 0, 0, bytes(8)))


class GrpcServer:
    """A gRPC server that accepts HTTP/2 connections and passes each call to a handler.

    Args:
        handler: Called with each call and its request.
        max_connections: Further connections are closed immediately.
        metadata: The names of the headers that the handler reads, besides the path. Others are discarded.
    """

    def __init__(
        self, handler: Callable[[Call, bytes], None], max_connections: int, metadata: Collection[str] = ()
    ) -> None:
        self.handler, self.max_connections = handler, max_connections
        self.header_names = frozenset((":path", *metadata))
        self.open_bytes = 0
        """Bytes that count towards `MAX_OPEN`."""
        self.connections: set[Connection] = set()
        self.unfinished = 0
        """Bytes of partially received requests."""
        self.unsent = 0
        """Bytes of unsent messages. A message with several recipients counts once."""
        self._unsent: Counter[int] = Counter()  # `id` of a message -> calls that have yet to send it
        self._backlogged: dict[Call, None] = {}  # calls with unsent messages, longest waiting first
        self._listeners: list[asyncio.Server] = []

    async def listen(self, host: str, port: int, tls: ssl.SSLContext | None) -> int:
        """Listen on an address and return the port.

        Raises:
            OSError: The address can't be bound.
        """
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        dual_stack = host == "::"  # as with torchft_lighthouse's default address
        sock = socket.create_server((host, port), family=family, dualstack_ipv6=dual_stack)
        # Connections inherit this, so a response doesn't wait for the previous one's ACK, which clients delay by 40 ms.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        wait_s = HELLO_S if tls else None
        listener = await asyncio.get_running_loop().create_server(
            lambda: Connection(self), sock=sock, ssl=tls, backlog=ACCEPT_BATCH, ssl_handshake_timeout=wait_s
        )
        sock.listen(BACKLOG)  # asyncio uses one number for the backlog and the accept batch
        self._listeners.append(listener)
        return listener.sockets[0].getsockname()[1]

    def enqueue(self, call: Call, message: bytes) -> None:
        """Queue a response message on a gRPC call, and drop slow clients if too many bytes are unsent."""
        call.unsent.append(message)
        self._backlogged[call] = None
        self._unsent[id(message)] += 1
        self.unsent += CALL_BYTES + (len(message) if self._unsent[id(message)] == 1 else 0)
        if self.unsent > MAX_UNSENT:  # deferred, because the sender may be iterating over its calls
            asyncio.get_running_loop().call_soon(self._shed_load)

    def release(self, call: Call) -> None:
        """Remove the first response message from a gRPC call's send queue."""
        message = call.unsent.popleft()
        self._unsent[id(message)] -= 1
        self.unsent -= CALL_BYTES
        if not self._unsent[id(message)]:
            del self._unsent[id(message)]
            self.unsent -= len(message)
        if not call.unsent:
            del self._backlogged[call]

    def limit_open_bytes(self) -> None:
        """Drop the connections that hold the most unaccepted calls and incomplete headers, if all exceed `MAX_OPEN`."""
        if self.open_bytes <= MAX_OPEN:
            return
        for connection in sorted(self.connections, key=lambda c: (-c.open_bytes, c.received_at)):
            connection.abort()
            if self.open_bytes <= MAX_OPEN * 3 // 4:  # leave headroom, so that sorting is rare
                break

    def _shed_load(self) -> None:
        while self.unsent > MAX_UNSENT:
            next(iter(self._backlogged)).connection.abort()

    def check(self) -> None:
        """Close idle and dead connections. Call it every few seconds."""
        now = time.monotonic()
        for connection in list(self.connections):
            connection.check(now)

    def close(self) -> None:
        """Close all listeners and connections."""
        for listener in self._listeners:
            listener.close()
        for connection in list(self.connections):
            connection.close()
