"""A TCP relay in front of an S3 server, which records who writes what, and lets a test act before a write arrives."""

import ctypes
import re
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from s3_hosts import STORE

PORT = 9001
# Clients wait for each response, so a request's or response's first line is at the start of a read.
_REQUEST = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) (/[^ ?]*)\S* HTTP/1\.1\r\n")
_RESPONSE = re.compile(rb"HTTP/1\.1 ([2-5]\d\d) ")


@dataclass
class Write:
    """A request that changes the store.

    Attributes:
        t: The monotonic time at which it arrived.
        client: The sender's address.
        method: PUT, POST or DELETE.
        key: The object's name, relative to the run's prefix.
        is_accepted: Whether the server has reported success.
    """

    t: float
    client: str
    method: str
    key: str
    is_accepted: bool = False


class StoreProxy:
    """Relays connections to `PORT`, unchanged, to the server on port 9000 of the same address.

    Args:
        machine: The server's network namespace.
        address: The server's address.
        admit: Called in a connection's thread before a write is passed on. If it returns false, the write is lost.
    """

    def __init__(self, machine: str, address: str, admit: Callable[[Write], bool]) -> None:
        self.writes: list[Write] = []
        self._address, self._admit, self._sockets = address, admit, list[socket.socket]()
        with ThreadPoolExecutor(1) as thread:  # a namespace belongs to a thread, and to those that it starts
            thread.submit(self._listen, machine).result()

    def close(self) -> None:
        """End all connections."""
        _shut_down(*self._sockets)

    def _listen(self, machine: str) -> None:
        with Path("/var/run/netns", machine).open() as file:
            assert not ctypes.CDLL(None).setns(file.fileno(), 0)
        self._sockets.append(listener := socket.create_server((self._address, PORT)))
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        with listener, suppress(OSError):
            while True:
                client, (address, _) = listener.accept()
                threading.Thread(target=self._relay, args=(client, address), daemon=True).start()

    def _relay(self, client: socket.socket, address: str) -> None:
        unanswered: list[Write] = []

        def on_request(data: bytes) -> bool:
            if not (match := _REQUEST.match(data)) or match[1] in (b"GET", b"HEAD"):
                return True
            key = unquote(match[2]).removeprefix(f"{STORE.removeprefix('s3:/')}/")
            unanswered.append(write := Write(time.monotonic(), address, match[1].decode(), key))
            self.writes.append(write)
            return self._admit(write)

        def on_response(data: bytes) -> bool:
            if unanswered and (match := _RESPONSE.search(data)):  # "100 Continue" may precede it
                unanswered.pop().is_accepted = match[1].startswith(b"2")
            return True

        with client, socket.create_connection((self._address, 9000)) as server:
            self._sockets += client, server
            responses = threading.Thread(target=_copy, args=(server, client, on_response), daemon=True)
            responses.start()
            _copy(client, server, on_request)
            responses.join()


def _copy(source: socket.socket, destination: socket.socket, admit: Callable[[bytes], bool]) -> None:
    with suppress(OSError):
        destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while (data := source.recv(1 << 16)) and admit(data):
            destination.sendall(data)
    _shut_down(source, destination)


def _shut_down(*sockets: socket.socket) -> None:
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
