"""With float accumulation, terms move whole, spares take them first, and only a share's start is rechecked."""

from dataclasses import replace
from typing import Any

import pytest

from outlast.gradients.shares import Shares
from outlast.replication.protocol.member_info import MemberInfo
from outlast.replication.protocol.quorum import Attempt, Decision, Heal, RollBack, decide
from tests.unit.replication.protocol.test_protocol import make_member, make_rules


def member(number: int, shares: Shares | None, step: int = 3, branch: int = 0, **fields: Any) -> MemberInfo:
    sizes = {"term_size": shares.term_size, "share_size": shares.size} if shares else {"reproducible": False}
    return make_member(f"g{number}:a", step, branch, machine=f"host {number}", **sizes, **fields)


def decide_all(members: list[MemberInfo], units: int, **fields: Any) -> list[Decision]:
    rules = [replace(make_rules(m.name, m.reproducible, 1, **fields), units=units) for m in members]
    return [decide(m, members, own) for m, own in zip(members, rules, strict=True)]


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
