"""The network on which the tests and benchmarks of bad links rely does to packets what it is told to."""

import ctypes
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from nat import NatHosts

PORT = 41000
SILENCE_S = 1.0


class Pair:
    """Connects host 0 to a mapped port of host 1."""

    def __init__(self, network: NatHosts, cleanup: ExitStack) -> None:
        self.network = network
        self._cleanup = cleanup
        network.map_port(1, PORT, PORT)
        self._listener = self._socket(1)
        self._listener.bind(("", PORT))
        self._listener.listen()

    def _socket(self, number: int) -> socket.socket:
        def create() -> socket.socket:
            with Path("/run/netns", self.network.names[number]).open() as file:
                assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0
            return socket.socket()

        with ThreadPoolExecutor(1) as thread:
            return self._cleanup.enter_context(thread.submit(create).result())

    def connect(self) -> tuple[socket.socket, socket.socket]:
        client = self._socket(0)
        client.settimeout(30)
        client.connect((self.network.hosts[1], PORT))
        server = self._cleanup.enter_context(self._listener.accept()[0])
        server.settimeout(SILENCE_S)
        return client, server


@pytest.fixture
def pair() -> Iterator[Pair]:
    with NatHosts(2).made() as network, ExitStack() as cleanup:
        yield Pair(network, cleanup)


def test_a_path_has_its_delay_and_rate_and_only_cubic(pair: Pair) -> None:
    pair.network.set_paths(mbit=100, rtt_ms=100)
    pair.network.set_link(0, up_mbit=0.4)
    began = time.monotonic()
    client, server = pair.connect()
    assert time.monotonic() - began > 0.09
    client.sendall(bytes(40_000))
    server.settimeout(None)
    assert len(server.recv(40_000, socket.MSG_WAITALL)) == 40_000
    assert time.monotonic() - began > 0.8
    for end in (client, server):
        with pytest.raises(PermissionError):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"cubic")


def test_only_large_packets_vanish(pair: Pair) -> None:
    pair.network.set_link(1, mtu=1400)
    client, server = pair.connect()
    client.sendall(b"small")
    assert server.recv(9) == b"small"
    client.sendall(bytes(1440))
    with pytest.raises(TimeoutError):
        server.recv(1)


def test_blocks_and_resets_end(pair: Pair) -> None:
    client, server = pair.connect()
    with pair.network.blocked(0, 1), pytest.raises(TimeoutError):
        client.sendall(b"x")
        server.recv(1)
    server.settimeout(30)
    assert server.recv(1) == b"x"
    with pair.network.resetting(1), pytest.raises(ConnectionResetError):
        client.sendall(b"x")
        client.recv(1)
    pair.connect()


@pytest.mark.parametrize("number", [0, 1])
def test_a_new_address_ends_only_the_old_connections(pair: Pair, number: int) -> None:
    client, server = pair.connect()
    pair.network.change_address(number, "198.18.0.99")
    client.sendall(b"x")
    with pytest.raises(TimeoutError):
        server.recv(1)
    _, server = pair.connect()
    assert server.getpeername()[0] == pair.network.hosts[0]


def test_a_command_has_its_own_hostname_processes_and_directory(pair: Pair, tmp_path: Path) -> None:
    process = pair.network.start(1, ["sh", "-c", "echo $(hostname) $PPID $PWD; exit 3"], tmp_path, {})
    assert process.wait(30) == 3
    assert (tmp_path / "host1.out").read_text().split() == ["host1", "1", str(tmp_path / "host1")]
