"""An exchange or a heal survives a path that is slow, and fails on one that has stalled, whose peer it names."""

import ctypes
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import torch
from listeners import KEY, address_of
from nat import NatHosts

from bench.common.rented_hosts import private_address
from outlast.config.fault_tolerance import FaultToleranceSettings
from outlast.config.timeouts import Timeouts
from outlast.core.network import connections, tcp_info
from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import UnreachableError
from outlast.core.replication.transfer.client import TransferError, fetch
from outlast.core.replication.transfer.donor_connections import DonorConnection
from outlast.core.replication.transfer.server import PayloadServer, pack
from outlast.core.replication.transport.cross_group import STALL_HEARTBEATS, CrossGroupTransport
from outlast.core.replication.transport.errors import TransportError
from outlast.core.replication.transport.rank_network import RankNetwork
from tests.unit.core.replication.transport.test_connections import NEVER_S, noise, outgoing

PORT = 41000
TIMEOUTS = Timeouts.from_config(FaultToleranceSettings(detection="wan"))
STALL_S = STALL_HEARTBEATS * TIMEOUTS.heartbeat
MESSAGE = noise(1 << 21, 0)
FAULTS = {"all packets": {"loss_percent": 100}, "large packets": {"mtu": 1400}}


class Host:
    """A rank in one of the namespaces. Its thread is in that namespace, and so are all threads that it starts."""

    def __init__(self, hosts: NatHosts, number: int, cleanup: ExitStack) -> None:
        self._thread = cleanup.enter_context(ThreadPoolExecutor(1))
        with Path("/run/netns", hosts.names[number]).open() as file:
            assert self.start(ctypes.CDLL(None).setns, file.fileno(), 0).result() == 0
        hosts.map_port(number, PORT, PORT)
        endpoint = Endpoint((private_address(number), PORT), (hosts.hosts[number], PORT))
        sock = self.start(socket.create_server, endpoint.private).result()
        self.network = cleanup.enter_context(closing(RankNetwork(sock, endpoint, f"g{number}:a", 0, KEY)))
        self.transport = cleanup.enter_context(closing(CrossGroupTransport(self.network, TIMEOUTS)))

    def start(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        return self._thread.submit(call, *args, **kwargs)

    def swap(self, message: torch.Tensor = MESSAGE, timeout_s: float = NEVER_S, **options: Any) -> Future[None]:
        def run() -> None:
            received = torch.zeros_like(message)
            self.transport.swap([message] * 2, [received] * 2, timeout_s, **options)()
            assert received.equal(message)

        return self.start(run)


class Pair:
    """Two hosts behind NAT, of which the second has a payload."""

    def __init__(self, hosts: NatHosts, cleanup: ExitStack) -> None:
        self.hosts = hosts
        hosts.set_paths(mbit=50, rtt_ms=30)
        self.first, self.second = self.both = [Host(hosts, number, cleanup) for number in range(2)]
        PayloadServer(self.second.network, NEVER_S).publish(pack("state", {"weights": MESSAGE}, {}))
        self.donor = self.first.network.find_peer("g1:a", address_of(self.second.network), 0)

    def connect(self, attempt: str = "first") -> None:
        members = {host.network.name: address_of(host.network) for host in self.both}
        for each in [host.start(host.transport.connect, attempt, r, members) for r, host in enumerate(self.both)]:
            each.result()

    def swap(self, **options: Any) -> None:
        for each in [host.swap(**options) for host in self.both]:
            each.result()

    def heal(self, stall_s: float = NEVER_S, **options: Any) -> None:
        fetched = self.first.start(fetch, [self.donor], "state", io_s=NEVER_S, stall_s=stall_s, **options).result()
        assert fetched.tensors["weights"].equal(MESSAGE)


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setattr(connections, "_small_segment_hosts", set())
    with NatHosts(2).made() as hosts, ExitStack() as cleanup:
        yield Pair(hosts, cleanup)


@pytest.mark.parametrize("dropped", FAULTS)
def test_a_stalled_exchange_names_the_peer_and_the_next_one_avoids_large_packets(pair: Pair, dropped: str) -> None:
    pair.connect()
    pair.swap()
    pair.hosts.set_link(1, **FAULTS[dropped])
    errors = [each.exception() for each in [host.swap() for host in pair.both]]
    assert all(isinstance(error, TransportError) for error in errors)
    expected = [{f"g{peer}:a": f"{pair.hosts.hosts[peer]}:{PORT} (stopped responding)"} for peer in (1, 0)]
    assert any(error.unreachable == named for error, named in zip(errors, expected, strict=True))
    pair.hosts.set_link(1, loss_percent=0)
    pair.connect("second")
    pair.swap()
    assert len(connections._small_segment_hosts) == (2 if dropped == "large packets" else 0)


def test_a_receiver_does_not_wait_for_a_message_that_its_sender_has_given_up(pair: Pair) -> None:
    """The sender's swap ends, because the kernel has taken its message."""
    pair.connect()
    pair.hosts.set_link(1, mtu=1400)
    message, nothing = MESSAGE[:8000], MESSAGE[:0]
    sending = pair.first.transport.swap([message] * 2, [nothing] * 2, NEVER_S)
    receiving = pair.second.transport.swap([nothing] * 2, [message.clone()] * 2, NEVER_S)
    sending()
    with pytest.raises(TransportError):
        receiving()


def test_a_peer_that_computes_is_waited_for_until_its_path_fails(pair: Pair) -> None:
    pair.connect()
    early = pair.first.swap(MESSAGE.repeat(4))  # more than the peer's buffers take
    time.sleep(STALL_S + 2)
    pair.second.swap(MESSAGE.repeat(4)).result()
    early.result()

    early = pair.first.swap(MESSAGE[:8])
    time.sleep(1)  # for its acknowledgment
    pair.hosts.cut_off(1)
    assert list(early.exception().unreachable) == ["g1:a"]


@pytest.mark.timing
@pytest.mark.parametrize("has_statistics", [True, False], ids=["Linux", "gVisor"])
def test_a_slow_exchange_outlasts_its_timeout(
    pair: Pair, has_statistics: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_statistics:
        monkeypatch.setattr(tcp_info, "_read", lambda *_: ())
    pair.connect()
    pair.hosts.set_paths(mbit=10, rtt_ms=30)
    advances = list[None]()
    pair.swap(message=MESSAGE.repeat(4), timeout_s=3.0, on_advance=lambda: advances.append(None))
    assert advances, "so that the watchdog waits too"


def test_a_distant_path_uses_all_connections_and_paces_them_if_bbr_is_not_allowed(pair: Pair) -> None:
    pair.connect()
    pair.swap()
    for connection in outgoing(pair.first.transport):
        assert tcp_info.count_delivered(connection) > MESSAGE.nbytes / 16
        assert connection.getsockopt(socket.SOL_SOCKET, connections._SO_MAX_PACING_RATE) > 0, "-1 means no pacing"


def test_the_measured_rate_is_that_of_the_path(pair: Pair) -> None:
    pair.connect()
    pair.hosts.set_paths(mbit=20, rtt_ms=10)
    for _ in range(4):
        pair.swap()
    num_bytes, seconds = pair.first.transport.measure_rate()["g1:a"]
    assert num_bytes == pytest.approx(4 * MESSAGE.nbytes, rel=0.1)
    assert 8 * num_bytes / seconds < 21e6, "parallel connections don't make it look faster"


@pytest.mark.parametrize("dropped", FAULTS)
def test_a_stalled_heal_names_the_donor_and_the_next_one_avoids_large_packets(pair: Pair, dropped: str) -> None:
    with pytest.raises(TransferError) as raised:
        pair.heal(allocate_body=lambda size: pair.hosts.set_link(1, **FAULTS[dropped]) or memoryview(bytearray(size)))
    assert list(raised.value.unreachable) == ["g1:a"]
    pair.hosts.set_link(1, loss_percent=0)
    pair.heal()


@pytest.mark.timing
def test_a_slow_heal_needs_no_complete_chunk_within_its_limit(pair: Pair) -> None:
    pair.hosts.set_paths(mbit=1.5, rtt_ms=30)
    pair.heal(stall_s=2.0)


@pytest.mark.timing
def test_a_donor_keeps_sending_a_chunk_that_takes_longer_than_its_timeout(pair: Pair) -> None:
    pair.hosts.set_paths(mbit=2, rtt_ms=30)
    PayloadServer(pair.second.network, 1.5).publish(pack("state", {"weights": MESSAGE.repeat(8)}, {}))
    with closing(DonorConnection(pair.donor, NEVER_S)) as connection:
        response = pair.first.start(connection.get, "/state/0").result()
        assert response.read() == MESSAGE[: 1 << 20].numpy().tobytes()


def test_a_handshake_whose_packets_are_dropped_is_not_taken_for_a_paused_process(pair: Pair) -> None:
    pair.hosts.set_link(1, mtu=200)
    error = pair.first.start(pair.donor.connect, "payloads", TIMEOUTS.connect).exception()
    assert isinstance(error, UnreachableError) and not error.is_absent
