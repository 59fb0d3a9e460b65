"""The audit, alerts and the dashboard read suspect steps from a run's events."""

import json
import shlex
from pathlib import Path

import pytest
from fake_run import FakeRun, write_run

from outlast.audit import audit, audit_command
from outlast.core.events.suspect_steps import SuspectSteps, SuspectTracker
from outlast.tools.alerts.rules import AlertRules

HOST = "node7, group 1"


def run_with_faulty_host() -> FakeRun:
    """Return a run at step 6 whose group 1 joined after step 2, and has just been quarantined."""
    run = FakeRun()
    run.start(0)
    run.run(2).join(1, 1.0)
    run.run(6).emit("wrong", 0, wrong=run.name(1), machine=HOST, sound=6)
    run.kill(1, chaos=False)
    return run


def roll_back(run: FakeRun, step: int, key: str) -> None:
    run.t += 1
    run.emit("undo", 0, step=step, machine=key, cause="a test")
    run.t, run.step = run.t + 1, step
    run.start(0, step=step)


def test_a_run_of_an_earlier_version_is_suspect_where_the_host_did_unchecked_work() -> None:
    run = run_with_faulty_host()
    roll_back(run, 5, HOST)
    events = run.run(8).end()
    assert audit(events).suspect == (SuspectSteps(HOST, 3, 5),)
    assert audit([e | {"checked": 6} if e["kind"] == "commit" else e for e in events]).broken == ()


@pytest.mark.parametrize(("step", "expected"), [(4, (SuspectSteps(HOST, 3, 4),)), (2, ())])
def test_a_later_rollback_clears_the_steps_that_it_discards(step: int, expected: tuple[SuspectSteps, ...]) -> None:
    run = run_with_faulty_host()
    run.emit("suspect", 0, machine=HOST, steps=[3, 6])
    roll_back(run, step, "rollback: checkpoint.load_step")
    report, rules = audit(events := run.run(8).end()), AlertRules(60, 0, 100.0)
    assert report.suspect == expected and len(report.broken) == len(expected)
    alerts = [alert.needs_you for event in events for alert in rules.on_event(event) if alert.cause == "suspect"]
    assert alerts == ([True] if expected else [True, False])


def test_a_paused_group_that_reports_an_old_rollback_clears_nothing() -> None:
    tracker = SuspectTracker()
    tracker.add_rollback(9.0, "earlier", 2)
    tracker.add_report(5.0, HOST, (3, 6))
    tracker.add_rollback(1.0, "earlier", 2)
    assert tracker.suspects() == [SuspectSteps(HOST, 3, 6)]


def test_neither_an_audit_nor_a_comparison_passes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run, run_dir = run_with_faulty_host(), tmp_path / "my [red]run's"
    run.emit("suspect", 0, machine=f"{HOST}\x1b]0;", steps=[3, 6])
    run.emit("suspect", 0, machine=HOST, steps=None)
    write_run(run_dir, run.run(8).end())
    for runs in ([str(run_dir)], [str(run_dir)] * 2):
        assert audit_command(runs) == 1
        text = capsys.readouterr().out
        assert "all checks passed" not in text and "\x1b" not in text
        command = next(line for line in text.splitlines() if HOST in line).partition("to check: ")[2]
        assert shlex.split(command) == ["outlast", "replay", str(run_dir), "--verify", "--steps", "3:6"]
    assert "there are suspect steps in" in text.splitlines()[-1]
    assert audit_command([str(run_dir), "--json"]) == 1
    (suspect,) = json.loads(capsys.readouterr().out)["suspect"]
    assert suspect == {"machine": f"{HOST}\x1b]0;", "first": 3, "last": 6, "verify": command}
