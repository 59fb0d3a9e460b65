"""Rechecks detect silent data corruption, and the affected steps are rolled back and redone."""

import re
from collections import Counter
from pathlib import Path

import pytest
from cases import in_full
from runs import STEPS, TrainerLaunch, float_reference, reference

from outlast.audit import audit
from outlast.core.events import last_commit
from outlast.core.run_dir import checkpoint_files


@pytest.mark.parametrize(
    ("fault", "share", "rolls_back"),
    [
        pytest.param("1 6 0.3", 1, False, id="intermittent, with everything rechecked"),
        *in_full(pytest.param("2 7 1", 0.05, True, id="constant, detected some steps later")),
    ],
)
@pytest.mark.parametrize("mode", ["exact", *in_full("float")])
def test_a_corrupting_host_is_quarantined_and_the_result_is_correct(
    tmp_path: Path, fault: str, share: float, rolls_back: bool, mode: str
) -> None:
    (tmp_path / "run.wrong").write_text(fault)
    overrides = {"job__trainer": "computes_wrong:ComputesWrong", "fault_tolerance__recheck": share}
    overrides["training__accumulation"] = mode
    run = TrainerLaunch(tmp_path / "run", 3, checkpoint__interval=3, training__min_unit_ms=5, **overrides)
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
