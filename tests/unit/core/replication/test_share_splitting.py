"""The cost of a piece comes from timed all-reduces, and a notice says if that cost leaves a group idle."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from fake_network import FakeNetwork

from outlast.core.gradients.exchange import link_meter
from outlast.core.gradients.exchange.interface import AttemptInfo
from outlast.core.gradients.exchange.link_meter import (
    NUM_SAMPLES,
    REFRESH_REQUESTS,
    SAMPLE_INTERVAL,
    UNMEASURED_RATE,
    LinkMeter,
)
from outlast.core.gradients.numerics.tensor_hash import tensor_bytes
from outlast.core.replication import share_splitting
from outlast.core.replication.protocol.decisions import Attempt
from outlast.core.replication.protocol.division.splitting import SplitLimit, divide_step
from outlast.core.replication.protocol.effects import Compute
from outlast.core.replication.share_splitting import IDLE_STEPS, ShareSplitting
from outlast.core.replication.transport.packing import Packer
from tests.unit.core.gradients.float.test_shares import Group, plain, small_chunks  # noqa: F401
from tests.unit.core.replication.transport.test_packing import autocast_gradient

GRADIENT_BYTES = 160_000_000


@pytest.mark.parametrize("is_requested", [False, True])
def test_the_wait_for_a_slower_peer_is_not_timed(is_requested: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock advances by an hour in each microbatch, and by a millisecond for each byte that is sent."""
    durations = list[float]()
    monkeypatch.setattr(link_meter, "time", SimpleNamespace(perf_counter=lambda: sum(durations)))
    monkeypatch.setattr(link_meter, "MIN_TELLING_BYTES", 0)

    def slow(model, number):
        loss = plain(model, number)
        durations.append(3600)
        return loss

    groups, meters = [Group(1, slow) for _ in range(2)], [LinkMeter() for _ in range(2)]
    network = FakeNetwork(2, lambda holder, call, message: durations.append(message.nbytes / 1000))
    for group, meter in zip(groups, meters, strict=True):
        group.sums.reduction.begin_attempt(AttemptInfo(meter=meter))
    if is_requested:  # by the idle group, although its peer would send during the backward pass
        meters[0].request()
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda i: groups[i].attempt(network.exchange_of(i), [0] * i), range(2)))
    for meter in meters:
        assert 1000 < meter.rate < 2000 if is_requested else meter.rate == UNMEASURED_RATE


@pytest.mark.parametrize(("link_rate", "is_split"), [(30e6, True), (1e13, False)], ids=["packed", "not packed"])
def test_pieces_cost_what_packing_leaves_of_them(link_rate: float, is_split: bool, monkeypatch) -> None:
    """The spot guide's job, in which `int8` makes the timed sums incompressible, and gradients travel at 30 MB/s."""
    monkeypatch.setattr(share_splitting, "available_memory", lambda: 1e12)
    workload = SimpleNamespace(
        spec=SimpleNamespace(is_user_program=False),
        accumulator=SimpleNamespace(piece_bytes=GRADIENT_BYTES, term_bytes=GRADIENT_BYTES // 4, params=[]),
        has_independent_microbatches=True,
    )
    packer, gradient = Packer(), tensor_bytes(autocast_gradient(1000))
    packer.pack(gradient)
    packer.record_link(int(link_rate), 1.0)
    splitting = ShareSplitting(workload, None, None, print, packing=packer)
    splitting.meter.record(30_000_000, 1.0)

    def divide():
        return divide_step(16, {}, dict.fromkeys("abcd", 1e6), 0, 16, [splitting.describe()] * 4)

    assert not divide().is_split
    splitting.meter.sample_piece(gradient)
    splitting.meter.adopt_sample(splitting.meter.sampled_packed_percent)
    assert divide().is_split == is_split


def test_a_sample_is_offered_to_joiners_until_it_is_renewed_or_its_group_is_idle() -> None:
    packer = Packer()
    meter = LinkMeter(packer)
    assert not meter.needs_sample, "nothing is packed on loopback"
    packer.record_link(10**6, 1.0)
    meter.sample_piece(memoryview(bytes(10**5)))
    for _ in range(SAMPLE_INTERVAL):
        assert meter.sampled_packed_percent == 1 and not meter.needs_sample
        meter.adopt_sample(1)
    assert meter.needs_sample
    meter.adopt_sample(1)
    assert meter.sampled_packed_percent == 0


def test_latency_and_one_slow_step_do_not_make_the_link_look_slow() -> None:
    meter = LinkMeter()
    meter.record(100, 0.01)
    assert meter.rate == UNMEASURED_RATE
    for seconds in (1, 100):
        meter.record(10**9, seconds)
    assert meter.rate == 1e9
    for _ in range(NUM_SAMPLES - 1):
        meter.record(10**9, 100)
    assert meter.rate == 1e7


@pytest.mark.parametrize(
    ("rate", "memory", "num_shares", "remedy", "num_requested"),
    [
        (1e10, 1e12, 1, "", 1),
        (1e7, 1e12, 1, "a faster link", NUM_SAMPLES + 1),
        (1e10, 1e8, 1, "more host memory", 0),
        (1e7, 1e8, 2, "", 0),
    ],
)
def test_one_notice_names_what_leaves_a_group_idle(
    rate: float, memory: float, num_shares: int, remedy: str, num_requested: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(share_splitting, "available_memory", lambda: memory)
    workload = SimpleNamespace(
        spec=SimpleNamespace(is_user_program=False),
        accumulator=SimpleNamespace(piece_bytes=GRADIENT_BYTES, term_bytes=GRADIENT_BYTES, params=[]),
        has_independent_microbatches=True,
    )
    lines, requested, paces = list[str](), 0, {"g0:a": 1e6, "g1:b": 1e6}
    splitting = ShareSplitting(workload, None, None, lines.append)
    for _ in range(REFRESH_REQUESTS + IDLE_STEPS):
        division = divide_step(8, {}, paces, 0, 8 // num_shares, [splitting.describe()] * 2)
        fields = {"drop": False, "connect": False, "exchange": True, "store": "", "leader": "g0:a", "reason": ""}
        splitting.on_plan(
            Attempt((*paces,), division.assignment, joiners=(), split_limit=division.split_limit, **fields)
        )
        requested += splitting.meter.is_due
        if splitting.meter.is_due or division.is_split:
            splitting.meter.record(GRADIENT_BYTES, GRADIENT_BYTES / rate)
    assert [remedy in line for line in lines] == ([True] if remedy else [])
    assert all(division.assignment.values()) == (not remedy) and requested == num_requested


def test_the_link_is_timed_again_once_a_group_has_left() -> None:
    accumulator = SimpleNamespace(piece_bytes=GRADIENT_BYTES)
    workload = SimpleNamespace(spec=SimpleNamespace(is_user_program=False), accumulator=accumulator)
    splitting = ShareSplitting(workload, None, None, print)
    for _ in range(NUM_SAMPLES):
        splitting.meter.record(GRADIENT_BYTES, 100.0)
    is_due = []
    for members in (("g0:a", "g1:b", "g2:slow"), ("g0:a", "g1:b", "g2:slow"), ("g0:a", "g1:b")):
        assignment = dict.fromkeys(members, frozenset()) | {"g0:a": frozenset(range(8))}
        fields = {"drop": False, "connect": False, "exchange": True, "store": "", "leader": "g0:a", "reason": ""}
        splitting.on_plan(Attempt(members, assignment, joiners=(), split_limit=SplitLimit.LINK, **fields))
        is_due.append(splitting.meter.is_due)
    assert is_due == [False, False, True]


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("classifier", [1, 0, 0]),
        ("counts targets", [1, 0, 1]),
        *((case, [0, 0, 0]) for case in ("has work", "joins later", "custom loop", "stream", "whole shares")),
    ],
)
def test_an_idle_group_warms_up_only_while_its_peers_do(case: str, expected: list[int]) -> None:
    workload = SimpleNamespace(
        spec=SimpleNamespace(is_user_program=True),
        accumulator=SimpleNamespace(piece_bytes=None if case == "whole shares" else GRADIENT_BYTES),
        batches=SimpleNamespace(is_indexed=case != "stream", count_targets=len if case == "counts targets" else None),
        warms_up_when_idle=case != "custom loop",
    )
    splitting, effect = ShareSplitting(workload, None, None, print), Compute((0, 1) if case == "has work" else ())
    for only_checks, num_trials in zip((False, False, True), expected, strict=True):
        attempt = SimpleNamespace(pace=int(case == "joins later"), only_checks=only_checks)
        plan, indices = SimpleNamespace(gradient_hashes={}, summaries={}), []
        for task in splitting.warm_up(attempt, effect, plan):
            indices.append(task.index)
            plan.gradient_hashes[task.index] = plan.summaries[task.index] = 7
        assert indices == [0] * num_trials and not plan.gradient_hashes and not plan.summaries
