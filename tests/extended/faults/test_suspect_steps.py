"""A faulty host's unchecked work is recomputed if that fits the time budget, and reported as suspect otherwise."""

import json
import os
import shutil
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from cases import by_check, in_full
from runs import Event, Process, Train, TrainerLaunch, eventually, reference

from outlast.audit import audit
from outlast.core.events import last_commit, read_events
from outlast.core.run_dir import checkpoint_files, rollback
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.tools.dashboard.status import run_status
from tests.unit.tools.dashboard.test_dashboard import load_state

FAULTY: dict[str, Any] = {"job__trainer": "computes_wrong:ComputesWrong", "checkpoint__interval": 10}
FAULTY |= {"checkpoint__async_mode": "disabled"}  # so that a checkpoint exists from the next step on


def launch(run_dir: Path, fault: str, groups: int = 3, **overrides: Any) -> TrainerLaunch:
    """Start a run with a fault in the format of `computes_wrong.py`, in which half of the work is rechecked."""
    run_dir.with_suffix(".wrong").write_text(fault)
    defaults = {"fault_tolerance__recheck": 0.5, "fault_tolerance__min_replica_size": 2}
    return TrainerLaunch(run_dir, groups, **FAULTY | defaults | overrides)


def join_after_step_12(run: TrainerLaunch) -> None:
    """Add a third group. The other two are paused while it starts, so that it joins early on a busy machine too."""
    for group in (0, 1):
        run.wait_commits(group, 12)
    paused = [run.kill(group, signal.SIGSTOP) for group in (0, 1)]
    run.join()
    eventually(lambda: [e for e in run.events("start") if e["group"] == 2], "g2 has started")
    for pid in paused:
        os.kill(pid, signal.SIGCONT)


def assert_cleared(run: TrainerLaunch, other_events: Sequence[Event] = (), **trajectory: Any) -> None:
    """Assert that a host was found faulty, and that the run still ended like one without faults."""
    output, report = run.end_in_order(), audit([*run.events(), *other_events])
    assert run.events("wrong") and "suspect" not in output.replace(str(run.run_dir), "")
    assert "warning" not in output
    assert report.finished and report.broken == () and report.digests_equal
    assert report.digests == reference(**trajectory).digests


@pytest.mark.parametrize("seed", range(by_check(1, full=10)))
def test_a_host_that_is_wrong_in_5_percent_of_its_microbatches_leaves_no_trace(tmp_path: Path, seed: int) -> None:
    """It takes part in about 400 rechecks, so it escapes with a probability of about 1e-9."""
    (tmp_path / "run.seed").write_text(str(seed))
    assert_cleared(launch(tmp_path / "run", f"{seed % 3} 1 0.05", training__steps=200), training__steps=200)


def test_the_checkpoint_from_before_a_host_joined_outlives_retention_and_the_run_directory(tmp_path: Path) -> None:
    store = {"checkpoint__store": tmp_path / "store", "checkpoint__keep_latest_k": 1, "training__steps": 90}
    first = launch(tmp_path / "first", "-1 0 0", groups=2, training__min_unit_ms=10, **store)
    join_after_step_12(first)
    first.wait_commits(2, 25)
    os.kill(first.pid, signal.SIGTERM)
    first.end_in_order(143)
    newest, *_, before = checkpoint_files.checkpoint_steps(first.run_dir)
    assert 10 <= before < newest - 10

    second = launch(tmp_path / "second", "2 1 1", **store)
    second.end_in_order()
    assert min(e["step"] for e in second.events("start")) == before and not rollback.stored_suspects(second.run_dir)
    assert (checkpoint_files.done_marker(second.run_dir) or {})["digest"] == reference(training__steps=90).final_digest
    assert CheckpointStore(str(tmp_path / "store")).valid_steps() == [90]


def test_a_second_faulty_host_is_rolled_back_too(tmp_path: Path) -> None:
    run = launch(tmp_path / "run", "3 5 1\n1 15 1", groups=4, training__min_unit_ms=10)
    assert_cleared(run)
    assert len({e["machine"] for e in run.events("undo")}) == 2


def test_without_checkpoints_the_run_starts_over(tmp_path: Path) -> None:
    assert_cleared(launch(tmp_path / "run", "1 15 0.5", checkpoint__enable="false"))


@pytest.mark.parametrize("changes", [False, *in_full(True)])
def test_a_rollback_passes_a_loaded_step_but_not_a_change_of_settings(tmp_path: Path, changes: bool) -> None:
    launch(tmp_path / "run", "-1 0 0", checkpoint__keep_latest_k=0).end_in_order()
    change = {"optimizer__lr": 1e-4, "checkpoint__allow_change": "optimizer.lr"} if changes else {}
    run = launch(tmp_path / "run", "1 25 1", checkpoint__load_step=20, **change)
    if not changes:
        assert_cleared(run)
        return
    run.end_in_order()
    report = audit(run.events())
    assert report.finished and len(report.broken) == len(report.suspect) == 1
    assert [step.lr for step in report.history[:20]] == [step.lr for step in reference().history[:20]]


def test_a_faulty_hosts_own_run_directory_is_not_clean(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"training__steps": 200, "training__min_unit_ms": 20}
    run = launch(tmp_path / "run", "-1 0 0", groups=2, **options)
    run.wait_step(12)
    (tmp_path / "run-apart.wrong").write_text("-1 0 0")
    same = {"fault_tolerance__recheck": 0.5, "fault_tolerance__min_replica_size": 2, "fault_tolerance__replica_id": 2}
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2")  # a group that shared the faulty GPU would be rejected too
    apart = run.stranger("apart", run.job()["token"], **FAULTY | options | same)
    eventually(lambda: last_commit(tmp_path / "run-apart"), "the third group commits")
    (tmp_path / "next").write_text(f"2 {run.step() + 15} 1")
    (tmp_path / "next").replace(tmp_path / "run-apart.wrong")
    assert apart.end() == 2
    assert_cleared(run, read_events(tmp_path / "run-apart"), training__steps=200)
    assert min(e["step"] for e in run.events("undo")) >= 12
    assert audit(read_events(tmp_path / "run-apart")).suspect


def test_steps_beyond_the_budget_are_reported_everywhere(tmp_path: Path) -> None:
    alerts = tmp_path / "alerts.jsonl"
    options = {"fault_tolerance__max_rollback_s": 0, "alerts__to": f"sh -c 'cat >> {alerts}; echo >> {alerts}'"}
    run = launch(tmp_path / "my run", "1 15 1", training__steps=24, training__min_unit_ms=30, **options)
    output = run.end_in_order()
    (suspect,) = audit(run.events()).suspect
    assert suspect.machine.endswith(("group 1", "GPU simulated-1")) and 1 <= suspect.first <= suspect.last <= 14
    warning = suspect.describe(run.run_dir)
    assert f"outlast replay '{run.run_dir}' --verify --steps {suspect.first}:{suspect.last}" in warning

    assert output.splitlines()[-1] == f"outlast launch: warning: {warning}"
    assert any(line.endswith(warning) for line in output.splitlines() if "outlast launch:" not in line)
    sent = {alert["cause"]: alert for alert in map(json.loads, filter(None, alerts.read_text().splitlines()))}
    assert suspect.machine in sent["suspect"]["text"] and "--verify --steps" in sent["suspect"]["text"]
    assert warning in sent["finished"]["text"] and sent["finished"]["needs_you"]
    assert run_status(load_state(run.run_dir), 0.0, run.run_dir)["suspect"] == [warning]
    command = Process(tmp_path / "audit.out", "audit", run.run_dir)
    assert command.end() == 1 and warning in command.output() and "all checks passed" not in command.output()


def test_suspect_steps_follow_the_weights_until_they_are_rolled_back(tmp_path: Path) -> None:
    options = FAULTY | {"checkpoint__keep_latest_k": 0, "training__steps": 90}
    run = launch(tmp_path / "run", "2 50 1", 2, fault_tolerance__max_rollback_s=0, training__min_unit_ms=10, **options)
    join_after_step_12(run)
    run.end_in_order()
    (suspect,) = audit(run.events()).suspect
    assert 12 < suspect.first <= suspect.last < 50
    assert suspect.describe(run.run_dir) in TrainerLaunch(run.run_dir, 2, **options).end_in_order(), "already finished"

    elsewhere = tmp_path / "elsewhere"
    shutil.copytree(*(checkpoint_files.checkpoint_path(run_dir, 70) for run_dir in (run.run_dir, elsewhere)))
    alone = Train(elsewhere, **options)
    assert alone.end() == 0 and suspect.describe(elsewhere) in alone.output()
    assert [*audit(read_events(elsewhere)).suspect] == rollback.stored_suspects(elsewhere) == [suspect]

    again = TrainerLaunch(run.run_dir, 2, checkpoint__load_step=10, **options)
    assert "are suspect" not in again.end_in_order()
    assert audit(again.events()).broken == () and not rollback.stored_suspects(run.run_dir)


def test_both_hosts_stay_suspect_if_two_groups_cannot_decide(tmp_path: Path) -> None:
    run = launch(tmp_path / "run", "1 15 1", groups=2, training__min_unit_ms=30)
    assert "one of them has silent data corruption" in run.end_in_order(2)
    hosts = [suspect.machine for suspect in audit(run.events()).suspect]
    assert sorted(host[-1] for host in hosts) == ["0", "1"]  # the number of the group or of its GPU
    alone = Train(run.run_dir, **FAULTY)
    assert alone.end() == 0 and "are suspect" in alone.output()
    suspects = audit(run.events()).suspect  # all of a slow group's work may be rechecked, which shortens its range
    assert {suspect.machine for suspect in suspects} == {*hosts} and max(suspect.last for suspect in suspects) == 10
