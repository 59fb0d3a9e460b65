"""Forwarding between two connections in an event loop. asyncio's own streams can't adopt an `SSLSocket`."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress

CHUNK_BYTES = 1 << 16
_NOT_READY = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


async def forward(first: socket.socket, second: socket.socket) -> None:
    """Copy what each connection receives to the other, until one of them ends. The caller closes them."""
    first.setblocking(False)
    second.setblocking(False)
    async with asyncio.TaskGroup() as group:
        copies = [group.create_task(_copy(first, second)), group.create_task(_copy(second, first))]
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        for copy in copies:
            copy.cancel()


async def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := await _receive(source):
            await _send(target, memoryview(data))
            await asyncio.sleep(0)  # a busy connection mustn't hold up the others


async def _receive(sock: socket.socket) -> bytes:
    loop = asyncio.get_running_loop()
    while True:
        try:
            return sock.recv(CHUNK_BYTES)
        except _NOT_READY:
            await _wait_until_ready(sock, loop.add_reader, loop.remove_reader)


async def _send(sock: socket.socket, data: memoryview) -> None:
    loop = asyncio.get_running_loop()
    while data:
        try:
            data = data[sock.send(data) :]
        except _NOT_READY:
            await _wait_until_ready(sock, loop.add_writer, loop.remove_writer)


async def _wait_until_ready(sock: socket.socket, watch: Callable[..., None], unwatch: Callable[[int], bool]) -> None:
    ready = asyncio.Event()
    watch(sock.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        unwatch(sock.fileno())
