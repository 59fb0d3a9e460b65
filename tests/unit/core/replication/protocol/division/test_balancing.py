"""Sizes move microbatches between groups only if that makes the step shorter, and never make a group look slow."""

import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.core.gradients.float.shares import Shares
from outlast.core.replication.protocol.division.balancing import computing_order
from outlast.core.replication.protocol.division.pace import PaceMeter, SizeModel
from outlast.core.replication.protocol.division.piece_costs import SplitInfo
from outlast.core.replication.protocol.division.piece_ranges import later_pieces
from outlast.core.replication.protocol.planning import balance_attempt
from outlast.core.replication.protocol.quorum import decide
from tests.unit.core.replication.protocol.division.test_splitting import CHEAP, SECOND, counts
from tests.unit.core.replication.protocol.test_protocol import make_rules
from tests.unit.core.replication.protocol.test_terms import member

PROPORTIONAL = SizeModel(overhead=0, typical_size=100)
ONE_LONG_SHARE = [200] * 4 + [50] * 4


def rules_for(shares, units):
    return replace(make_rules("g0:a", True, 1), num_microbatches=units).with_shares(shares, is_exact=shares is None)


def plans(shares, groups, sizes, **fields):
    """Return the usual plan and the balanced one. Without shares, accumulation is exact."""
    fields = {"pace": SECOND, "split": CHEAP if shares else None, "size_model": PROPORTIONAL, **fields}
    members, rules = [member(i, shares, **fields) for i in range(groups)], rules_for(shares, len(sizes))
    usual = decide(members[0], members, rules)
    return usual, balance_attempt(usual, members, sizes, rules)


def longest(plan, sizes):
    return max(sum(sizes[unit] for unit in own) for own in plan.assignment.values())


def lognormal(count, seed):
    rng = random.Random(seed)
    return [1 + int(80 * rng.lognormvariate(0, 0.7)) for _ in range(count)]


@pytest.mark.parametrize("shares", [Shares(4, 1, 4), Shares(1, 1, 16), None], ids=["shares", "pieces", "exact"])
def test_four_groups_need_under_four_fifths_of_ddps_time_and_keep_most_of_their_batches(shares):
    ddp = balanced = num_moved = 0
    for sizes in (lognormal(16, seed) for seed in range(50)):
        _, plan = plans(shares, 4, sizes)
        ddp += max(sum(sizes[first : first + 4]) for first in range(0, 16, 4))
        balanced += longest(plan, sizes)
        num_moved += len(plan.moved)
    assert balanced < 0.8 * ddp and num_moved < 0.35 * 16 * 50


@pytest.mark.parametrize("groups", [2, 3, 5])
def test_equal_sizes_give_the_usual_plan(groups):
    usual, plan = plans(Shares(2, 1, 4), groups, [300] * 8)
    assert plan == usual


@pytest.mark.parametrize(
    "fields",
    [
        {"split": SplitInfo(round(0.99 * SECOND), 100)},
        {"split": SplitInfo(1000, 0)},
        {"split": replace(CHEAP, obstacle="it adds twice")},
        {"read_us": 2 * SECOND},
        {"keeps_batches": True},
        {"size_model": None},
    ],
    ids=["a large gradient", "no memory", "an obstacle", "slow reads", "fixed shards", "sizes don't matter"],
)
def test_nothing_moves_unless_that_pays(fields):
    assert plans(Shares(2, 1, 4), 2, ONE_LONG_SHARE)[1].moved
    usual, plan = plans(Shares(2, 1, 4), 2, ONE_LONG_SHARE, **fields)
    assert plan == usual


def test_groups_that_cannot_split_swap_whole_shares():
    _, plan = plans(Shares(4, 1, 2), 2, ONE_LONG_SHARE, split=None)
    assert longest(plan, ONE_LONG_SHARE) == 500 and counts(plan) == [4, 4] and not plan.is_split


def test_a_program_is_checked_before_sizes_split_its_shares():
    _, plan = plans(Shares(2, 1, 4), 2, ONE_LONG_SHARE, split=replace(CHEAP, is_checked=False))
    assert plan.checks_order and not plan.moved


@pytest.mark.parametrize(
    ("groups", "fields", "expected"),
    [
        (2, {}, True),
        (2, {"size_model": None}, False),
        (2, {"split": SplitInfo(2 * SECOND, 100)}, False),
        (2, {"size_model": None, "needs_targets": True}, True),
        (2, {"needs_targets": True, "failures": 1}, False),
        (1, {"needs_targets": True}, False),
        (1, {"needs_targets": True, "ranks": 2}, True),
    ],
)
def test_summaries_are_exchanged_only_if_they_can_be_of_use(groups, fields, expected):
    assert plans(Shares(2, 1, 4), groups, ONE_LONG_SHARE, **fields)[0].summarizes == expected


@given(st.integers(1, 4), st.integers(1, 5), st.integers(2, 5), st.integers(0, SECOND // 2), st.integers(0, 999))
def test_each_microbatch_is_assigned_once_and_the_gain_pays_for_the_pieces(terms, size, groups, piece_us, seed):
    sizes = lognormal(terms * size, seed)
    usual, plan = plans(Shares(terms, 1, size), groups, sizes, split=SplitInfo(piece_us, 100) if size > 1 else None)
    assert sorted(unit for own in plan.assignment.values() for unit in own) == [*range(len(sizes))]

    def step_us(each):
        pieces = max(len(later_pieces(own, len(sizes), size)) for own in each.assignment.values())
        return longest(each, sizes) * SECOND / 100 + (0 if usual.is_split else pieces * piece_us)

    assert step_us(plan) <= step_us(usual)


def test_moved_microbatches_come_last_but_a_shares_first_ones_stay_together():
    rules = rules_for(Shares(3, 1, 4), 12)
    assert computing_order(frozenset({2, 4, 5, 7}), frozenset({2}), rules) == [4, 5, 7, 2]
    assert computing_order(frozenset({0, 1, 3, 8}), frozenset({0}), rules) == [3, 8, 0, 1]


def measured(sizes, time_us):
    meter = PaceMeter()
    meter.record([time_us(size) for size in sizes], sizes)
    return meter


def test_long_sequences_do_not_make_a_group_look_slow():
    short, long = (
        measured(sizes, lambda size: 1000 * (50 + size)) for sizes in (range(10, 99, 9), range(300, 999, 70))
    )
    model = short.fit(None)
    assert model.overhead == long.fit(None).overhead == 50
    assert short.pace(0, model) == long.pace(0, model)


def test_a_pause_does_not_spoil_the_fit():
    meter = measured(range(10, 200, 10), lambda size: 100 * SECOND if size == 30 else 1000 * size)
    assert meter.fit(PROPORTIONAL) == PROPORTIONAL


def test_there_is_no_model_unless_sizes_explain_a_notable_time():
    rng, sizes = random.Random(0), lognormal(64, 0)
    assert measured([100] * 64, lambda _: rng.uniform(1, SECOND)).fit(None) is None
    assert measured(sizes, lambda _: rng.uniform(1, SECOND)).fit(None) is None
    assert measured(sizes, lambda size: size).fit(None) is None
    assert measured(sizes, lambda size: SECOND + 100 * size).fit(None) is None
