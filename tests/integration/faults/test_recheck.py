"""Rechecks detect silent data corruption, and the affected steps are rolled back and redone."""

import os
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paths import SUPPORT
from runs import STEPS, Launch, float_reference, reference

from outlast.audit import audit
from outlast.events import last_commit
from outlast.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.replication.protocol.quorum import Leave, Wait, decide
from outlast.replication.protocol.recheck import RecheckVerdict, compare_hashes
from outlast.state.storage import checkpoint_files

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
        counts = dict.fromkeys(("nonce", "heals", "failures", "exclusions", "floor", "pace", "catch_ups"), 0)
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


@pytest.mark.full
@pytest.mark.parametrize(
    ("fault", "share", "rolls_back"),
    [("1 6 0.3", 1, False), ("2 7 1", 0.05, True)],
    ids=["intermittent, with everything rechecked", "constant, detected some steps later"],
)
@pytest.mark.parametrize("mode", ["exact", "float"])
def test_a_corrupting_host_is_quarantined_and_the_result_is_correct(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, share: float, rolls_back: bool, mode: str
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(SUPPORT), prepend=os.pathsep)
    (tmp_path / "run.wrong").write_text(fault)
    overrides = {"job__trainer": "computes_wrong:ComputesWrong", "fault_tolerance__recheck": share}
    overrides["training__accumulation"] = mode
    run = Launch(tmp_path / "run", 3, checkpoint__interval=3, training__min_unit_ms=5, **overrides)
    output = run.end_in_order()
    group = int(fault[0])
    assert re.search(rf"other groups detected silent data corruption on .*(group |GPU simulated-){group}; ", output)
    assert {re.split("[ -]", e["machine"])[-1] for e in run.events("wrong")} == {str(group)}
    assert bool(run.events("undo")) == rolls_back
    assert last_commit(run.run_dir) == STEPS, "the last commit is correct despite the rollback"
    report, done = audit(run.events()), checkpoint_files.done_marker(run.run_dir)
    assert report.broken == () and report.finished and done and report.checked_units
    expected = reference(1) if mode == "exact" else float_reference(3)
    assert report.final_digest == done["digest"] == expected.final_digest
    rejected = Counter(e["group"] for e in run.events("exit") if e["code"] == 2)
    assert rejected == {group: 1}, "it isn't readmitted"
