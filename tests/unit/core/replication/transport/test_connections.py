"""A swap delivers its messages intact, with and without encryption, and over several connections between hosts."""

import socket
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from listeners import (
    TIMEOUTS,
    address_at,
    address_of,
    connected,
    open_network,
    treat_loopback_as_a_network,
)
from torch import Tensor

from outlast.core.gradients.exchange.interface import Wait
from outlast.core.network import tcp_info
from outlast.core.replication.transport.cross_group import MAX_DIRECT_BYTES, CrossGroupTransport
from outlast.core.replication.transport.errors import TransportError
from outlast.core.replication.transport.packing import Packer
from outlast.core.replication.transport.streams import HEADER, Stream
from outlast.core.replication.transport.streams import MIN_STRIPE_BYTES as STRIPE
from outlast.utils.background import DaemonThreadPool

NEVER_S = 3600.0
"""Longer than a test may take, so that no test passes by a timeout."""


def noise(num_bytes: int, seed: int) -> Tensor:
    return torch.randint(1, 256, (num_bytes,), dtype=torch.uint8, generator=torch.Generator().manual_seed(seed))


def outgoing(transport: CrossGroupTransport) -> list[socket.socket]:
    return [connection for stream in transport._group.outgoing.values() for connection in stream.connections]


def begin_swap(transport: CrossGroupTransport, num_bytes: int, timeout_s: float = NEVER_S) -> Wait:
    give, take = torch.zeros(2, num_bytes, dtype=torch.uint8)
    return transport.swap([give] * transport.size, [take] * transport.size, timeout_s)


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("size", [2, 3])
def test_messages_arrive_intact(size: int, is_remote: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """All swaps are in flight at once, and the groups start them at different times."""
    if is_remote:
        treat_loopback_as_a_network(monkeypatch)
    lengths = [0, 8, 2 * STRIPE - 8, 2 * STRIPE, 3 * STRIPE + 8, 11 * STRIPE + 8]
    cases = [length for length in lengths for _ in range(3)]  # once in each dtype
    dtypes, source, ranks = [torch.uint8, torch.bfloat16, torch.int64], noise(12 * STRIPE, 0), range(size)

    def message(case: int, sender: int, receiver: int) -> Tensor:
        return source[8 * (9 * case + 3 * sender + receiver) :][: cases[case]]

    with connected(size) as transports:
        waits, buffers = list[Wait](), dict[tuple[int, int], list[Tensor]]()
        for me, transport in enumerate(transports):
            for case, length in enumerate(cases):
                take = buffers[case, me] = [torch.zeros(length * (r != me), dtype=torch.uint8) for r in ranks]
                give, dtype = [message(case, me, r) for r in ranks], dtypes[case % 3]
                views = ([t.view(dtype) if len(t) else t.new_empty(0, dtype=dtype) for t in ts] for ts in (give, take))
                waits.append(transport.swap(*views, NEVER_S))
        for wait in waits:
            wait()
        for transport in transports:
            used = [each for each in outgoing(transport) if tcp_info._sending_totals(each)[0] > STRIPE // 2]
            assert len(used) == (8 if is_remote else size - 1)
            assert all(stream.is_encrypted == is_remote for stream in transport._group.incoming.values())
            assert transport.traffic() == pytest.approx([(size - 1) * sum(cases)] * 2, rel=1e-3)
    for (case, me), take in buffers.items():
        for peer in set(ranks) - {me}:
            assert torch.equal(take[peer], message(case, peer, me))


@pytest.mark.parametrize(("size", "is_remote", "expected"), [(2, True, 8), (3, True, 4), (6, True, 1), (2, False, 1)])
def test_only_a_few_peers_on_a_network_get_several_connections(
    size: int, is_remote: bool, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_remote:
        treat_loopback_as_a_network(monkeypatch)
    with connected(size) as transports:
        assert [len(outgoing(each)) for each in transports] == [expected * (size - 1)] * size


@pytest.mark.parametrize("size", [2, 3])
def test_sums_of_any_length_may_be_in_flight_together_with_swaps(size: int) -> None:
    longest_direct = MAX_DIRECT_BYTES // (size - 1)
    lengths = [8, 8, longest_direct, longest_direct + 8]
    by_rank = [[noise(n, 9 * rank + i).view(torch.int64) for i, n in enumerate(lengths)] for rank in range(size)]
    expected = [torch.stack(summands).sum(0) for summands in zip(*by_rank, strict=True)]

    def add_all(transport: CrossGroupTransport) -> None:
        for wait in [begin_swap(transport, 8), *(transport.start_add(t, NEVER_S) for t in by_rank[transport.rank])]:
            wait()

    with connected(size) as transports, ThreadPoolExecutor(size) as threads:
        [*threads.map(add_all, transports)]
    torch.testing.assert_close(by_rank, [expected] * size)


def test_a_small_sum_takes_one_message_to_each_peer() -> None:
    with connected(4) as transports:
        for wait in [transport.start_add(torch.ones(64, dtype=torch.int64), NEVER_S) for transport in transports]:
            wait()
        assert {transport.traffic()[0] for transport in transports} == {3 * (HEADER.size + 8 * 64)}


def test_a_swap_that_has_ended_refers_to_no_buffer() -> None:
    """A `HostBuffer` is reused only then."""
    with connected(2) as (own, peer):
        memory = np.zeros(4 * STRIPE, np.uint8)
        reference, (give, take) = weakref.ref(memory), torch.from_numpy(memory).chunk(2)
        wait = own.swap([give] * 2, [take] * 2, NEVER_S)
        del memory, give, take
        begin_swap(peer, 2 * STRIPE)()
        wait()
        assert reference() is None


@pytest.mark.parametrize("length", [7, 9])
def test_a_message_of_another_size_is_not_read_and_ends_the_process_group(length: int) -> None:
    with connected(2) as (sender, receiver):
        buffer = torch.zeros(8, dtype=torch.uint8)
        sender.swap([noise(length, 0)] * 2, [buffer.clone()] * 2, NEVER_S)
        with pytest.raises(TransportError, match=f"{length} bytes.*expected.*8 bytes"):
            receiver.swap([buffer.clone()] * 2, [buffer] * 2, NEVER_S)()
        assert not buffer.any()
        with pytest.raises(TransportError, match="was closed"):
            begin_swap(sender, 8)()


@given(st.integers(0, 2), st.integers(3, 5) | st.integers(0, 2**64 - 1), st.integers(0, 2), st.binary(max_size=40))
def test_any_header_is_rejected_unless_it_is_the_expected_one(number: int, length: int, stripes: int, body: bytes):
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as sender:
            sender.sendall(HEADER.pack(number, length, stripes, False) + body)
        with server.accept()[0] as receiver:
            stream, buffer = Stream([receiver], DaemonThreadPool("stripes"), Packer()), memoryview(bytearray(4))
            if number == stripes == 1 and length == len(buffer) <= len(body):
                stream.receive(1, buffer)
                assert buffer == body[:length]
            else:
                with pytest.raises(ConnectionError):
                    stream.receive(1, buffer)


def test_a_swap_with_a_late_peer_times_out() -> None:
    with connected(2) as (own, _), pytest.raises(TransportError, match="timed out"):
        begin_swap(own, 8, timeout_s=0.01)()


def test_a_failed_rendezvous_names_who_is_unreachable_and_where() -> None:
    with closing(open_network()) as network, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        members = {"g0:a": address_of(network), "g1:b": address_at(refusing)}
        with pytest.raises(TransportError, match="can't connect to g1") as raised:
            CrossGroupTransport(network, TIMEOUTS).connect("first", 0, members)
        assert raised.value.unreachable == {"g1:b": f"127.0.0.1:{refusing.getsockname()[1]} (Connection refused)"}
