"""Packing changes no bit, is used on a slow link, and isn't used where it wouldn't pay."""

import threading
import time

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from listeners import connected, treat_loopback_as_a_network
from torch import Tensor

from outlast.core.network import tcp_info
from outlast.core.replication.transport import packing, streams
from outlast.core.replication.transport.packing import BLOCK_BYTES, PackingTotals, pack_block, should_pack, unpack_block
from tests.unit.core.replication.transport.test_connections import NEVER_S, noise


def autocast_gradient(rows: int) -> Tensor:
    generator = torch.Generator().manual_seed(rows)
    weight = torch.randn(rows, 101, generator=generator, requires_grad=True)
    with torch.autocast("cpu", torch.bfloat16):
        (weight @ torch.randn(101, 8, generator=generator)).square().mean().backward()
    return weight.grad.flatten()


def sent_fraction(transports: list, message: Tensor) -> float:
    """Let all send a message to all, and return the first one's bytes, relative to those of the messages."""
    size, before = len(transports), transports[0].traffic()[0]
    buffers = [[torch.zeros_like(message) for _ in transports] for _ in transports]
    for wait in [each.swap([message] * size, buffers[each.rank], NEVER_S) for each in transports]:
        wait()
    assert all(buffers[a][b].equal(message) for a in range(size) for b in range(size) if a != b)
    return (transports[0].traffic()[0] - before) / (size - 1) / message.nbytes


@given(st.binary(min_size=1), st.integers(1, 3000))
def test_any_bytes_are_unpacked_unchanged(pattern: bytes, repeats: int) -> None:
    data = (pattern * repeats)[:BLOCK_BYTES]
    unpacked = bytearray(len(data))
    unpack_block(pack_block(memoryview(data)), memoryview(unpacked))
    assert unpacked == data


@given(st.integers(1, 200), st.integers(0, 30), st.binary(max_size=30))
def test_a_block_that_is_cut_off_or_has_another_size_is_rejected(length: int, cut: int, garbage: bytes) -> None:
    packed = pack_block(memoryview(bytes(range(length))))
    for data, size in ((packed, length + 1), (packed, length - 1), (packed[: -1 - cut], length), (garbage, length)):
        with pytest.raises(ValueError, match="a packed block"):
            unpack_block(data, memoryview(bytearray(size)))


@pytest.mark.parametrize("cores", [1, 8])
def test_a_gradient_of_mixed_precision_takes_under_half_its_bytes(cores: int, monkeypatch) -> None:
    treat_loopback_as_a_network(monkeypatch)
    monkeypatch.setattr(packing, "usable_cores", lambda: cores)
    packed_bytes = list[int]()
    monkeypatch.setattr(packing, "pack_block", lambda block: packed_bytes.append(len(block)) or pack_block(block))
    gradient = autocast_gradient(7001)
    with connected(3) as transports:
        for transport in transports:
            transport.packer._rates.append(1e3)
        assert sent_fraction(transports, gradient) < 0.4
        assert sum(packed_bytes) == 3 * gradient.nbytes, "once for both peers"
        mixture = torch.cat([noise(gradient.nbytes, 0), gradient.view(torch.uint8), noise(3, 0)])
        assert 0.6 < sent_fraction(transports, mixture) < 0.8


@pytest.mark.parametrize("function", ["pack_block", "unpack_block"])
def test_the_blocks_of_one_connection_are_packed_and_unpacked_on_several_cores(function: str, monkeypatch) -> None:
    treat_loopback_as_a_network(monkeypatch)
    monkeypatch.setattr(packing, "usable_cores", lambda: 8)
    module = packing if function == "pack_block" else streams
    original, together = getattr(module, function), threading.Barrier(4, timeout=60)

    def wait_for_other_blocks(*args):
        together.wait()
        return original(*args)

    monkeypatch.setattr(module, function, wait_for_other_blocks)
    gradient = autocast_gradient(11000)[:BLOCK_BYTES]  # four blocks of float32
    received, nothing = torch.zeros_like(gradient), torch.empty(0)
    with connected(2) as (sender, receiver):
        sending = sender.swap([nothing, gradient], [nothing, nothing], NEVER_S)
        receiver.swap([nothing, nothing], [received, nothing], NEVER_S)()
        sending()
    assert received.equal(gradient)


@pytest.mark.parametrize("has_statistics", [True, False], ids=["Linux", "gVisor"])
def test_the_link_is_measured_by_what_was_sent(has_statistics: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    treat_loopback_as_a_network(monkeypatch)
    if not has_statistics:
        monkeypatch.setattr(tcp_info, "_read", lambda *_: ())
    message, recorded = noise(1 << 22, 0), []
    with connected(2) as transports:
        monkeypatch.setattr(transports[0].packer, "record_link", lambda *args: recorded.append(args))
        began_at = time.perf_counter()
        for _ in range(2):
            sent_fraction(transports, message)
            measured = transports[0].measure_rate()
            assert measured == ({"g1:a": recorded[-1]} if has_statistics else {})
        elapsed_s = time.perf_counter() - began_at
    # Each of eight connections may have yet to acknowledge a segment of 64 KiB.
    assert [num_bytes for num_bytes, _ in recorded] == pytest.approx([message.nbytes] * 2, abs=1 << 20)
    assert all(0 <= seconds < elapsed_s + 0.1 for _, seconds in recorded)


@pytest.mark.parametrize("reason", ["loopback", "fast link", "noise"])
def test_nothing_is_packed_in_vain(reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if reason != "loopback":
        treat_loopback_as_a_network(monkeypatch)
    message = noise(1 << 18, 0) if reason == "noise" else autocast_gradient(1000)
    with connected(2) as transports:
        sent_fraction(transports, message)
        for transport in transports:
            transport.packer._rates.append(1e13 if reason == "fast link" else 1e3)
        monkeypatch.delattr(packing, "pack_block")
        assert sent_fraction(transports, message) == pytest.approx(1, rel=1e-3)


def test_packing_resumes_when_the_data_shrinks_again(monkeypatch: pytest.MonkeyPatch) -> None:
    treat_loopback_as_a_network(monkeypatch)
    with connected(2) as transports:
        transports[0].packer._rates.append(1e3)
        sent_fraction(transports, noise(1 << 15, 0))
        gradient = autocast_gradient(100)
        fractions = [sent_fraction(transports, gradient) for _ in range(packing.TRIAL_INTERVAL + 1)]
    assert fractions[0] > 1 and max(fractions[-3:]) < 0.5


@pytest.mark.parametrize(
    ("gbit", "saved", "cores", "expected"),
    [(1, 0.5, 1, True), (5, 0.5, 1, False), (5, 0.5, 4, True), (25, 0.5, 4, False), (1, 0.1, 1, False)],
)
def test_packing_pays_on_a_slow_link_or_with_more_cores(gbit: int, saved: float, cores: int, expected: bool) -> None:
    totals = PackingTotals(1e9, saved * 1e9, cpu_s=1.0)
    assert should_pack(totals, gbit * 1e9 / 8, cores, is_trial=False) == expected
