"""Rechecks verify every host regularly, and take about their configured fraction of the time."""

from collections import Counter
from collections.abc import Mapping, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.core.replication.protocol.division.assignment import assign_microbatches
from outlast.core.replication.protocol.recheck import GroupLoad, Recheck, plan_rechecks
from tests.unit.core.replication.protocol.test_protocol import UNITS, decide_all, make_member


def names(count: int) -> list[str]:
    return [f"g{number:02}" for number in range(count)]


def hosts(checks: Sequence[Recheck]) -> set[str]:
    return {name for check in checks for name in (check.owner, check.checker)}


def duration(assignment: Mapping[str, frozenset[int]], paces: Mapping[str, float], checks: Sequence[Recheck] = ()):
    """Return the time until the last group has computed its microbatches and rechecks."""
    extra = Counter(check.checker for check in checks)
    return max((len(own) + extra[name]) * paces[name] for name, own in assignment.items())


def plan_steps(steps: int, fraction: float, units: int, paces: Mapping[str, float]):
    """Return the assignment, each step's rechecks, and the fraction by which they increase the time."""
    assignment = assign_microbatches(units, {}, paces)
    loads = {name: GroupLoad(len(own), paces[name]) for name, own in assignment.items()}
    plans = [plan_rechecks(step, fraction, units, assignment, loads) for step in range(steps)]
    usual = duration(assignment, paces)
    return assignment, plans, sum(duration(assignment, paces, checks) / usual - 1 for checks in plans if checks) / steps


@given(st.lists(st.sets(st.sampled_from(names(6)), min_size=2), min_size=1, max_size=8), st.integers(1, 12))
def test_no_sequence_of_memberships_leaves_a_host_unverified(memberships: list[set[str]], units: int) -> None:
    fraction, verified = 0.1, dict[str, int]()
    for step in range(60):
        members = memberships[step % len(memberships)]
        assignment = assign_microbatches(units, {}, dict.fromkeys(members, 1.0))
        loads = {n: GroupLoad(len(assignment[n]), 1.0, step - verified.setdefault(n, step)) for n in members}
        verified |= dict.fromkeys(hosts(plan_rechecks(step, fraction, units, assignment, loads)), step + 1)
        assert all(step - verified[name] < min(len(members), units) / (units * fraction) for name in members)


@pytest.mark.parametrize(("groups", "units"), [(8, 4), (64, 32), (3, 1)])
def test_spares_recheck_at_no_cost(groups: int, units: int) -> None:
    _, plans, added_time = plan_steps(20, 0.25, units, dict.fromkeys(names(groups), 1.0))
    assert any(plans) and added_time == 0


@pytest.mark.parametrize("slowdown", [2, 5, 100])
def test_the_others_do_not_wait_for_a_straggler_to_recheck(slowdown: int) -> None:
    _, plans, added_time = plan_steps(200, 0.01, 36, dict.fromkeys(names(7), 1.0) | {"slow": slowdown})
    assert any(plans) and added_time <= 0.02, "at worst, another group does two rechecks"


def test_a_host_that_missed_the_last_recheck_is_checked_on_its_return() -> None:
    fraction = 3 / (4 * UNITS)  # every fourth step, so not in the sixth

    def checks(known_to_peers: int) -> tuple[Recheck, ...]:
        verified = {"a": 4, "b": 4, "c": known_to_peers}
        members = [make_member(f"g{i}:a", 5, machine=name, verified_steps=verified) for i, name in enumerate("ab")]
        returned = make_member("g2:a", 5, machine="c", verified_steps=dict.fromkeys("abc", 0))
        (agreed,) = {d.checks for d in decide_all([*members, returned], recheck=fraction).values()}
        return agreed

    assert "g2:a" in hosts(checks(known_to_peers=0))
    assert checks(known_to_peers=4) == (), "its own record is outdated"


def test_at_rate_one_a_microbatch_that_was_accumulated_without_a_hash_is_recomputed() -> None:
    """That happens to a group that computes while its only peer is healing."""
    members = [make_member("g0:a", 5, held=frozenset({0, 1})), make_member("g1:b", 5)]
    plan = decide_all(members, recheck=1.0)["g0:a"]
    assert plan.drop and {check.microbatch for check in plan.checks} == set(range(UNITS))
    assert not decide_all(members, recheck=0.5)["g0:a"].drop
