"""On a fast link, a swap delivers its messages intact over several connections, and fails if any of them does."""

import math
import multiprocessing
import os
import signal
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from runs import eventually
from torch import Tensor
from torch._C._distributed_c10d import TCPStore

from outlast.config.fault_tolerance import FaultToleranceSettings
from outlast.config.timeouts import Timeouts
from outlast.gradients.exchange import Wait
from outlast.replication.transport.cross_group import FAST_RATE, CrossGroupTransport, TransportError
from outlast.replication.transport.process_groups import MIN_PIECE_BYTES as PIECE
from outlast.utils import sockets
from outlast.utils.sockets import _tcp_info, listen, serve_store, shut_down

FAST, SLOW = int(FAST_RATE), int(FAST_RATE) - 1
TIMEOUTS = Timeouts.from_config(FaultToleranceSettings(detection=5))
NEVER_S = 3600.0
"""Longer than a test may take, so that no test passes by a timeout."""


@pytest.fixture(autouse=True)
def on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a transport on loopback without a `host`, which would tell it that one connection is enough."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


@contextmanager
def connected(size: int, host: str = "") -> Iterator[list[CrossGroupTransport]]:
    store = serve_store(listen("127.0.0.1"))
    transports = [CrossGroupTransport(f"g{rank}:a", TIMEOUTS, host=host) for rank in range(size)]
    with ThreadPoolExecutor(size) as pool:
        [*pool.map(lambda r: transports[r].connect(f"127.0.0.1:{store.port}", "first", r, size, set()), range(size))]
    try:
        yield transports
    finally:
        for transport in transports:
            transport.cancel()


def noise(num_bytes: int, seed: int) -> Tensor:
    return torch.randint(1, 256, (num_bytes,), dtype=torch.uint8, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(("size", "rates"), [(2, [FAST, FAST]), (3, [FAST, 0, FAST]), (2, [FAST, SLOW]), (2, [0, 0])])
def test_messages_arrive_intact_and_may_be_short_unless_the_link_is_fast(size: int, rates: list[int]) -> None:
    """All swaps are in flight at once, and the groups start them at different times. A rate of 0 is unknown."""
    lengths = [0, 8, 2 * PIECE - 8, 2 * PIECE, 3 * PIECE + 8, 11 * PIECE + 8]
    is_fast = FAST in rates and SLOW not in rates
    cases = [(n, room) for n in lengths for room in lengths if n == room or (n < room and not is_fast)]
    dtypes, source, ranks = [torch.uint8, torch.bfloat16, torch.int64], noise(12 * PIECE, 0), range(size)

    def message(case: int, sender: int, receiver: int) -> Tensor:
        return source[8 * (9 * case + 3 * sender + receiver) :][: cases[case][0]]

    with connected(size) as transports:
        waits, buffers = list[Wait](), dict[tuple[int, int], list[Tensor]]()
        for me, transport in enumerate(transports):
            transport.adapt_to(rates)
            for case, (_, room) in enumerate(cases):
                take = buffers[case, me] = [torch.zeros(room * (r != me), dtype=torch.uint8) for r in ranks]
                give, dtype = [message(case, me, r) for r in ranks], dtypes[case % 3]
                views = ([t.view(dtype) if len(t) else t.new_empty(0, dtype=dtype) for t in ts] for ts in (give, take))
                waits.append(transport.swap(*views, NEVER_S))
        for wait in waits:
            wait()
        for transport in transports:
            assert transport.measure_rate() and math.isinf(transport.rate()) == is_fast
        ends = {fd for transport in transports for fd in transport._sockets}
        used = [fd for fd in ends if _tcp_info(fd, "<Q", 128)[0] > PIECE]  # tcpi_bytes_received
        assert len(used) == size * (8 if is_fast else 1)
    for (case, me), take in buffers.items():
        for peer in set(ranks) - {me}:
            length = cases[case][0]
            assert torch.equal(take[peer][:length], message(case, peer, me)) and not take[peer][length:].any()


@pytest.mark.parametrize(("receiver_rate", "room"), [(SLOW, 4 * PIECE), (FAST, 4 * PIECE + 64)])
def test_pieces_never_land_in_a_buffer_that_is_split_differently(receiver_rate: int, room: int) -> None:
    with connected(2) as (sender, receiver):
        sender.adapt_to([FAST])
        receiver.adapt_to([receiver_rate])
        nothing, buffer = torch.zeros(0, dtype=torch.uint8), torch.zeros(room, dtype=torch.uint8)
        sender.swap([noise(4 * PIECE, 0)] * 2, [nothing] * 2, NEVER_S)
        with pytest.raises(TransportError):
            receiver.swap([nothing] * 2, [buffer] * 2, 0.3)()
        assert not buffer.any()


@pytest.mark.parametrize(("size", "host", "expected"), [(2, "", 8), (3, "", 4), (6, "", 1), (2, "127.0.0.1", 1)])
def test_only_a_few_peers_on_a_network_get_several_connections(size: int, host: str, expected: int) -> None:
    with connected(size, host) as transports:
        assert [len(t._group.backends) for t in transports if t._group] == [expected] * size


def begin_swap(transport: CrossGroupTransport, num_bytes: int) -> Wait:
    transport.adapt_to([FAST])
    give, take = torch.zeros(2, num_bytes, dtype=torch.uint8)
    return transport.swap([give] * 2, [take] * 2, NEVER_S)


def stop_during_swap(port: int) -> None:
    """Connect as the peer, complete a swap, start another, and stop this process."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    TCPStore("127.0.0.1", port).set("here", "")
    transport = CrossGroupTransport("g1:b", TIMEOUTS)
    transport.connect(f"127.0.0.1:{port}", "first", 1, 2, set())
    begin_swap(transport, 8 * PIECE)()
    begin_swap(transport, 1 << 27)
    os.kill(os.getpid(), signal.SIGSTOP)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["cut", "kill", "interrupt"])
def test_a_swap_fails_with_any_of_its_connections(fault: str) -> None:
    store = serve_store(listen("127.0.0.1"))
    peer = multiprocessing.get_context("forkserver").Process(target=stop_during_swap, args=(store.port,), daemon=True)
    peer.start()
    try:
        transport, stat = CrossGroupTransport("g0:a", TIMEOUTS), Path(f"/proc/{peer.pid}/stat")
        eventually(lambda: store.check(["here"]), "the peer is ready")
        transport.connect(f"127.0.0.1:{store.port}", "first", 0, 2, set())
        begin_swap(transport, 8 * PIECE)()
        connections = dict(transport._sockets)
        assert len(connections) == 8
        eventually(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", "the peer has started its swap")
        wait = begin_swap(transport, 1 << 27)
        eventually(lambda: all(_tcp_info(fd, "<I", 144)[0] for fd in connections), "all have unsent data")
        faults = {"cut": lambda: shut_down(dict([connections.popitem()])), "kill": peer.kill}
        faults.get(fault, transport.interrupt)()
        with pytest.raises(TransportError):
            wait()
        transport.cancel()
        assert not sockets.any_open(connections)
    finally:
        peer.kill()


def test_a_peer_is_sending_if_any_of_its_connections_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """Four connections lead to one host, and one has recent data."""
    monkeypatch.setattr(sockets, "is_loopback", lambda host: False)
    with listen("127.0.0.1") as server:
        pairs = [(socket.create_connection(server.getsockname()), server.accept()[0]) for _ in range(4)]
    own = {near.fileno(): "" for near, _ in pairs}
    eventually(lambda: not sockets.hosts_sending_data(own, 0.3, per_peer=4), "all are silent")

    def is_sending(per_peer: int) -> bool:
        pairs[0][1].send(b"x")
        return bool(sockets.hosts_sending_data(own, 0.3, per_peer))

    eventually(lambda: is_sending(4), "the only peer is sending")
    assert not is_sending(2), "one of two peers is silent"
    for pair in pairs:
        for end in pair:
            end.close()


def test_swaps_reuse_their_threads() -> None:
    with connected(2) as transports:
        before = set(threading.enumerate())
        for _ in range(50):
            for wait in [begin_swap(transport, 8) for transport in transports]:
                wait()
        assert len(set(threading.enumerate()) - before) < 20
