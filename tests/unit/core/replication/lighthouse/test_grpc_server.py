"""The gRPC server's resource limits and latency, with raw in-process clients."""

import asyncio
import contextlib
import socket
import struct
import tracemalloc
from collections.abc import Callable

import pytest
from http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    RESET,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
    header,
    message,
)
from lighthouse_helpers import request

from outlast.core.replication.lighthouse import grpc_server
from outlast.core.replication.lighthouse.grpc_server import Call

TRAILERS = frame(HEADERS, END_HEADERS | END_STREAM, 1)[3:]
"""The type, flags and stream of the frame that ends the first call."""


class RawClients:
    """An in-process server, with raw clients that read nothing unless the test does."""

    def __init__(self, handle: Callable[[Call, bytes], None]) -> None:
        self.server, self._port = grpc_server.GrpcServer(handle, 100), 0

    async def connect(self, data: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect with a flow-control window of zero, and send `data`."""
        self._port = self._port or await self.server.listen("127.0.0.1", 0, None)
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=1 << 20)
        writer.write(PREFACE + frame(SETTINGS, 0, 0, struct.pack(">HL", 4, 0)) + data)
        return reader, writer

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds."""
        async with asyncio.timeout(30):
            while not condition():
                await asyncio.sleep(0.001)


def test_unread_responses_have_a_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_server, "MAX_UNSENT", 1 << 20)
    shared, lost = message(bytes(100_000)), list[Call]()

    def handle(call: Call, data: bytes) -> None:
        call.lost = lambda: lost.append(call)
        call.respond(message(bytes(100_000)) if data else shared)

    async def scenario() -> None:
        peers = RawClients(handle)
        server = peers.server
        hoards = await peers.connect(b"".join(request("", b"own", stream) for stream in range(1, 19, 2)))
        await peers.until(lambda: server.unsent > 900_000)
        hoards[1].write(frame(RESET, 0, 1, bytes(4)))
        await peers.until(lambda: server.unsent < 900_000)
        same = [await peers.connect(request("", b"")) for _ in range(20)]
        await peers.until(lambda: server.unsent > 900_000 + 20 * grpc_server.CALL_BYTES)
        assert len(server.connections) == 21, "a shared message counts once"
        more = await peers.connect(request("", b"own", 1) + request("", b"own", 3))
        await peers.until(lambda: len(server.connections) == 21 and server.unsent < 400_000)
        for reader, writer in same:
            writer.write(b"".join(frame(WINDOW_UPDATE, 0, stream, struct.pack(">L", 1 << 20)) for stream in (0, 1)))
            await reader.readuntil(TRAILERS)
        more[1].close()
        await peers.until(lambda: len(server.connections) == 20)
        assert server.unsent == 0
        assert not lost, "all were answered"

    asyncio.run(scenario())


def test_a_response_does_not_wait_for_the_previous_ack() -> None:
    """A client may delay its ACK by 40 ms."""
    found = list[int]()

    def handle(call: Call, data: bytes) -> None:
        assert isinstance(call.connection, grpc_server.Connection)
        sock = call.connection._transport.get_extra_info("socket")
        found.append(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))

    async def scenario() -> None:
        peers = RawClients(handle)
        _, writer = await peers.connect(request("", b""))
        await peers.until(lambda: bool(found))
        writer.close()

    asyncio.run(scenario())
    assert found == [1]


@pytest.mark.parametrize("asks_for", ["rejections", "pings"])
def test_a_client_that_never_reads_is_disconnected(asks_for: str) -> None:
    async def scenario() -> None:
        peers = RawClients(lambda call, data: call.fail("ABORTED", str(call.since) * 20))
        _, writer = await peers.connect(b"")
        writer.transport.pause_reading()  # pyright: ignore[reportAttributeAccessIssue]
        await peers.until(lambda: bool(peers.server.connections))
        (connection,) = peers.server.connections
        connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        if asks_for == "pings":
            writer.write(frame(PING, 0, 0, bytes(8)) * 50_000)
        for first in range(1, 8000, 200) if asks_for == "rejections" else ():
            if not writer.is_closing():
                writer.write(b"".join(request("", b"", stream) for stream in range(first, first + 200, 2)))
                await asyncio.sleep(0.001)
        await peers.until(lambda: not peers.server.connections)
        writer.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("end", [frame(RESET, 0, 1, bytes(4)), frame(GOAWAY, 0, 0, bytes(8))], ids=["call", "all"])
def test_a_call_that_is_cancelled_as_it_arrives_leaves_nothing_behind(
    end: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """h2 has parsed the cancellation by the time the handler responds."""
    handled = list[Call]()

    async def scenario() -> None:
        peers = RawClients(lambda call, data: (call.respond(message(b"x")), handled.append(call))[0])
        _, writer = await peers.connect(request("", b"") + end)
        await peers.until(lambda: bool(handled) and not handled[0].connection.calls)
        assert peers.server.unsent == peers.server.open_bytes == 0
        writer.close()

    asyncio.run(scenario())
    assert not caplog.records


def test_no_type_of_frame_causes_a_traceback(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        peers = RawClients(lambda call, data: None)
        for kind in range(20):
            reader, writer = await peers.connect(frame(kind, 0, 0) + frame(GOAWAY, 0, 0, bytes(8)))
            await asyncio.wait_for(reader.read(), 30)
            writer.close()

    asyncio.run(scenario())
    assert not caplog.records


def test_a_connection_does_not_grow_with_the_calls_that_it_has_carried() -> None:
    async def scenario() -> None:
        peers = RawClients(lambda call, data: call.fail("ABORTED", ""))
        reader, writer = await peers.connect(b"")
        sizes = dict[int, int]()
        for stream in range(1, 1000, 2):
            writer.write(request("", b"", stream))
            await reader.readuntil(frame(HEADERS, END_HEADERS | END_STREAM, stream)[3:])
            if stream in (201, 999):
                sizes[stream] = sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces(own).traces)
        assert 0 < sizes[999] < sizes[201] + 15_000
        writer.close()

    # Only what the event loop allocates counts, because earlier tests may have left threads running.
    own = [tracemalloc.Filter(True, "*/asyncio/*", all_frames=True), tracemalloc.Filter(False, tracemalloc.__file__)]
    tracemalloc.start(10)
    try:
        asyncio.run(scenario())
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "data",
    [
        frame(SETTINGS, 0, 0, b"".join(struct.pack(">HL", 100 + n, 0) for n in range(100))),
        b"".join(frame(SETTINGS, 0, 0, struct.pack(">HL", 1, n)) for n in range(100)),
        frame(SETTINGS, 0, 0, struct.pack(">HL", 1, 1 << 30)),
        frame(HEADERS, END_HEADERS, 1, header(b"x-trace", b"a" * 3000) + header(b"x", b"") * 500),
        b"".join(frame(HEADERS, END_HEADERS, stream, header(b":path", b"/")) for stream in range(1, 2003, 2)),
        frame(DATA, 0, 1, bytes(1 << 20))[:-1],
    ],
    ids=["unknown settings", "table changes", "table size", "headers", "calls", "frame"],
)
def test_a_client_that_exceeds_a_limit_is_disconnected(monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    if len(data) > 1 << 20:  # h2 checks a frame's length only once it is complete
        monkeypatch.setattr(grpc_server, "MAX_OPEN", 64 << 10)

    async def scenario() -> None:
        reader, writer = await RawClients(lambda call, data: None).connect(data)
        with contextlib.suppress(ConnectionError):
            await asyncio.wait_for(reader.read(), 30)
        writer.close()

    asyncio.run(scenario())


PADDING = header(b"x-trace", b"a" * 12_000)
UNFINISHED = {
    "calls": b"".join(frame(HEADERS, END_HEADERS, stream, PADDING) for stream in range(1, 12, 2)),
    "headers": frame(HEADERS, 0, 1, PADDING),
    "frame": frame(HEADERS, END_HEADERS, 1, PADDING)[:-1],
}


@pytest.mark.parametrize("kind", UNFINISHED)
def test_unfinished_calls_have_a_budget_that_spares_members(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setattr(grpc_server, "MAX_OPEN", 64 << 10)
    accepted = list[Call]()

    async def scenario() -> None:
        peers = RawClients(lambda call, data: accepted.append(call))
        server = peers.server
        polls = await peers.connect(b"".join(request("", b"", stream) for stream in range(1, 600, 2)))
        slow = await peers.connect(frame(HEADERS, END_HEADERS, 1, header(b":path", b"/" * 1000)))
        await peers.until(lambda: len(accepted) == 300 and server.open_bytes == grpc_server.CALL_BYTES)
        members, flood = set(server.connections), [await peers.connect(UNFINISHED[kind]) for _ in range(30)]
        closed = [asyncio.ensure_future(reader.read()) for reader, _ in flood]
        await peers.until(lambda: sum(future.done() for future in closed) >= 25)
        assert server.open_bytes <= grpc_server.MAX_OPEN and members <= server.connections
        kept = [value for c in server.connections for call in c.calls.values() for value in call.headers.values()]
        assert kept == ["/" * grpc_server.MAX_HEADER_CHARS]
        slow[1].write(frame(DATA, END_STREAM, 1, message(b"")))
        await peers.until(lambda: len(accepted) == 301)
        for _, writer in (polls, slow, *flood):
            writer.close()
        await peers.until(lambda: not server.connections)
        await asyncio.gather(*closed, return_exceptions=True)
        assert server.open_bytes == 0

    asyncio.run(scenario())
