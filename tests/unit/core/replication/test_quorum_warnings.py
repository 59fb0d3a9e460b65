"""A slow exchange and missing groups are reported once, with advice that fits, and only if a setting may help."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from outlast.core.replication.protocol.decisions import Absence, Attempt
from outlast.core.replication.protocol.quorum import decide
from outlast.core.replication.quorum_warnings import TIMED_STEPS, QuorumWarnings, slow_exchange_notice
from outlast.trainer.config import FaultTolerance
from tests.unit.core.replication.protocol.test_protocol import make_member, make_rules

SECOND = 1_000_000


@pytest.mark.parametrize(
    ("settings", "has_gpus", "links", "expected"),
    [
        ({}, True, 0, {"process_group=nccl", "larger batch"}),
        ({}, True, 2, {"process_group=nccl", "interface", "larger batch"}),
        ({"interface": "eth0,eth1"}, True, 2, {"process_group=nccl", "larger batch"}),
        ({"process_group": "nccl"}, True, 2, {"NCCL_DEBUG", "larger batch"}),
        ({}, False, 1, {"larger batch"}),
        ({}, False, 2, {"interface", "larger batch"}),
        ({}, False, 0, set()),
    ],
)
def test_the_advice_fits(settings: dict, has_gpus: bool, links: int, expected: set[str]) -> None:
    text = slow_exchange_notice(SECOND, 4 * SECOND, FaultTolerance(**settings), has_gpus, links)
    assert {x for x in ("process_group=nccl", "NCCL_DEBUG", "interface", "larger batch") if x in text} == expected


@pytest.mark.parametrize(("exchange_us", "step_us"), [(SECOND, 10 * SECOND), (20_000, 30_000)])
def test_a_short_exchange_is_not_reported(exchange_us: int, step_us: int) -> None:
    assert not slow_exchange_notice(exchange_us, step_us, FaultTolerance(), has_gpus=True, links=2)


def logged(exchanges_s: Sequence[tuple[float, float]], machines: str = "ab") -> list[str]:
    """Return what two groups on GPUs log, given how long each spent in the all-reduce of each step of 4 s."""
    lines = list[str]()
    groups = [QuorumWarnings(f"g{i}:a", lines.append) for i in range(2)]
    for times in exchanges_s:
        reported = [0 if group.warned_of_exchange else int(times[i] * SECOND) for i, group in enumerate(groups)]
        members = [
            make_member(f"g{i}:a", 1, step_us=4 * SECOND, machine=machines[i], exchange_us=reported[i]) for i in (0, 1)
        ]
        plan = decide(members[0], members, make_rules("g0:a"))
        assert isinstance(plan, Attempt)
        for group in groups:
            group.inspect_exchange(replace(plan, connect=False), FaultTolerance(), is_on_gpu=True)
    return lines


def test_a_slow_exchange_is_reported_once() -> None:
    (line,) = logged([(1.0, 1.5)] * 3 * TIMED_STEPS)
    assert "takes 1.00 s of a 4.00 s step" in line


def test_stragglers_outliers_and_groups_that_share_a_gpu_are_not_reported() -> None:
    assert not logged([(0.1, 3.0), (3.0, 0.1)] * TIMED_STEPS)
    assert not logged([(0.1, 0.1), (0.1, 0.1), (9.0, 9.0)] * TIMED_STEPS)
    assert not logged([(1.0, 1.0)] * TIMED_STEPS, machines="aa")


@pytest.mark.parametrize(
    ("units", "groups_by_step", "expected"),
    [
        (8, [8] + [7] * 30, ["7 of 8 groups are training at 50%"]),
        (16, [1, 8] + [7] * 30, ["7 of 8 groups are training at 67%"]),
        (64, [8] + [7] * 30, []),  # about its share
        (7, [8] + [7] * 30, []),  # a spare
        (8, ([8] + [7] * 5) * 5, []),  # restarts
    ],
)
def test_a_missing_group_is_explained_if_it_costs_more_than_its_share(
    units: int, groups_by_step: list[int], expected: list[str]
) -> None:
    lines = list[str]()
    warnings = [QuorumWarnings(f"g{i}:a", lines.append) for i in range(2)]
    for groups in groups_by_step:
        members = [make_member(f"g{i}:a", 1, step_us=4 * SECOND, ran=True) for i in range(groups)]
        plan = decide(members[0], members, replace(make_rules("g0:a"), num_microbatches=units))
        assert isinstance(plan, Attempt)
        for each in warnings:
            each.inspect_absence(plan, max(map(len, plan.assignment.values())))
    assert [line.removeprefix("notice: ").partition(" of the usual")[0] for line in lines] == expected


def test_a_group_that_is_left_out_is_not_missing() -> None:
    lines = list[str]()
    warnings = QuorumWarnings("g0:a", lines.append)
    for step, groups in enumerate([8] + [7] * 30):
        members = [make_member(f"g{i}:a", 1, step_us=4 * SECOND, ran=True) for i in range(groups)]
        plan = decide(members[0], members, replace(make_rules("g0:a"), num_microbatches=8))
        assert isinstance(plan, Attempt)
        plan = replace(plan, left_out=(Absence("g7:a"),) if step == 1 else ())
        warnings.inspect_absence(plan, max(map(len, plan.assignment.values())))
    assert not lines


def test_smaller_microbatches_are_not_recommended_if_terms_move_whole() -> None:
    lines = list[str]()
    warnings = QuorumWarnings("g0:a", lines.append)
    for groups in [9, 8] + [7] * 30:
        members = [make_member(f"g{i}:a", 1, step_us=4 * SECOND, term_size=8) for i in range(groups)]
        plan = decide(members[0], members, replace(make_rules("g0:a"), num_microbatches=64))
        assert isinstance(plan, Attempt)
        warnings.inspect_absence(plan, max(map(len, plan.assignment.values())), moves_terms=True)
    (line,) = lines
    assert "7 of 9 groups are training at 50%" in line and "computes 16 microbatches instead of 8" in line
    assert "moves whole shares" in line and "smaller microbatches" not in line


@pytest.mark.parametrize(
    ("exchange_s", "codec", "can_round", "expected"),
    [(3, "", True, True), (1, "", True, False), (3, "bf16", True, False), (3, "", False, False)],
)
def test_a_codec_is_named_if_the_exchange_dominates(exchange_s: int, codec: str, can_round: bool, expected: bool):
    ft = FaultTolerance(codec=codec)
    assert (
        "codec=" in slow_exchange_notice(exchange_s * SECOND, 4 * SECOND, ft, False, 1, False, can_round)
    ) == expected


@pytest.mark.parametrize("is_the_limit", [False, True])
def test_encryption_is_named_only_if_it_is_the_limit(is_the_limit: bool) -> None:
    text = slow_exchange_notice(SECOND, 4 * SECOND, FaultTolerance(), False, 1, is_the_limit)
    assert ("encrypt=false" in text) == is_the_limit


@pytest.mark.parametrize(
    ("settings", "is_advised"),
    [
        ({"host": "10.0.0.2"}, True),
        ({"host": "10.0.0.2", "public_address": "198.18.0.1"}, False),
        ({"host": "8.8.8.8"}, False),
    ],
)
def test_only_a_private_network_is_advised_to_use_nccl_or_no_encryption(settings: dict, is_advised: bool) -> None:
    text = slow_exchange_notice(SECOND, 4 * SECOND, FaultTolerance(**settings), True, 1, is_limited_by_encryption=True)
    assert ("nccl" in text) == ("encrypt=false" in text) == is_advised and "diloco" in text
