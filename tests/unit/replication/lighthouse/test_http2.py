"""The HTTP/2 server's resource limits and latency, with raw in-process clients."""

import asyncio
import socket
import struct
from collections.abc import Callable

import pytest
from lighthouse_helpers import request

from outlast.replication.lighthouse import http2
from outlast.replication.lighthouse.http2 import Call
from outlast.replication.lighthouse.http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PREFACE,
    RESET,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
    header,
    message,
)


class RawClients:
    """An in-process server, with raw clients that read nothing unless the test does."""

    def __init__(self, handle: Callable[[Call, bytes], None]) -> None:
        self.server, self._port = http2.GrpcServer(handle, 100), 0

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
    monkeypatch.setattr(http2, "MAX_UNSENT", 1 << 20)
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
        await peers.until(lambda: server.unsent > 900_000 + 20 * http2.CALL_BYTES)
        assert len(server.connections) == 21, "a shared message counts once"
        more = await peers.connect(request("", b"own", 1) + request("", b"own", 3))
        await peers.until(lambda: len(server.connections) == 21 and server.unsent < 400_000)
        for reader, writer in same:
            writer.write(b"".join(frame(WINDOW_UPDATE, 0, stream, struct.pack(">L", 1 << 20)) for stream in (0, 1)))
            await reader.readuntil(header(b"grpc-status", b"0"))
        more[1].close()
        await peers.until(lambda: len(server.connections) == 20)
        assert server.unsent == 0
        assert not lost, "all were answered"

    asyncio.run(scenario())


def test_a_response_does_not_wait_for_the_previous_ack() -> None:
    """A client may delay its ACK by 40 ms."""
    found = list[int]()

    def handle(call: Call, data: bytes) -> None:
        assert isinstance(call.connection, http2.Connection)
        sock = call.connection._transport.get_extra_info("socket")
        found.append(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))

    async def scenario() -> None:
        peers = RawClients(handle)
        _, writer = await peers.connect(request("", b""))
        await peers.until(lambda: bool(found))
        writer.close()

    asyncio.run(scenario())
    assert found == [1]


def test_a_client_that_never_reads_is_disconnected() -> None:
    async def scenario() -> None:
        peers = RawClients(lambda call, data: call.fail("ABORTED", "x" * 16000))
        stays = await peers.connect(b"".join(request("", b"", stream) for stream in range(1, 6000, 2)))
        await peers.until(lambda: bool(peers.server.connections))
        await peers.until(lambda: peers.server.check() or not peers.server.connections)
        stays[1].close()

    asyncio.run(scenario())


PADDING = header(b"x-trace", b"a" * 12_000)
UNFINISHED = {
    "calls": b"".join(frame(HEADERS, END_HEADERS, stream, PADDING) for stream in range(1, 12, 2)),
    "headers": frame(HEADERS, 0, 1, PADDING),
    "frame": frame(HEADERS, END_HEADERS, 1, PADDING)[:-1],
}


@pytest.mark.parametrize("kind", UNFINISHED)
def test_unfinished_calls_have_a_budget_that_spares_members(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setattr(http2, "MAX_OPEN", 64 << 10)
    accepted = list[Call]()

    async def scenario() -> None:
        peers = RawClients(lambda call, data: accepted.append(call))
        server = peers.server
        polls = await peers.connect(b"".join(request("", b"", stream) for stream in range(1, 600, 2)))
        slow = await peers.connect(frame(HEADERS, END_HEADERS, 1, header(b":path", b"/" * 1000)))
        await peers.until(lambda: len(accepted) == 300 and server.open_bytes == http2.CALL_BYTES)
        members, flood = set(server.connections), [await peers.connect(UNFINISHED[kind]) for _ in range(30)]
        closed = [asyncio.ensure_future(reader.read()) for reader, _ in flood]
        await peers.until(lambda: sum(future.done() for future in closed) >= 25)
        assert server.open_bytes <= http2.MAX_OPEN and members <= server.connections
        kept = [value for c in server.connections for call in c.calls.values() for value in call.headers.values()]
        assert kept == ["/" * http2.MAX_HEADER_CHARS]
        slow[1].write(frame(DATA, END_STREAM, 1, message(b"")))
        await peers.until(lambda: len(accepted) == 301)
        for _, writer in (polls, slow, *flood):
            writer.close()
        await peers.until(lambda: not server.connections)
        await asyncio.gather(*closed, return_exceptions=True)
        assert server.open_bytes == 0

    asyncio.run(scenario())
