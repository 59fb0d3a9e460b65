"""A quorum decision's reason names the missing members."""

from outlast.core.replication.lighthouse.quorum import QuorumRules, decide


def test_the_reason_names_the_missing_members() -> None:
    heard = {f"g{n}": 1.0 for n in range(9)}
    decision = decide(2.0, heard, dict.fromkeys(list(heard)[:8], 1.5), None, QuorumRules(2))
    assert (decision.members, decision.reason) == (None, "8 of 9 live groups are ready; still waiting for g8")
    decision = decide(2.0, heard, {"g0": 1.5, "g7": 1.5}, None, QuorumRules(2))
    assert (
        decision.reason
        == "2 of 9 live groups are ready, but a majority is required; missing: g1, g2, g3, g4, g5 and 2 more"
    )
