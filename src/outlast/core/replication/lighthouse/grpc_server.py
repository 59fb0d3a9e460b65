"""A gRPC server for serialized messages, which limits what its clients can make it hold. `h2` implements HTTP/2.

grpcio's server hides its connections. It can't tell whether a silent client's host still responds, and it has no limits
on the memory of all unfinished calls or unsent responses.
"""

import asyncio
import contextlib
import socket
import ssl
import time
from collections import Counter, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import ProtocolError
from h2.frame_buffer import FrameBuffer
from h2.settings import SettingCodes, Settings

from outlast.core.network.tcp_info import has_answered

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

_CONFIG = H2Configuration(  # checking headers is slow, and the server reads only the few that it knows
    client_side=False,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)
_SETTINGS = {
    SettingCodes.MAX_CONCURRENT_STREAMS: MAX_CALLS,
    SettingCodes.INITIAL_WINDOW_SIZE: MAX_REQUEST + 4096,
    SettingCodes.MAX_HEADER_LIST_SIZE: MAX_HEADERS,
}
_RESPONSE_HEADERS = [(b":status", b"200"), (b"content-type", b"application/grpc")]


def encode_message(data: bytes) -> bytes:
    """Prefix a serialized message with its length, as gRPC requires."""
    return b"\0" + len(data).to_bytes(4) + data


class _H2Connection(H2Connection):
    """h2's connection, with less memory per client."""

    DEFAULT_MAX_HEADER_LIST_SIZE = MAX_HEADERS
    MAX_CLOSED_STREAMS = 16  # by default, h2 keeps a record of each of a connection's last 65,536 calls


class Call:
    """A gRPC call that lasts until it is answered or the caller disconnects.

    Attributes:
        connection: The connection that carries the call.
        headers: The path and the metadata that the server uses. Cleared once the request has been dispatched.
        lost: Called if the caller disconnects before the call is answered.
        unsent: Response messages that haven't been sent completely.
    """

    def __init__(self, connection: "Connection", stream: int, headers: dict[str, str]) -> None:
        self.connection = connection
        self._stream = stream
        self.headers = headers
        self.since = time.monotonic()
        self.lost: Callable[[], None] | None = None
        self.unsent: deque[bytes] = deque()
        self._sent = 0  # bytes sent of the first unsent message
        self._started = False
        self._trailers: list[tuple[str, str]] = []

    def send(self, message: bytes) -> None:
        """Send the result of `encode_message` and keep the gRPC call open."""
        if self._stream in self.connection.calls:  # otherwise the caller has disconnected
            self.connection.server.enqueue(self, message)
            self.flush()

    def respond(self, message: bytes) -> None:
        """Send the result of `encode_message` and end the gRPC call."""
        self.lost = None
        self._trailers = [("grpc-status", "0")]
        self.send(message)

    def fail(self, code: str, reason: str) -> None:
        """End the call with an error status."""
        self._trailers = [("grpc-status", str(STATUS[code])), ("grpc-message", quote(reason, " '"))]
        self.lost = None
        self.flush()

    def flush(self) -> None:
        """Send as much of the queued response as HTTP/2 flow control allows."""
        connection = self.connection
        h2 = self.connection.h2
        stream = self._stream
        if stream not in connection.calls:
            return
        with contextlib.suppress(ProtocolError):  # h2 has seen the caller cancel; the event is yet to be handled
            if not self._started:
                self._started = True
                h2.send_headers(stream, _RESPONSE_HEADERS)
            while self.unsent and not connection.is_full and (window := h2.local_flow_control_window(stream)) > 0:
                piece = memoryview(self.unsent[0])[self._sent :][: min(window, WRITE_BYTES)]
                for start in range(0, len(piece), h2.max_outbound_frame_size):
                    h2.send_data(stream, piece[start : start + h2.max_outbound_frame_size])
                self._sent += len(piece)
                if self._sent == len(self.unsent[0]):
                    self._sent = 0
                    connection.server.release(self)
                if self.unsent:  # the last piece shares a write with the trailers
                    connection.write()
            if self._trailers and not self.unsent:
                is_incomplete = stream in connection.bodies
                connection.finish_call(stream)
                h2.send_headers(stream, self._trailers, end_stream=True)
                if is_incomplete:  # the rest of the request isn't needed
                    h2.reset_stream(stream)
        connection.write()


@dataclass(frozen=True)
class Caller:
    """The client of a connection.

    Attributes:
        host: Its address.
        sock: The TCP connection to its host. None if that may end at a proxy, whose ACKs say nothing about the host.
    """

    host: str
    sock: socket.socket | None


class Connection(asyncio.Protocol):
    """The server side of one HTTP/2 connection.

    Args:
        server: The server.
        caller: The client, if its connection is forwarded to this one.

    Attributes:
        calls: Stream ID -> open call.
        bodies: Stream ID -> the part of the request that has arrived, for calls whose request is incomplete.
        open_bytes: This connection's share of `MAX_OPEN`.
        is_full: Whether responses must wait, because the client reads them too slowly.
    """

    def __init__(self, server: "GrpcServer", caller: Caller | None = None) -> None:
        self.server = server
        self.h2 = _H2Connection(_CONFIG)
        self._caller = caller
        self.calls: dict[int, Call] = {}
        self.bodies: dict[int, bytearray] = {}
        self.open_bytes = self._unparsed = 0
        self.is_full = self._has_preface = False
        self.received_at = time.monotonic()
        self._pinged_at = 0.0
        self._transport: Any = None

    @property
    def peer(self) -> str:
        """The client's address."""
        return self._caller.host if self._caller else ""

    def connection_made(self, transport: Any) -> None:
        """Register the connection and send the server's settings, unless there are too many connections."""
        self._transport = transport
        if self._caller is None:
            host = (transport.get_extra_info("peername") or ("",))[0]
            self._caller = Caller(host, transport.get_extra_info("socket"))
        if len(self.server.connections) >= self.server.max_connections:
            transport.abort()
            return
        self.server.connections.add(self)
        transport.set_write_buffer_limits(WRITE_BYTES)
        self.h2.local_settings = Settings(client=False, initial_values=_SETTINGS)
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(2 * MAX_REQUEST)
        self.write()  # this also shows a TLS client that the port has no TLS

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and drop its calls."""
        self.server.connections.discard(self)
        self._unparsed = 0
        self.h2.incoming_buffer = FrameBuffer()  # a reference cycle would keep it until a garbage collection
        for stream in list(self.calls):
            self._drop_call(stream)
        self._count_open_bytes()

    def pause_writing(self) -> None:
        """Stop sending responses, because the client reads them too slowly."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Resume sending responses, now that the client has read the earlier ones."""
        self.is_full = False
        self._flush_calls()

    def write(self) -> None:
        """Send the frames that h2 has queued, and disconnect a client that sends without reading."""
        if (data := self.h2.data_to_send()) and not self._transport.is_closing():
            self._transport.write(data)
            if self._transport.get_write_buffer_size() > 3 * WRITE_BYTES:
                self._transport.abort()

    def close(self) -> None:
        """Send GOAWAY and close the connection."""
        if not self._transport.is_closing():
            self.h2.close_connection()
            self._transport.write(self.h2.data_to_send())
            self._transport.close()

    def abort(self) -> None:
        """Close the connection and drop its calls immediately, discarding unsent data."""
        self._transport.abort()
        self.connection_lost(None)

    def data_received(self, data: bytes) -> None:
        """Pass bytes to h2, and handle the events that they complete."""
        self.received_at = time.monotonic()
        received: list[events.Event] = []
        try:
            # h2 doesn't say how much it buffers, but that is at most what followed the last event. Passing the end in
            # smaller pieces keeps this bound tight: it is 0 if the data ends with a complete request.
            tail = -self.h2.max_inbound_frame_size
            for piece in filter(None, (data[:tail], data[tail:-1], data[-1:])):
                received += (completed := self.h2.receive_data(piece))
                self._unparsed = len(piece) + (-1 if completed else self._unparsed)
        except (ProtocolError, KeyError):  # the latter for a type of frame that h2 parses but doesn't handle
            self.close()
            return
        for event in received:
            self._handle(event)
        self.write()
        self._count_open_bytes()
        self.server.limit_open_bytes()

    def _handle(self, event: events.Event) -> None:
        match event:
            case events.RequestReceived(stream_id=stream):
                kept = self.server.header_names
                headers = {kept[k]: v[:MAX_HEADER_CHARS].decode("latin-1") for k, v in event.headers if k in kept}
                self.calls[stream] = Call(self, stream, headers)
                self.bodies[stream] = bytearray()
            case events.DataReceived(stream_id=stream):
                with contextlib.suppress(ProtocolError):  # the client has ended the connection
                    self.h2.acknowledge_received_data(event.flow_controlled_length, stream)
                if stream in self.bodies:  # otherwise the call was rejected
                    self._add_data(stream, event.data, is_last=event.stream_ended is not None)
            case events.StreamEnded(stream_id=stream) if stream in self.bodies:
                self._dispatch(self.calls[stream], self._pop_body(stream))
            case events.StreamReset(stream_id=stream):
                self._drop_call(stream)
            case events.WindowUpdated(stream_id=0):
                self._flush_calls()
            case events.WindowUpdated(stream_id=stream) if stream in self.calls and self.calls[stream].unsent:
                self.calls[stream].flush()
            case events.RemoteSettingsChanged():
                self._has_preface = True
                encoder = self.h2.encoder
                # h2 stores any number of settings, and as many sent headers as the client allows.
                num_settings = len(self.h2.remote_settings) + len(encoder.table_size_changes)
                if num_settings > 64 or encoder.header_table_size > 64 << 10:
                    self.close()
                self._flush_calls()
            case events.ConnectionTerminated():
                self.close()
            case _:
                pass

    def _add_data(self, stream: int, data: bytes, is_last: bool) -> None:
        call = self.calls[stream]
        self.bodies[stream] += data
        self.server.unfinished += len(data)
        if len(self.bodies[stream]) > MAX_REQUEST + 5:
            call.fail("RESOURCE_EXHAUSTED", f"the request exceeds the lighthouse's limit of {MAX_REQUEST >> 20} MiB")
        elif not is_last and self.server.unfinished > MAX_UNFINISHED:  # members' requests usually fit in one frame
            call.fail("RESOURCE_EXHAUSTED", "the lighthouse is receiving too many large requests at once; retry later")

    def _dispatch(self, call: Call, data: bytes) -> None:
        """Pass a completely received request to the server's handler."""
        if len(data) < 5 or data[0] or int.from_bytes(data[1:5]) != len(data) - 5:
            code = "UNIMPLEMENTED" if data[:1] == b"\1" else "INTERNAL"
            call.fail(code, "the gRPC request body must be exactly one uncompressed message")
            return
        self.server.handler(call, data[5:])
        call.headers.clear()  # free the memory, because the call may stay open for long

    def _pop_body(self, stream: int) -> bytes:
        body = bytes(self.bodies.pop(stream, b""))
        self.server.unfinished -= len(body)
        return body

    def _count_open_bytes(self) -> None:
        num_bytes = CALL_BYTES * len(self.bodies) + self._unparsed
        self.server.open_bytes += num_bytes - self.open_bytes
        self.open_bytes = num_bytes

    def finish_call(self, stream: int) -> Call | None:
        """Remove a finished call, release its buffers and return it."""
        call = self.calls.pop(stream, None)
        self._pop_body(stream)
        while call and call.unsent:
            self.server.release(call)
        return call

    def _drop_call(self, stream: int) -> None:
        call = self.finish_call(stream)
        if call and call.lost:
            call.lost()

    def _flush_calls(self) -> None:
        for call in [call for call in self.calls.values() if call.unsent]:
            call.flush()

    def ping(self, interval_s: float) -> None:
        """Ping the peer, at most once per `interval_s`."""
        now = time.monotonic()
        if now - self._pinged_at > interval_s and not self._transport.is_closing():
            self._pinged_at = now
            self.h2.ping(bytes(8))
            self.write()

    def is_responsive(self, within_s: float) -> bool:
        """Return whether the peer's host has sent data or a TCP ACK within the last `within_s` seconds.

        The kernel sends ACKs even for a process that is starved of CPU.
        """
        sock = self._caller.sock if self._caller else None
        if sock is None:
            return time.monotonic() - self.received_at < within_s
        return has_answered(sock, within_s)

    def check(self, now: float) -> None:
        """Close the connection if it is idle, stalled or dead."""
        silent_s = now - self.received_at
        is_pinged = self._pinged_at > self.received_at
        late = any(now - self.calls[stream].since > HELLO_S for stream in self.bodies)
        if self._transport.is_closing() or (is_pinged and silent_s > 2 * SILENT_S):  # it won't read the rest
            self.abort()
        elif late or (silent_s > (IDLE_S if self._has_preface else HELLO_S) and not self.calls):
            self.close()
        elif self.calls and silent_s > SILENT_S:
            self.ping(SILENT_S)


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
        self.handler = handler
        self.max_connections = max_connections
        self.header_names = {name.encode(): name for name in (":path", *metadata)}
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

    async def adopt(self, sock: socket.socket, caller: Caller) -> None:
        """Serve a socket to which a client's connection is forwarded."""
        await asyncio.get_running_loop().connect_accepted_socket(lambda: Connection(self, caller), sock)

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
