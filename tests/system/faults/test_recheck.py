"""How rechecks identify a faulty group, and when a lagging group continues."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from outlast.core.replication.protocol.decisions import Leave, Wait
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.core.replication.protocol.quorum import decide
from outlast.core.replication.protocol.recheck import RecheckVerdict, compare_hashes

names = st.lists(st.sampled_from("abcdef"), min_size=2, unique=True)


@given(names, st.integers(0, 5), st.data())
def test_the_faulty_group_is_identified_once_all_have_recomputed(
    groups: list[str], unit: int, data: st.DataObject
) -> None:
    """The error may be constant or intermittent. Between two groups that always disagree, it is undecidable."""
    bad, checker, *others = groups
    always = data.draw(st.booleans())
    first = {bad: {unit: (9,)}, checker: {unit: (7,)}}
    assert compare_hashes({**first, **{name: {} for name in others}}) == RecheckVerdict(disputed=frozenset({unit}))
    again = {name: {unit: (7,)} for name in others}
    found = compare_hashes({**again, bad: {unit: (9, 9 if always else 7)}, checker: {unit: (7, 7)}})
    if always and not others:
        assert found == RecheckVerdict(disputed=frozenset({unit}))
        assert compare_hashes({bad: {unit: (9,) * 5}, checker: {unit: (7,) * 5}}) == RecheckVerdict(undecidable=unit)
    else:
        assert found == RecheckVerdict(faulty=frozenset({bad}))


def test_a_lagging_group_waits_until_all_faulty_groups_have_left() -> None:
    """Each group that is ahead has an intermittent error, in a different microbatch."""
    rules = ProtocolRules("c", 4, steps=9, num_groups=3, min_groups=1, reproducible=True, fingerprint={}, recheck=1.0)

    def member(name: str, step: int, hashes: dict[int, tuple[int, ...]]) -> MemberInfo:
        counts = dict.fromkeys(("nonce", "heals", "failures", "floor", "pace", "catch_ups"), 0)
        texts, window = dict.fromkeys(("address", "store"), ""), {3: "x", 5: "y"}
        some = {"window": window, "fingerprint": {}, "held": frozenset(), "process_group": None, "cached_from": None}
        fields: dict[str, Any] = {**counts, **texts, **some}
        return MemberInfo(
            name, step, num_quorums=9, ran=True, machine=name, gradient_hashes=hashes, trained=step, **fields
        )

    ahead = [member("a", 5, {1: (9, 7), 2: (7,)}), member("b", 5, {1: (7,), 2: (9, 7)})]
    behind = member("c", 3, {})
    assert all(isinstance(decide(m, [*ahead, behind], rules), Leave) for m in ahead)
    assert isinstance(decide(behind, [*ahead, behind], rules), Wait)
