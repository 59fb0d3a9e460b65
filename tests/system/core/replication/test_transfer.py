"""Fetching a payload from peers' memory is authenticated and atomic, and survives faulty donors.

`test_faults.py` covers real groups that heal while their peers train.
"""

import contextlib
import math
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future

import pytest
from listeners import peer_at, treat_loopback_as_a_network

from outlast.core.replication.transfer.client import TransferError, fetch
from outlast.core.replication.transfer.server import CHUNK
from tests.unit.core.replication.test_transfer import NAME, donor, fetch_from, is_state, peer_of, port_of, status


def test_a_client_outlasts_its_timeout_while_the_donor_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is hashed until a client asks, and then a large payload may take longer than a silent donor is given."""
    monkeypatch.setattr("outlast.core.replication.transfer.server._HASH_WAIT_S", 0.01)
    with donor() as server:
        payload = server.payloads[NAME]
        assert "hashes" not in vars(payload)
        hashes, slow = payload.hashes.result(), Future[list[str]]()
        vars(payload)["hashes"] = slow
        threading.Timer(1.5, slow.set_result, [hashes]).start()
        assert is_state(fetch([peer_of(server)], NAME, io_s=1.0, stall_s=60.0))


def test_a_download_ends_when_its_silent_donor_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel of a frozen host still accepts connections."""
    monkeypatch.setattr("outlast.core.replication.transfer.client._DONORS_GONE_WAIT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen, pytest.raises(TransferError, match="no data received"):
        donors = [peer_at(frozen.getsockname()[1], "g0")]
        fetch(donors, NAME, io_s=1000.0, stall_s=1000.0, has_left=lambda name: name == "g0")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_donor_that_dies_midway_leaves_nothing_behind(is_encrypted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if is_encrypted:
        treat_loopback_as_a_network(monkeypatch)
    with donor() as server, donor("b") as other:
        size = len(server.payloads[NAME].body)
        for cut_after in (0, 10, 300, 2000, size // 2, size - 1):
            with relay(port_of(server), cut_after) as port, pytest.raises(TransferError):
                fetch_from(peer_at(port, "a"))
        # Of the parallel connections, one may be waiting for data, and another for the end of its handshake.
        with relay(port_of(server), size // 2, hang=True) as port, pytest.raises(TransferError, match="TimeoutError"):
            fetch_from(peer_at(port, "a"), io_s=0.5)
        with relay(port_of(server), size // 2) as port:
            fetched = fetch_from(peer_at(port, "a"), other)
        assert is_state(fetched) and fetched.donors["b"] >= size // 2 - CHUNK, "another sends the rest"


def test_a_donor_that_stops_lets_readers_finish() -> None:
    """The donor must outlast the pauses between a client's chunk requests."""
    with donor() as server:
        path, stop = f"/{NAME}/0", threading.Thread(target=server.drain, args=(60.0, 30.0))
        assert status(server, path) == 200
        stop.start()
        for _ in range(3):
            time.sleep(0.1)
            assert status(server, path) == 200
        assert stop.is_alive()
        while stop.is_alive():
            server.last_request_at = -math.inf  # the pause is over
            stop.join(0.1)


@contextlib.contextmanager
def relay(target: int, cut_after: int, hang: bool = False, hang_s: float = 10.0) -> Iterator[int]:
    """Proxy a donor, and break or hang after `cut_after` bytes of its responses."""
    listener = socket.create_server(("127.0.0.1", 0))
    over = threading.Event()
    left, lock = cut_after, threading.Lock()

    def carry(reader: socket.socket) -> None:
        nonlocal left
        with reader, socket.create_connection(("127.0.0.1", target)) as to, contextlib.suppress(OSError):
            threading.Thread(target=pump, args=(reader, to), daemon=True).start()
            while left and (data := to.recv(min(left, 1 << 16))):
                with lock:
                    left -= (count := min(left, len(data)))
                reader.sendall(data[:count])
            if hang:
                over.wait(hang_s)
            for end in (reader, to):
                end.shutdown(socket.SHUT_RDWR)  # closing alone waits for the thread that reads from it

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=carry, args=(listener.accept()[0],), daemon=True).start()

    def pump(source: socket.socket, to: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                to.sendall(data)

    threading.Thread(target=accept, daemon=True).start()
    try:
        yield listener.getsockname()[1]
    finally:
        over.set()
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
