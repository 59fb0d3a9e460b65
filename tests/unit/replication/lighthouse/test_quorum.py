"""The lighthouse's quorum decision, checked against a simple reference implementation."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from lighthouse_helpers import NAMES, reference_decision

from outlast.replication.lighthouse.quorum import QuorumRules, decide

TIMES = st.dictionaries(NAMES, st.integers(0, 12).map(float))


@pytest.mark.full
@settings(max_examples=400, deadline=None)
@given(
    st.integers(0, 14).map(float),
    TIMES,
    TIMES,
    st.none() | st.sets(NAMES, min_size=1),
    st.builds(QuorumRules, st.integers(1, 4), st.integers(1, 9).map(float), st.integers(1, 9).map(float)),
    st.sets(NAMES, max_size=2),
    st.sets(NAMES, max_size=2),
)
def test_the_decision_matches_the_reference_and_holds_until_its_deadline(
    now: float,
    heard: dict[str, float],
    asked: dict[str, float],
    previous: set[str] | None,
    rules: QuorumRules,
    shrinking: set[str],
    holders: set[str],
) -> None:
    decision = decide(now, heard, asked, previous, rules, shrinking, holders)
    assert decision.members == reference_decision(now, heard, asked, previous, rules, shrinking, holders)
    assert decision.reason
    for later in range(int(now), min(15, int(decision.until)) if decision.until < 15 else 15):
        assert reference_decision(later, heard, asked, previous, rules, shrinking, holders) == decision.members


def test_the_reason_names_the_missing_members() -> None:
    heard = {f"g{n}": 1.0 for n in range(9)}
    decision = decide(2.0, heard, dict.fromkeys(list(heard)[:8], 1.5), None, QuorumRules(2))
    assert (decision.members, decision.reason) == (None, "8 of 9 live groups are ready; still waiting for g8")
    decision = decide(2.0, heard, {"g0": 1.5, "g7": 1.5}, None, QuorumRules(2))
    assert (
        decision.reason
        == "2 of 9 live groups are ready, but a majority is required; missing: g1, g2, g3, g4, g5 and 2 more"
    )
