"""The lighthouse's quorum decision, checked against a simple reference implementation."""

from hypothesis import given, settings
from hypothesis import strategies as st
from lighthouse_helpers import NAMES, reference_decision

from outlast.core.replication.lighthouse.quorum import QuorumRules, decide

TIMES = st.dictionaries(NAMES, st.integers(0, 12).map(float))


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
