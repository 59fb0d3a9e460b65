"""What the status lines, `outlast status` and the alerts say about a script with its own loops."""

import json
import math
import time
from pathlib import Path

import pytest
from fake_run import FakeLoop

from outlast.cli import main
from outlast.launch.console.screen import Progress
from outlast.tools.alerts.rules import AlertRules
from outlast.tools.dashboard.chart_data import RunView, StepRange
from outlast.tools.dashboard.command import StatusLine
from outlast.tools.dashboard.status import run_status
from outlast.tools.runs.report import EXIT_UNFINISHED
from tests.unit.audit.test_lost_hosts import read
from tests.unit.tools.dashboard.test_dashboard import load_state

Capture = pytest.CaptureFixture[str]


def status_rows(capsys: Capture, run_dir: Path) -> dict[str, str]:
    assert main(["status", str(run_dir)]) == EXIT_UNFINISHED
    return {line[:15].strip(): line[15:].strip() for line in capsys.readouterr().out.splitlines()}


def launcher_of(run: FakeLoop) -> Progress:
    progress = Progress()
    progress.groups = {0}
    for event in run.events[1:]:
        progress.add(event)
    return progress


def test_the_total_is_shown_as_an_estimate_everywhere(tmp_path: Path, capsys: Capture) -> None:
    run = FakeLoop(age_s=25).resume().train(25)
    for line in (launcher_of(run).line(run.t), StatusLine(read(tmp_path, run.events)[1]).line(run.t)):
        assert "step 25/~100  epoch 3/10  " in line and "ETA 1:15" in line, line

    rows = status_rows(capsys, run.write(tmp_path / "run"))
    assert rows["step"].startswith("25/~100") and (rows["epoch"], rows["time left"]) == ("3/10", "about 1:15")
    main(["status", str(tmp_path / "run"), "--json"])
    assert json.loads(capsys.readouterr().out).items() >= {"steps": None, "expected_steps": 100, "epoch": 3}.items()

    rules = AlertRules(60, 0, run.t)
    assert not [alert for event in run.events for alert in rules.on_event(event)]
    (stalled,) = rules.on_tick(run.t + 61)
    assert stalled.text.endswith("at step 25 of about 100, in epoch 3 of 10, with about 1:15 of training left")


def test_only_the_script_ends_its_training(tmp_path: Path) -> None:
    run = FakeLoop().resume().train(100)
    assert run_status(load_state(run.write(tmp_path)), run.t)["state"] == "training" and not launcher_of(run).steps
    run.end()
    status = run_status(load_state(run.write(tmp_path)), run.t)
    assert (status["state"], status["steps"], status["left_s"]) == ("finishing", 100, None)


@pytest.mark.parametrize(("loss", "shown"), [(math.nan, "NaN"), (-math.inf, "-inf"), (2e-5, "2.00e-05")])
def test_the_last_loss_is_shown_as_it_is(tmp_path: Path, capsys: Capture, loss: float, shown: str) -> None:
    run = FakeLoop(age_s=90).resume().train(3).train(4, loss=math.nan).train(40).train(90, loss=loss)
    rows = status_rows(capsys, run.write(tmp_path))
    assert rows["loss"] == shown and f"loss {shown} " in launcher_of(run).line(run.t)
    assert rows.get("warning") == (None if math.isfinite(loss) else "the loss has been NaN or infinite since step 41")


def test_a_kill_costs_the_restart_and_the_repeated_steps(tmp_path: Path, capsys: Capture) -> None:
    run = FakeLoop(age_s=620).resume().train(25)
    run.kill(0, chaos=False)
    run.t += 20
    run.resume(20).train(50).t += 500  # an evaluation
    run.train(95).write(tmp_path)
    assert launcher_of(run).time_account.lost_s == pytest.approx(25)
    assert run_status(load_state(tmp_path), run.t)["lost_s"] == pytest.approx(25)
    assert status_rows(capsys, tmp_path)["time lost"] == "about 25.0 s, to failures"


def test_a_stop_by_the_user_costs_nothing(tmp_path: Path) -> None:
    run = FakeLoop().resume().train(25)
    run.emit("end", code=143, reason="stopped as asked (SIGINT)", reason_code="other")
    run.t += 3600
    assert not run_status(load_state(run.resume(25).train(30).write(tmp_path)), run.t)["lost_s"]


@pytest.mark.parametrize(("validation_s", "pause_s", "steps"), [(12, 0, []), (900, 0, []), (12, 7200, [36])])
def test_only_a_long_pause_that_doesnt_recur_is_an_incident(
    tmp_path: Path, validation_s: int, pause_s: int, steps: list[int]
) -> None:
    run = FakeLoop(age_s=20_000).resume().train(35, validation_s=validation_s)
    run.t += pause_s
    view = RunView(read(tmp_path, run.train(45, validation_s=validation_s).events)[1]).full_update(StepRange())
    assert [incident["step"] for incident in view["incidents"]] == steps


@pytest.mark.parametrize(("is_locked", "state"), [(True, "training"), (False, "silent")])
def test_a_long_evaluation_is_no_silence_while_the_launcher_runs(tmp_path: Path, is_locked: bool, state: str) -> None:
    run = load_state(FakeLoop(age_s=300).resume().train(10).write(tmp_path))
    run.is_locked = is_locked
    assert run_status(run, time.time())["state"] == state
