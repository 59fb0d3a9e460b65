"""A server-side gRPC call on an HTTP/2 stream, with flow control for its response."""

import time
from collections import deque
from collections.abc import Callable
from typing import Protocol
from urllib.parse import quote

from outlast.lighthouse.http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    HEADERS,
    MAX_FRAME,
    RESET,
    frame,
    header,
)

WRITE_BYTES = 64 << 10
"""Bytes written to a connection at once. Limited because the transport copies whatever the peer hasn't read."""

STATUS = {
    "INVALID_ARGUMENT": 3,
    "RESOURCE_EXHAUSTED": 8,
    "FAILED_PRECONDITION": 9,
    "ABORTED": 10,
    "UNIMPLEMENTED": 12,
    "INTERNAL": 13,
    "UNAUTHENTICATED": 16,
}

_OK = b"\x88" + header(b"content-type", b"application/grpc")  # :status 200
_DONE = header(b"grpc-status", b"0")


class SendQueue(Protocol):
    """The interface through which gRPC calls queue response messages, so that the server can limit unsent bytes."""

    def enqueue(self, call: "Call", message: bytes) -> None:
        """Append a response message to a gRPC call's send queue, `call.unsent`."""
        ...

    def release(self, call: "Call") -> None:
        """Remove the first response message from a gRPC call's send queue, `call.unsent`."""
        ...


class CallConnection(Protocol):
    """The interface that a gRPC call needs from its HTTP/2 connection. `http2.Connection` implements it."""

    calls: "dict[int, Call]"
    window: int
    is_full: bool
    peer: str

    @property
    def server(self) -> SendQueue:
        """The server that accepted the connection."""
        ...

    def write(self, data: bytes) -> None:
        """Send encoded HTTP/2 frames to the client."""
        ...

    def finish_call(self, stream: int) -> "Call | None":
        """Remove the finished gRPC call on an HTTP/2 stream, and return it."""
        ...

    def abort(self) -> None:
        """Close the connection immediately."""
        ...

    def ping(self, interval_s: float, /) -> None:
        """Ping the peer, at most once per interval."""
        ...

    def is_responsive(self, within_s: float) -> bool:
        """Return whether the peer's host has responded recently."""
        ...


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

    def __init__(self, connection: CallConnection, stream: int, headers: dict[str, str], window: int) -> None:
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
