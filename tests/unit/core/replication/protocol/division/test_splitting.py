"""A step's shares are split between groups only if that makes it shorter."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.core.gradients.float.shares import Shares
from outlast.core.replication.protocol.division.piece_costs import SplitInfo, transfer_us
from outlast.core.replication.protocol.division.splitting import SplitLimit, divide_step
from outlast.core.replication.protocol.planning import plan_transfers
from outlast.core.replication.protocol.quorum import decide
from outlast.core.replication.protocol.state_machine import StepStateMachine
from tests.unit.core.replication.protocol.test_protocol import make_rules
from tests.unit.core.replication.protocol.test_terms import any_paces, first_plan, member

SECOND = 10**6
CHEAP = SplitInfo(piece_us=1000, max_pieces=100)
OVERLAPS = replace(CHEAP, overlap_us=500)


def plan_for(shares, paces, split=CHEAP, held=()):
    held = dict(enumerate(map(frozenset, held)))
    members = [member(i, shares, pace=p, split=split, held=held.get(i, frozenset())) for i, p in enumerate(paces)]
    return first_plan(members, shares)


def counts(plan):
    return sorted(map(len, plan.assignment.values()))


@pytest.mark.parametrize(
    ("shares", "paces", "expected"),
    [
        (Shares(8, 1, 4), [SECOND] * 7, [4, 4, 4, 5, 5, 5, 5]),  # a missing host
        (Shares(1, 1, 16), [SECOND, 0, 0, 0], [4, 4, 4, 4]),  # more hosts than shares, which haven't had work yet
        (Shares(2, 1, 6), [SECOND, 2 * SECOND], [4, 8]),  # a slow host
    ],
)
def test_groups_get_microbatches_by_their_pace(shares, paces, expected):
    plan = plan_for(shares, paces)
    assert plan.is_split and counts(plan) == expected


def test_the_survivors_keep_their_shares_and_divide_only_the_missing_one():
    by = plan_for(Shares(8, 1, 4), [SECOND] * 7).assignment
    assert all(any({*range(first, first + 4)} <= own for first in range(0, 32, 4)) for own in by.values())


@pytest.mark.parametrize("size", [2, 4, 64])
def test_a_step_with_a_group_for_each_share_is_not_split_because_of_timing_noise(size):
    plan = plan_for(Shares(4, 1, size), [SECOND + i * SECOND // 40 for i in range(4)])
    assert not plan.is_split and counts(plan) == [size] * 4


@pytest.mark.parametrize(
    ("split", "limit"),
    [(SplitInfo(2 * SECOND, 100), SplitLimit.LINK), (SplitInfo(1000, 3), SplitLimit.MEMORY), (None, None)],
    ids=["a slow link", "too little memory", "several ranks"],
)
def test_shares_stay_whole_if_pieces_do_not_help(split, limit):
    plan = plan_for(Shares(1, 1, 8), [SECOND] * 2, split)
    assert counts(plan) == [0, 8] and not (plan.is_split or plan.split_obstacle or plan.checks_order)
    assert plan.split_limit is limit


def test_the_first_step_is_whole_because_no_pace_is_known():
    assert counts(plan_for(Shares(1, 1, 8), [0, 0])) == [0, 8]


def test_one_groups_obstacle_keeps_the_shares_whole_and_is_named_only_if_it_costs_time():
    def plan(shares):
        splits = [CHEAP, replace(CHEAP, obstacle="it adds twice")]
        return first_plan([member(i, shares, pace=SECOND, split=split) for i, split in enumerate(splits)], shares)

    assert (counts(plan(Shares(1, 1, 8))), plan(Shares(1, 1, 8)).split_obstacle) == ([0, 8], "it adds twice")
    assert not plan(Shares(2, 1, 8)).split_obstacle


def test_a_program_is_checked_before_its_first_split_and_only_then():
    unchecked, shares = replace(CHEAP, is_checked=False), Shares(1, 1, 8)
    plan = plan_for(shares, [SECOND] * 2, unchecked)
    assert plan.checks_order and counts(plan) == [0, 8]
    assert not plan_for(Shares(2, 1, 8), [SECOND] * 2, unchecked).checks_order
    restarted = [member(0, shares, pace=SECOND, split=unchecked), member(1, shares, pace=SECOND, split=CHEAP)]
    assert first_plan(restarted, shares).is_split


def test_idle_groups_help_with_the_step_in_which_the_program_is_checked():
    unchecked, shares = replace(CHEAP, is_checked=False), Shares(1, 1, 8)
    plan = plan_for(shares, [SECOND, 0], unchecked)
    assert plan.only_checks and not plan.exchange
    passed = plan_for(shares, [SECOND, 0], held=[range(2)])
    assert passed.exchange and not passed.drop and counts(passed) == [3, 5]
    inconclusive = plan_for(shares, [SECOND, 0], unchecked, held=[range(8)])
    assert inconclusive.exchange and not inconclusive.drop


def test_pieces_are_kept_after_a_failure_unless_shares_must_be_whole():
    shares, held = Shares(1, 1, 9), [range(3), range(6, 9)]
    plan = plan_for(shares, [SECOND] * 2, held=held)
    assert not plan.drop and all({*own} <= plan.assignment[f"g{i}:a"] for i, own in enumerate(held))
    plan = plan_for(shares, [SECOND] * 2, replace(CHEAP, obstacle="it adds twice"), held)
    assert plan.drop and counts(plan) == [0, 9]


def test_a_lone_survivor_keeps_its_pieces():
    plan = plan_for(Shares(1, 1, 16), [SECOND], held=[range(8)])
    assert not plan.drop and counts(plan) == [16]


def test_the_order_is_checked_by_a_group_that_has_trained_before():
    plan = plan_for(Shares(1, 1, 8), [0, 0, SECOND, 0], replace(CHEAP, is_checked=False))
    assert plan.checks_order and len(plan.assignment["g2:a"]) == 8


def test_a_check_after_a_heal_never_takes_a_microbatch_out_of_its_shares_sum():
    """The owner has hashed that microbatch as a later piece, in an attempt that it then dropped."""
    shares = Shares(1, 1, 6)
    rules = replace(make_rules("g0:a", recheck_after_heal=True), num_microbatches=6).with_shares(shares, is_exact=False)
    owner, healed = member(0, shares, pace=1, gradient_hashes={2: (7,)}), member(1, shares, pace=9, untried=True)
    protocol = StepStateMachine(rules, 3, gradient_hashes={2: (7,)}, plan=decide(owner, [owner, healed], rules))
    assert [check.microbatch for check in protocol.plan.checks] == [2]
    compute = protocol.on_connected()
    assert compute.microbatches == tuple(range(6)) and not compute.hashed and not compute.rechecks


@given(st.integers(1, 5), st.integers(1, 5), any_paces, st.integers(0, 3), st.integers(0, 50), st.data())
def test_each_microbatch_is_assigned_once_and_no_group_takes_longer_than_with_whole_shares(
    terms, size, paces, validation_units, piece_us, data
):
    units = terms * size
    owners = data.draw(st.dictionaries(st.integers(0, units - 1), st.sampled_from([*paces])))
    claims = {name: frozenset(unit for unit in owners if owners[unit] == name) for name in paces}
    whole, found = (
        divide_step(units, claims, paces, validation_units, size, [info]) for info in (None, SplitInfo(piece_us, 100))
    )
    assert sorted(unit for own in found.assignment.values() for unit in own) == [*range(units + validation_units)]
    assert all(held == claims[name] and held <= found.assignment[name] for name, held in found.accepted.items())
    assert found.is_split or replace(found, split_limit=None) == whole
    if all(paces.values()):
        seconds = [
            max(len(own - each.accepted.get(name, frozenset())) * paces[name] for name, own in each.assignment.items())
            for each in (found, whole)
        ]
        assert seconds[0] <= seconds[1]


# --- Pieces that are sent early --------------------------------------------------------------------


def transfers(split, held=frozenset()):
    """Return the transfers of three groups that divide a share of twelve microbatches."""
    shares = Shares(1, 1, 12)
    members = [member(i, shares, pace=SECOND, split=split, held=frozenset() if i else held) for i in range(3)]
    plan = first_plan(members, shares)
    assert plan.is_split
    return plan_transfers(
        plan, members, replace(make_rules(members[0].name), num_microbatches=12).with_shares(shares, False)
    )


@pytest.mark.parametrize(("max_pieces", "count"), [(100, 3), (6, 2), (4, 0)])
def test_each_piece_but_a_groups_last_leaves_early_as_far_as_the_memory_allows(max_pieces, count):
    expected = tuple({1: range(4 + i, 5 + i), 2: range(8 + i, 9 + i)} for i in range(count))
    assert transfers(replace(OVERLAPS, max_pieces=max_pieces)) == expected


def test_nothing_leaves_early_in_a_retry_or_if_the_transport_cannot_overlap():
    assert transfers(OVERLAPS, held=frozenset({0})) == transfers(CHEAP) == ()


@pytest.mark.parametrize(
    ("info", "expected_us"),
    [
        (SplitInfo(60, 100), 4 * 60 + 60),
        (SplitInfo(60, 100, overlap_us=50), 3 * 10 + 60 + 60),
        (SplitInfo(60, 5, overlap_us=50), 10 + 3 * 60 + 60),
        (SplitInfo(160, 100, overlap_us=150), 4 * 160 - 3 * 100 + 160),
        (SplitInfo(60, 100, overlap_us=50, term_saving_us=25), 3 * 10 + 60 + 35),
    ],
    ids=["no overlap", "overlap", "memory for one early piece", "a backlog", "a rounded mean"],
)
def test_the_cost_of_four_pieces_and_the_mean_omits_what_microbatches_hide(info, expected_us):
    assignment = {"g0": frozenset(range(4)), "g1": frozenset(range(4, 8))}
    assert transfer_us(assignment, {}, 8, 8, [info], compute_us=400) == expected_us
