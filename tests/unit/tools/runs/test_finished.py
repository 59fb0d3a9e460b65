"""A run counts as finished only if it was completed, and nothing has taken it up again since."""

import time
from pathlib import Path
from typing import Any

import pytest
from fake_run import FakeRun
from remote_stores import write_checkpoint

from outlast.audit import audit_command
from outlast.cli import main
from outlast.core.events import to_line
from outlast.core.run_dir.checkpoint_files import checkpoint_path
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.errors import EXIT_FAILED, EXIT_HALTED, EXIT_REFUSED
from outlast.tools.dashboard.run_model import RunState
from outlast.tools.runs.report import EXIT_RUN_FAILED, EXIT_UNFINISHED
from tests.unit.tools.runs.test_commands import Capture, add_launch, launched, status, stored
from tests.unit.tools.runs.test_remove import fill, finished


def unlaunched() -> FakeRun:
    run = launched().run(8)
    del run.events[0]
    return run


@pytest.mark.parametrize(("code", "expected"), [(None, EXIT_UNFINISHED), (3, EXIT_RUN_FAILED), (0, 0)])
def test_without_a_launcher_the_last_commit_is_not_enough(
    tmp_path: Path, capsys: Capture, code: int | None, expected: int
) -> None:
    run = unlaunched()
    if code is not None:
        run.emit("exit", 0, code=code, step=8, reason="any words")
    assert status(capsys, stored(tmp_path, run))[0] == expected


@pytest.mark.parametrize(("step", "expected"), [(4, EXIT_UNFINISHED), (8, 0)])
def test_without_a_launcher_the_last_checkpoint_stands_for_the_exit(
    tmp_path: Path, capsys: Capture, step: int, expected: int
) -> None:
    store = stored(tmp_path, unlaunched())
    write_checkpoint(tmp_path / "run", step)
    CheckpointStore(store).send(checkpoint_path(tmp_path / "run", step), step)
    assert status(capsys, store)[0] == expected


def test_an_extension_without_a_launcher_makes_a_run_live(tmp_path: Path, capsys: Capture) -> None:
    run = finished()
    run.t = time.time() - 30
    run.steps = 20
    run.start(0, step=8)
    store = stored(tmp_path, run.run(12))
    assert status(capsys, store)[1]["state"] == "training"
    assert main(["rm", store, "--all", "--yes"]) == EXIT_REFUSED and "is live" in capsys.readouterr().err


@pytest.mark.parametrize(("code", "state"), [(143, "stopped"), (None, "silent"), (1, "finished"), (2, "finished")])
def test_a_later_launch_reopens_a_run_unless_it_fails_before_it_joins(
    tmp_path: Path, capsys: Capture, code: int | None, state: str
) -> None:
    run = finished()
    store = stored(tmp_path, run)
    fill(Path(store), {"outputs/_finished/8"})
    add_launch(store, run.t + 100, code, "any words")
    assert status(capsys, store)[1]["state"] == state
    audit_command([store])
    assert "the run has failed" not in capsys.readouterr().out


def test_a_rerun_that_has_joined_and_fails_leaves_the_run_failed(tmp_path: Path, capsys: Capture) -> None:
    run = finished()
    run.t += 100
    run.start(0, step=8)
    store = stored(tmp_path, run)
    fill(Path(store), {"outputs/_finished/8"})
    add_launch(store, run.t - 1, 1, "the export has failed")
    assert status(capsys, store)[0] == EXIT_RUN_FAILED
    audit_command([store])
    assert "the run has failed" in capsys.readouterr().out


def download(tmp_path: Path, store: str) -> int:
    fill(Path(store), {"outputs/_finished/8", "outputs/model.pt"})
    return main(["download", store, str(tmp_path / "result")])


@pytest.mark.parametrize("step", [8, 12])
@pytest.mark.parametrize("age_s", [30, 3600], ids=["training", "lost"])
def test_the_download_of_an_extended_run_fails_before_its_next_checkpoint(
    tmp_path: Path, capsys: Capture, age_s: int, step: int
) -> None:
    run = finished()
    run.t = time.time() - age_s
    run.steps = 20
    run.start(0, step=8)
    assert download(tmp_path, stored(tmp_path, run.run(step))) == EXIT_FAILED
    assert "had finished at step 8" in capsys.readouterr().err


@pytest.mark.parametrize(("code", "is_live"), [(None, True), (None, False), (143, False), (1, False), (2, False)])
def test_a_late_host_fails_a_download_only_while_it_runs(tmp_path: Path, code: int | None, is_live: bool) -> None:
    run = finished()
    store = stored(tmp_path, run)
    add_launch(store, time.time() - 30 if is_live else run.t + 100, code)
    assert download(tmp_path, store) == is_live


def test_a_download_need_not_wait_for_the_launchers_exit(tmp_path: Path) -> None:
    assert download(tmp_path, stored(tmp_path, launched().run(8))) == 0


@pytest.mark.parametrize("order", [1, -1])
def test_the_latest_start_gives_the_number_of_steps(order: int) -> None:
    run = FakeRun(steps=100)
    run.start(0)
    run.t += 1
    run.steps = 200
    run.start(0)
    state = RunState()
    events: list[dict[str, Any]] = run.events[::order]
    for event in events:
        state.add_lines(f"g0.{event['life']}", [to_line(event).encode()])
    assert state.summary.total_steps == 200


def test_a_stop_is_complete_once_the_hosts_are_silent(tmp_path: Path, capsys: Capture) -> None:
    run = launched().run(5)
    run.emit("alive")
    store = stored(tmp_path, run)
    assert main(["stop", store]) == 0
    assert status(capsys, store)[0] == EXIT_HALTED
