"""With float accumulation, terms move whole, spares take them first, and only a share's start is rechecked."""

import random
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.core.gradients.float.shares import Shares
from outlast.core.replication.protocol.decisions import Attempt, Decision, Heal, RollBack
from outlast.core.replication.protocol.division.assignment import (
    assign_microbatches,
    pace_after_idle_step,
    smoothed_pace,
)
from outlast.core.replication.protocol.member_info import MemberInfo
from outlast.core.replication.protocol.quorum import decide
from tests.unit.core.replication.protocol.test_protocol import NAMES, make_member, make_rules


def member(number: int, shares: Shares | None, step: int = 3, branch: int = 0, **fields: Any) -> MemberInfo:
    sizes = {"term_size": shares.term_size, "share_size": shares.size} if shares else {"reproducible": False}
    return make_member(f"g{number}:a", step, branch, machine=f"host {number}", **sizes, **fields)


def decide_all(members: list[MemberInfo], units: int, **fields: Any) -> list[Decision]:
    rules = [replace(make_rules(m.name, m.reproducible, 1, **fields), num_microbatches=units) for m in members]
    return [decide(m, members, own) for m, own in zip(members, rules, strict=True)]


def first_plan(members: list[MemberInfo], shares: Shares, **fields: Any) -> Attempt:
    decisions = decide_all(members, shares.terms * shares.term_size, **fields)
    return next(decision for decision in decisions if isinstance(decision, Attempt))


def term(index: int, shares: Shares) -> frozenset[int]:
    return frozenset(range(index * shares.term_size, (index + 1) * shares.term_size))


def draw_held(data: st.DataObject, shares: Shares, names: list[str]) -> dict[str, frozenset[int]]:
    """Draw the terms that each member has from earlier attempts."""
    owners = data.draw(st.dictionaries(st.integers(0, shares.terms - 1), st.sampled_from(names)))
    return {name: frozenset().union(*(term(i, shares) for i in owners if owners[i] == name)) for name in names}


any_shares = st.builds(Shares, st.integers(1, 9), st.integers(1, 3), st.integers(1, 4))
any_paces = st.dictionaries(st.sampled_from(NAMES), st.sampled_from([0, 95, 100, 110, 200, 1000]), min_size=1)


# --- Assignment ------------------------------------------------------------------------------------


@given(any_shares, any_paces, st.integers(0, 5), st.data())
def test_terms_are_assigned_whole_and_like_single_microbatches(
    shares: Shares, paces: dict[str, int], validation_units: int, data: st.DataObject
) -> None:
    size, units, held = shares.term_size, shares.terms * shares.term_size, draw_held(data, shares, [*paces])
    by = assign_microbatches(units, held, paces, validation_units, size)
    assert sorted(unit for own in by.values() for unit in own) == list(range(units + validation_units))
    assert all(held[name] <= by[name] for name in paces)
    assert all(any(term(i, shares) <= own for own in by.values()) for i in range(shares.terms))
    single = assign_microbatches(
        shares.terms, {name: frozenset(unit // size for unit in held[name]) for name in held}, paces
    )
    assert {name: {unit // size for unit in own if unit < units} for name, own in by.items()} == single
    assert assign_microbatches(units, held, dict(reversed(paces.items())), validation_units, size) == by


@pytest.mark.parametrize(("spare_pace", "takes_it"), [(0, True), (100, True), (115, True), (300, False)])
@pytest.mark.parametrize("shares", [Shares(8, 1, 1), Shares(8, 2, 4)], ids=str)
def test_a_spare_takes_a_lost_term_unless_it_is_a_straggler(shares: Shares, spare_pace: int, takes_it: bool) -> None:
    survivors = [member(i, shares, held=term(i, shares), pace=97 + i) for i in range(8) if i != 3]
    plan = first_plan([*survivors, member(8, shares, pace=spare_pace)], shares)
    assert plan.assignment["g8:a"] == (term(3, shares) if takes_it else set())


@pytest.mark.parametrize(("num_active", "num_joiners"), [(8, 1), (8, 2), (7, 1), (7, 2)])
def test_no_group_idles_while_a_term_waits_for_a_restarted_one(num_active: int, num_joiners: int) -> None:
    shares = Shares(8, 1, 4)
    active = [member(num_joiners + i, shares, pace=100 + i) for i in range(num_active)]
    plan = first_plan([*(member(i, shares, 0, ran=False) for i in range(num_joiners)), *active], shares)
    assert all(len(plan.assignment[m.name]) == shares.term_size for m in active)


def test_a_restarted_group_computes_its_term_if_it_has_healed_before_a_peer_could_begin_it() -> None:
    shares = Shares(8, 1, 4)
    active = [member(i, shares, pace=10**6) for i in range(1, 8)]
    heal, *_ = decide_all([member(0, shares, 0, ran=False), *active], 32)
    assert isinstance(heal, Heal) and heal.microbatches == term(0, shares) and heal.worthwhile_s == 4.0


def run_steps(shares: Shares, slowdowns: list[float], steps: int) -> tuple[float, int]:
    """Return the mean step time in terms, and the number of steps that move one. Microbatches vary by a tenth."""
    rng, size = random.Random(0), shares.term_size
    paces, recent = [0] * len(slowdowns), [list[float]() for _ in slowdowns]
    total, moves, previous = 0.0, 0, None
    for _ in range(steps):
        members = [member(i, shares, pace=pace) for i, pace in enumerate(paces)]
        plan = decide(members[0], members, replace(make_rules("g0:a"), num_microbatches=shares.terms * size))
        assert isinstance(plan, Attempt)
        counts = [len(plan.assignment[m.name]) for m in members]
        step_us = max(1e5 * count * slowdown for count, slowdown in zip(counts, slowdowns, strict=True))
        for i, count in enumerate(counts):
            took = [1e5 * slowdowns[i] * rng.uniform(0.9, 1.1) for _ in range(count)]
            recent[i] = (recent[i] + took)[-20:] if took else []
            idle_pace = pace_after_idle_step(paces[i], step_us, size, plan.pace)
            paces[i] = smoothed_pace(paces[i], recent[i]) if took else idle_pace
        total, moves, previous = total + step_us, moves + (plan.assignment != previous), plan.assignment
    return total / steps / (1e5 * size), moves


@pytest.mark.parametrize("groups", [8, 9, 12])
@pytest.mark.parametrize("size", [1, 4, 32])
def test_timing_noise_rarely_moves_a_term_and_never_gives_a_group_two(size: int, groups: int) -> None:
    """A group prefetches the data of the term that it had last."""
    step_time, moves = run_steps(Shares(8, 1, size), [1.0] * groups, 200)
    assert step_time == pytest.approx(1.0) and moves <= 20


@pytest.mark.parametrize("size", [1, 32])
def test_a_straggler_is_tried_again_at_little_cost_and_only_if_a_peer_has_two_terms(size: int) -> None:
    with_spare, _ = run_steps(Shares(8, 1, size), [5.0, *[1.0] * 8], 200)
    without, _ = run_steps(Shares(8, 1, size), [5.0, *[1.0] * 7], 200)
    assert with_spare == pytest.approx(1 + 4 / 200), "only the first step is slow"
    assert 1.02 < without / 2 < 1.07


# --- Rechecks --------------------------------------------------------------------------------------


@given(any_shares, any_paces, st.sampled_from([0.05, 0.5, 0.9, 1.0]), st.integers(0, 5), st.booleans(), st.data())
def test_only_a_shares_first_microbatch_is_rechecked_unless_all_are(
    shares: Shares, paces: dict[str, int], rate: float, step: int, has_healed: bool, data: st.DataObject
) -> None:
    held = draw_held(data, shares, [*paces])
    members = [
        member(i, shares, step, held=held[name], pace=paces[name], untried=has_healed and not i)
        for i, name in enumerate(paces)
    ]
    plan = first_plan(
        members, shares, recheck=rate, recheck_after_heal=True, num_validation_microbatches=2, validation_interval=1
    )
    checked, units = {check.microbatch for check in plan.checks}, shares.terms * shares.term_size
    assert checked <= {*range(0, units, shares.size if rate < 1 else 1)}
    assert rate < 1 or len(members) == 1 or checked == {*range(units)}


@given(any_shares, st.integers(2, 6), st.sampled_from([0.05, 0.5]))
def test_an_overdue_host_is_rechecked_whatever_the_shares(shares: Shares, groups: int, rate: float) -> None:
    verified = {f"host {i}": -1000 for i in range(groups)}
    plan = first_plan([member(i, shares, verified_steps=verified) for i in range(groups)], shares, recheck=rate)
    assert {name for check in plan.checks for name in (check.owner, check.checker)} == {*plan.active}
    assert {check.owner for check in plan.checks} == {name for name, own in plan.assignment.items() if own}


# --- Other shares ----------------------------------------------------------------------------------


@pytest.mark.parametrize("peers", [1, 2])
@pytest.mark.parametrize("step", [0, 2])
@pytest.mark.parametrize(
    ("shares", "other"), [(Shares(2, 1, 4), Shares(4, 1, 2)), (Shares(8, 1, 1), None), (None, Shares(8, 1, 1))]
)
def test_a_group_that_started_with_other_shares_heals(
    shares: Shares | None, other: Shares | None, step: int, peers: int
) -> None:
    """Its lineage differs from the start, which isn't a divergence."""
    joiner = member(0, other, step, window=dict.fromkeys(range(step + 1), "other"), ran=step > 0)
    heal, *plans = decide_all([joiner, *(member(1 + i, shares) for i in range(peers))], 8, checkpoints=True)
    assert type(heal) is Heal and all(isinstance(plan, Attempt) and plan.joiners == (joiner.name,) for plan in plans)


def test_groups_with_the_same_shares_and_other_lineages_roll_back() -> None:
    members = [member(i, Shares(2, 1, 4), branch=i) for i in range(2)]
    assert all(isinstance(decision, RollBack) for decision in decide_all(members, 8, checkpoints=True))
