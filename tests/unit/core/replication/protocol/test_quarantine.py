"""How far a run rolls back when a host proves faulty, and which steps remain suspect."""

import math
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.core.checkpoint.retention import superseded
from outlast.core.events.rollback_log import doubt_key, rollback_key
from outlast.core.events.suspect_steps import ANY_HOST, find_suspects, stored_unchecked
from outlast.core.replication.protocol.decisions import Attempt, Decision, Faulty, RollBack, Undecidable
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.core.replication.protocol.quarantine import retained_ranges, rollback_targets
from outlast.core.replication.protocol.quorum import decide
from tests.unit.core.replication.protocol.test_protocol import make_member

STEP = 100
RULES = ProtocolRules("", 6, 1000, 3, 1, True, {}, recheck=0.5, checkpoints=True)


def members(**fields: Any) -> list[MemberInfo]:
    """Return groups on the hosts a, b and c, of which c is outvoted. It joined after step 44, and a step takes 2 s."""
    common: dict[str, Any] = {"unchecked": {"a": (1, STEP), "b": (1, STEP), "c": (45, STEP)}, "restorable": (40,)}
    common |= {"verified_steps": dict.fromkeys("abc", 95), "step_us": 2_000_000} | fields
    return [
        make_member(f"g{i}:x", STEP, machine=host, **{"gradient_hashes": {0: (9 if host == "c" else 7,)}} | common)
        for i, host in enumerate("abc")
    ]


def survivors_decide(quorum: list[MemberInfo], budget_s: float, **rules: Any) -> Decision:
    """Return the decision of the first group, after checking that the second agrees and the third exits."""
    first, second, third = (decide(m, quorum, replace(RULES, max_rollback_s=budget_s, **rules)) for m in quorum)
    assert isinstance(third, Faulty)
    assert first == second or (isinstance(first, Attempt) and isinstance(second, Attempt))
    return first


def outcome(quorum: list[MemberInfo], budget_s: float, **rules: Any) -> tuple[int, tuple[int, int] | None]:
    """Return the last step that is kept, and the suspect steps of host c."""
    decision = survivors_decide(quorum, budget_s, **rules)
    if isinstance(decision, RollBack):
        return decision.step, decision.suspects["c"]
    assert isinstance(decision, Attempt) and [*decision.faulty.values()] == ["c"]
    return STEP, find_suspects(decision.unchecked, {"c": STEP})["c"]


def test_the_budget_covers_the_steps_since_the_checkpoint_at_the_survivors_speed() -> None:
    """Two groups need 3 s for each of the 60 steps after the checkpoint."""
    assert outcome(members(), 180) == (44, None)
    assert outcome(members(), 179) == (95, (45, 95))


def test_a_missing_checkpoint_costs_all_steps() -> None:
    assert outcome(members(restorable=(50,)), 299) == (95, (45, 95))
    assert outcome(members(restorable=(50,)), 300) == (44, None)


def test_only_the_faulty_hosts_own_checkpoints_do_not_count() -> None:
    a, b, c = members(restorable=())
    assert outcome([a, b, replace(c, restorable=(40,))], 180) == (95, (45, 95))
    assert outcome([a, replace(b, restorable=(40,)), c], 180) == (44, None)


def test_an_unknown_step_time_fits_only_an_unlimited_budget() -> None:
    assert outcome(members(step_us=0), 1e9) == (95, (45, 95))
    assert outcome(members(step_us=0), math.inf) == (44, None)


def test_work_that_only_one_group_knows_of_counts() -> None:
    a, b, c = members()
    assert outcome([a, replace(b, unchecked={"c": (41, 41)}), c], 180) == (40, None)


def test_a_host_without_unchecked_work_causes_no_rollback() -> None:
    assert outcome(members(unchecked={"a": (1, STEP), "c": (STEP + 1, STEP + 1)}), 0) == (STEP, None)


def test_a_host_that_just_passed_a_recheck_is_reported_without_a_rollback() -> None:
    assert outcome(members(verified_steps={"c": STEP}), 0) == (STEP, (45, STEP))


def test_a_host_that_was_long_absent_does_not_undo_the_run() -> None:
    returned = members(unchecked={"c": (1, 20)}, verified_steps={"c": 15}, restorable=())
    assert outcome(returned, 60) == (STEP, (1, 20))


def test_without_checkpoints_the_run_starts_over_or_continues() -> None:
    assert outcome(members(restorable=()), 300, checkpoints=False) == (0, None)
    assert outcome(members(restorable=()), 299, checkpoints=False) == (STEP, (45, STEP))


def test_no_rollback_undoes_a_change_of_settings() -> None:
    assert outcome(members(changed_at=40), math.inf) == (44, None)
    assert outcome(members(changed_at=41), math.inf) == (95, (45, 95))
    assert outcome(members(changed_at=98), math.inf) == (98, (45, 98))


def test_any_host_may_have_computed_a_checkpoint_without_a_record() -> None:
    unchecked = stored_unchecked({}, 30) | {"c": (45, STEP)}
    assert outcome(members(unchecked=unchecked), 300) == (0, None)
    assert outcome(members(unchecked=unchecked), 180) == (95, (1, 95))


@pytest.mark.parametrize(("budget_s", "expected"), [(180, (44, None)), (0, (90, (45, 90)))])
def test_a_second_divergence_makes_a_hosts_work_suspect(budget_s: float, expected: Any) -> None:
    earlier = {rollback_key("c diverged from its peers by step 9", 0): 5}
    a, b, c = members(gradient_hashes={}, rollbacks=earlier, state_hash="good", verified=90)
    assert outcome([a, b, replace(c, state_hash="bad")], budget_s) == expected


def test_all_groups_on_a_faulty_host_exit() -> None:
    quorum = [*members(), make_member("g3:x", STEP, machine="c")]
    assert [isinstance(decide(m, quorum, RULES), Faulty) for m in quorum] == [False, False, True, True]


def test_both_hosts_are_suspect_if_neither_is_outvoted() -> None:
    a, _, c = members()
    pair = [replace(a, gradient_hashes={0: (7,) * 5}), replace(c, gradient_hashes={0: (9,) * 5})]
    for decision in (decide(m, pair, RULES) for m in pair):
        assert isinstance(decision, Undecidable) and decision.suspects == {"a": (1, STEP), "c": (45, STEP)}
    logged = {doubt_key(host, STEP): STEP for host in "ac"}
    assert find_suspects({"a": (1, 500), "b": (1, 500)}, logged) == {"a": (1, STEP), "c": None}


@pytest.mark.parametrize(("recheck", "groups", "expected"), [(1.0, 3, ""), (0.5, 3, "abc"), (1.0, 1, "a")])
def test_work_is_unchecked_unless_a_peer_rechecks_all_of_it(recheck: float, groups: int, expected: str) -> None:
    quorum = members(gradient_hashes={}, unchecked={})[:groups]
    attempt = decide(quorum[0], quorum, replace(RULES, recheck=recheck))
    assert isinstance(attempt, Attempt) and attempt.unchecked == dict.fromkeys(expected, (STEP + 1, STEP + 1))


def test_no_checkpoint_is_kept_for_a_quarantined_host_or_after_unrecorded_steps() -> None:
    assert rollback_targets({"a": (1, 9), "b": (5, 9), "c": (7, 9)}, {"c"}) == [4]
    assert rollback_targets({ANY_HOST: (1, 3), "b": (5, 9)}, ()) == []


@given(st.integers(1, 99), st.integers(0, 400))
def test_a_checkpoint_is_kept_exactly_while_a_rollback_to_it_fits_the_budget(target: int, budget_s: int) -> None:
    steps, needed = range(10, 111, 10), target // 10 * 10
    dropped = superseded(steps, steps, 110, keep=1, retained=retained_ranges([target], 110, 2_000_000, budget_s))
    assert {*steps} - {*dropped} == {110} | ({needed} if needed and 2 * (110 - needed) <= budget_s else set())
