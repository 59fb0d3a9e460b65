"""On a fast link, a swap delivers its messages intact over several connections, and fails if any of them does."""

import math
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import torch
from torch import Tensor

from outlast.config.fault_tolerance import FaultToleranceSettings
from outlast.config.timeouts import Timeouts
from outlast.gradients.exchange import Wait
from outlast.replication.transport.cross_group import FAST_RATE, MAX_DIRECT_BYTES, CrossGroupTransport
from outlast.replication.transport.process_groups import MIN_PIECE_BYTES as PIECE
from outlast.utils.sockets import _tcp_info, listen, serve_store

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


@pytest.mark.parametrize(("size", "host", "expected"), [(2, "", 8), (3, "", 4), (6, "", 1), (2, "127.0.0.1", 1)])
def test_only_a_few_peers_on_a_network_get_several_connections(size: int, host: str, expected: int) -> None:
    with connected(size, host) as transports:
        assert [len(t._group.backends) for t in transports if t._group] == [expected] * size


def begin_swap(transport: CrossGroupTransport, num_bytes: int) -> Wait:
    transport.adapt_to([FAST])
    give, take = torch.zeros(2, num_bytes, dtype=torch.uint8)
    return transport.swap([give] * 2, [take] * 2, NEVER_S)


@pytest.mark.parametrize("size", [2, 3])
def test_sums_of_any_length_may_be_in_flight_together_with_swaps(size: int) -> None:
    longest_direct = MAX_DIRECT_BYTES // (size - 1)
    lengths = [8, 8, longest_direct, longest_direct + 8]
    by_rank = [[noise(n, 9 * rank + i).view(torch.int64) for i, n in enumerate(lengths)] for rank in range(size)]
    expected = [torch.stack(summands).sum(0) for summands in zip(*by_rank, strict=True)]
    with connected(size, "127.0.0.1") as transports:
        waits = list[Wait]()
        for transport, tensors in zip(transports, by_rank, strict=True):
            give, take = torch.zeros(2, size, 1, dtype=torch.int64)
            waits.append(transport.swap(list(give), list(take), NEVER_S))
            waits += [transport.start_add(tensor, NEVER_S) for tensor in tensors]
        for wait in waits:
            wait()
    torch.testing.assert_close(by_rank, [expected] * size)


def test_a_small_sum_takes_one_message_to_each_peer() -> None:
    """A message is at most three TCP segments: both ends announce it, and then the data follows."""
    with connected(4, "127.0.0.1") as transports:
        ends = {fd for transport in transports for fd in transport._sockets}

        def count_segments() -> int:
            return sum(_tcp_info(fd, "<I", 156)[0] for fd in ends)  # tcpi_data_segs_out

        before = count_segments()
        for wait in [transport.start_add(torch.ones(64, dtype=torch.int64), NEVER_S) for transport in transports]:
            wait()
        assert count_segments() - before < 2 * 3 * (4 * 3), "even if some are retransmitted; a ring takes 144"


def test_swaps_reuse_their_threads() -> None:
    with connected(2) as transports:
        before = set(threading.enumerate())
        for _ in range(50):
            for wait in [begin_swap(transport, 8) for transport in transports]:
                wait()
        assert len(set(threading.enumerate()) - before) < 20
