"""Requests between groups reuse their connection, and end when the peer rejects them, is silent or has left."""

import random
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest
from listeners import TIMEOUTS, address_at, address_of, open_network, peer_at, treat_loopback_as_a_network

from outlast.core.replication.transfer.requests import PeerRequests
from outlast.core.replication.transport.rank_network import RankNetwork
from outlast.utils.host.sockets import listen

PATIENT = replace(TIMEOUTS, heartbeat=0.05, exchange=3600.0)


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[RankNetwork]:
    treat_loopback_as_a_network(monkeypatch)
    with closing(open_network("g0:a")) as opened:
        yield opened


def test_requests_of_any_size_share_one_connection(network: RankNetwork) -> None:
    requests = PeerRequests(network, "reverse", lambda request: None if request == b"no" else request[::-1], PATIENT)
    connections = set()
    with closing(requests):
        for request in (b"ab", b"no", random.Random(0).randbytes(3_000_001), b"c"):
            reply = requests.send("g0:a", address_of(network), request, lambda: False)
            assert reply == (None if request == b"no" else request[::-1])
            connections |= requests._idle.keys()
    assert [each.fileno() for each in connections] == [-1]


def test_a_request_ends_when_its_silent_peer_has_left(network: RankNetwork) -> None:
    has_arrived, is_over = threading.Event(), threading.Event()

    def hang(request: bytes) -> None:
        has_arrived.set()
        is_over.wait()

    with closing(PeerRequests(network, "hang", hang, PATIENT)) as requests, listen("127.0.0.1") as paused:
        assert requests.send("g0:a", address_of(network), b"a", has_arrived.is_set) is None
        assert requests.send("g1:b", address_at(paused), b"a", lambda: True) is None
        is_over.set()


def test_an_oversized_request_is_rejected_unread(network: RankNetwork) -> None:
    with closing(PeerRequests(network, "echo", bytes, PATIENT)):
        with peer_at(network.endpoint.private[1]).connect("echo", 60.0) as connection:
            connection.sendall((1 << 60).to_bytes(8))
            assert connection.recv(1) == b""
