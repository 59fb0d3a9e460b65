"""`outlast ls`, `status`, `logs` and `stop` on stores and run directories with synthetic events."""

import json
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from fake_run import FakeRun, pick, write_run
from fsspec.implementations.memory import MemoryFileSystem

from outlast.audit import audit, audit_command
from outlast.cli import main
from outlast.core.events import HEARTBEAT_S, read_events, to_line
from outlast.core.store import event_sync
from outlast.core.store.client import command_waits
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.event_sync import upload_events
from outlast.errors import EXIT_HALTED, EXIT_REFUSED
from outlast.launch.store.launch_log import LAUNCHER, LaunchLog
from outlast.tools.dashboard.status import run_status
from outlast.tools.runs import logs
from outlast.tools.runs.location import RunLocation
from outlast.tools.runs.reader import read_status
from outlast.tools.runs.report import EXIT_RUN_FAILED, EXIT_UNFINISHED
from outlast.utils.messages.formatting import format_duration
from tests.unit.tools.dashboard.test_dashboard import load_state

Capture = pytest.CaptureFixture[str]


def launched(steps: int = 8, age_s: float = 1e6) -> FakeRun:
    """Return a run whose launcher has taken an hour to start its group."""
    run = FakeRun(steps=steps)
    run.t = time.time() - age_s
    run.num_started = 1000  # so that an incarnation's id has eight characters
    run.emit("launch", host="spot", started=run.t - 3600, checkpoint_store="")
    run.start(0)
    return run


def stored(tmp_path: Path, run: FakeRun, name: str = "store") -> str:
    """Return a store with the events of a run."""
    write_run(tmp_path / ".hosts" / name, run.events)
    upload_events(tmp_path / ".hosts" / name, str(tmp_path / name))
    return str(tmp_path / name)


def add_launch(store: str, t: float, code: int | None, reason: str = "") -> None:
    """Add a launcher that starts at `t`, and ends two seconds later unless `code` is None."""
    events: list[dict[str, Any]] = [{"kind": "launch", "host": "late"}, {"kind": "alive"}]
    events += [] if code is None else [{"kind": "end", "t": t + 2, "code": code, "reason": reason}]
    lines = (to_line({"v": 1, "t": t} | event) for event in events)
    Path(store, "events/launch.2.00000000.jsonl").write_text("".join(lines))


def status(capsys: Capture, run: str) -> tuple[int, dict[str, Any]]:
    capsys.readouterr()
    code = main(["status", run, "--json"])
    return code, json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("code", "reason_code", "state", "exit_code", "caveat"),
    [
        (1, "other", "failed", EXIT_RUN_FAILED, "the run has failed"),
        (2, "other", "failed", EXIT_RUN_FAILED, "the run has failed"),
        (143, "other", "stopped", EXIT_UNFINISHED, "the run was stopped"),
        (143, "preemption", "preempted", EXIT_UNFINISHED, "the run was preempted"),
        (None, "", "silent", EXIT_UNFINISHED, "the run isn't finished"),
    ],
)
def test_the_commands_and_the_audit_agree_on_an_unfinished_run(
    tmp_path: Path, capsys: Capture, code: int | None, reason_code: str, state: str, exit_code: int, caveat: str
) -> None:
    run = launched().run(5)
    run.emit("alive")
    if code:
        run.emit("end", code=code, reason="the cause", reason_code=reason_code)
    store = stored(tmp_path, run)
    found_code, found = status(capsys, store)
    assert (found_code, found["state"], found["step"], found["at_risk"]["steps"]) == (exit_code, state, 5, 5)
    assert found["machine_hours"] == pytest.approx(1 + 30 / 3600, abs=1e-3)
    audit_command([store])
    report = capsys.readouterr().out
    assert f"all checks passed, but {caveat}" in report
    assert (found["cause"] == "the cause" and "the cause" in report) or state != "failed"


def test_a_rejected_launch_is_quoted_but_leaves_a_finished_run_finished(tmp_path: Path, capsys: Capture) -> None:
    run = launched().run(8)
    run.end()
    run.emit("end", code=0, reason="finished")
    store = stored(tmp_path, run)
    add_launch(store, run.t + 100, EXIT_REFUSED, "another lr")
    code, found = status(capsys, store)
    assert (code, found["state"], found["last_failure"]["reason"]) == (0, "finished", "another lr")
    assert audit_command([store]) == 0 and "another lr" in capsys.readouterr().out


def test_a_host_that_is_stopped_after_the_results_are_stored_leaves_the_run_finished(
    tmp_path: Path, capsys: Capture
) -> None:
    run = launched().run(8)
    run.emit("end", code=143, reason="stopped as asked")
    store = stored(tmp_path, run)
    assert status(capsys, store)[0] == EXIT_UNFINISHED
    Path(store, "outputs/_finished").mkdir(parents=True)
    Path(store, "outputs/_finished/8").touch()
    assert status(capsys, store)[0] == 0


def test_a_rejected_host_does_not_fail_a_run_that_another_trains(tmp_path: Path, capsys: Capture) -> None:
    run = launched(age_s=40).run(5)
    run.emit("alive")
    store = stored(tmp_path, run)
    add_launch(store, run.t + 5, EXIT_REFUSED, "another GPU")
    code, found = status(capsys, store)
    assert (code, found["hosts"], found["last_failure"]["reason"]) == (EXIT_UNFINISHED, ["spot"], "another GPU")


def test_a_long_run_reads_the_same_from_excerpts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_sync, "PART", 50_000)
    monkeypatch.setenv("OUTLAST_CACHE", str(tmp_path / "cache"))
    run = launched(steps=300).run(200)
    for step in range(20, 140):
        pick(run.events, "commit", step=step)["skipped"] = "the gradient norm is nan"
    run.emit("end", code=1, reason="the cause")
    write_run(tmp_path, run.events)
    upload_events(tmp_path, store := f"memory://{tmp_path}")
    expected = run_status(load_state(tmp_path), time.time())
    assert expected["num_skipped"] == audit(read_events(tmp_path)).skipped_updates == 120
    for address in (str(tmp_path), store, store):
        found = read_status(RunLocation.at(address))[1]
        assert all(found[key] == expected[key] for key in ("state", "why", "step", "loss", "skipped", "at_risk"))


def test_ls_finds_runs_and_nothing_else(tmp_path: Path, capsys: Capture) -> None:
    stored(tmp_path, launched().run(2), "team/first")
    write_run(tmp_path / "second", launched(age_s=-600).run(1).events)
    (tmp_path / "data/events").mkdir(parents=True)
    (tmp_path / "data/events/clicks.jsonl").write_text("{}\n")
    assert main(["ls", str(tmp_path), "--json"]) == 0
    found = [(Path(each["run"]).name, each["state"], each["step"]) for each in json.loads(capsys.readouterr().out)]
    assert found == [("second", "training", 1), ("first", "silent", 2)]


@pytest.mark.parametrize("command", ["status", "logs", "stop", "rm"])
def test_a_place_without_a_run_is_rejected_and_not_written(tmp_path: Path, capsys: Capture, command: str) -> None:
    for address in (tmp_path, tmp_path / "missing", f"memory://{tmp_path}/empty", ""):
        assert main([command, str(address)]) == EXIT_REFUSED
        assert capsys.readouterr().err.count("\n") == 1
    assert not [*tmp_path.iterdir()]


def test_a_stop_shows_until_it_is_lifted(tmp_path: Path, capsys: Capture) -> None:
    run = launched(age_s=10).run(1)
    run.emit("alive")
    store = stored(tmp_path, run)
    assert main(["stop", store]) == 0
    assert status(capsys, store)[1]["state"] == "stopping"
    run.events = []
    run.emit("end", code=EXIT_HALTED, reason="stopped as asked", reason_code="stop_command")
    stored(tmp_path, run)
    assert status(capsys, store)[0] == EXIT_HALTED
    assert main(["stop", store, "--lift"]) == 0
    assert status(capsys, store)[0] == EXIT_UNFINISHED


def test_a_stop_does_not_hide_the_work_that_a_silent_host_may_have_lost(tmp_path: Path, capsys: Capture) -> None:
    run = launched().run(5)
    run.emit("alive")
    store = stored(tmp_path, run)
    assert main(["stop", store]) == 0
    found = status(capsys, store)[1]
    assert (found["state"], found["at_risk"]["steps"], found["at_risk"]["unreported_s"]) == ("stopped", 5, HEARTBEAT_S)
    main(["status", store])
    assert f"and up to {format_duration(HEARTBEAT_S)} unreported" in capsys.readouterr().out


@pytest.mark.parametrize(("stored_id", "place"), [("a" * 16, "store"), ("b" * 16, "run")])
def test_a_stop_of_a_run_directory_goes_to_a_store_with_the_same_run(
    tmp_path: Path, stored_id: str, place: str
) -> None:
    run = launched(age_s=10).run(1)
    run.events[0]["checkpoint_store"] = str(tmp_path / "store")
    write_run(tmp_path / "run", run.events)
    (tmp_path / "run/run_id").write_text("a" * 16)
    (tmp_path / "store").mkdir()
    (tmp_path / "store/run_id").write_text(stored_id)
    assert main(["stop", str(tmp_path / "run")]) == 0
    assert [*tmp_path.rglob("stop.json")] == [tmp_path / place / "stop.json"]


def test_a_run_that_would_ignore_a_stop_is_rejected(tmp_path: Path, capsys: Capture) -> None:
    run = launched(age_s=10).run(1)
    write_run(tmp_path, run.events[1:])
    assert main(["stop", str(tmp_path)]) == EXIT_REFUSED and "SIGTERM" in capsys.readouterr().err


def test_logs_are_complete_across_chunks_and_hosts(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_sync, "PART", 1000)
    monkeypatch.setattr(logs, "PART", 333)
    monkeypatch.setenv("OUTLAST_TOKEN", "0123456789abcdef")
    store = stored(tmp_path, launched())
    (tmp_path / "logs").mkdir()
    first, second = LaunchLog(tmp_path, "launch.0000000a"), LaunchLog(tmp_path, "launch.0000000b")
    expected = [f"line {number}" for number in range(100)]
    for text in expected:
        first.append("g0", [text])
        first.append("g0.1", ["another rank"])
        first.upload(store)
    second.append(LAUNCHER, ["\x1b]0;title\x07 0123456789abcdef"])
    second.upload(store)

    def texts(*flags: str) -> list[str]:
        assert main(["logs", store, "--json", *flags]) == 0
        return [json.loads(line)["text"] for line in capsys.readouterr().out.splitlines()]

    assert texts()[:-1] == expected and texts("--tail", "31")[:-1] == expected[-30:]
    assert len(texts("--all-ranks")) == 201
    assert main(["logs", store, "--tail", "1"]) == 0
    assert capsys.readouterr().out.endswith(" outlast launch: \\x1b]0;title\\x07 <secret>\n")

    reader = logs.LogReader(RunLocation.at(store).remote, has_all_ranks=False)
    reader.read_tail(RunLocation.at(store).files, 1)
    first.append("g0", expected)
    first.upload(store)
    assert [line.text for line in reader.read_new()] == expected and not reader.read_new()


def test_status_gives_the_speed_the_time_left_and_the_lost_time_of_the_dashboard(
    tmp_path: Path, capsys: Capture
) -> None:
    run = launched(steps=300, age_s=0)
    for step in range(10, 200, 10):
        run.run(step).t += 60  # an evaluation
        run.run(step + 3).kill(0)
        run.t += 5
        run.start(0, step=run.step)
    run.run(200).emit("alive")
    found = status(capsys, stored(tmp_path, run))[1]
    assert found["lost_s"] == pytest.approx(run_status(load_state(tmp_path / ".hosts/store"), run.t)["lost_s"])
    assert found["left_s"] == pytest.approx(100 * 6, rel=0.1) and found["rate"] > 0


def test_a_run_whose_first_step_was_long_is_training(tmp_path: Path, capsys: Capture) -> None:
    run = launched(age_s=40).run(1)
    pick(run.events, "commit")["seconds"] = 60.0
    write_run(tmp_path, run.events)
    assert status(capsys, str(tmp_path))[1]["state"] == "training"


def test_ls_skips_a_dataset_but_not_a_directory_of_many_runs(tmp_path: Path, capsys: Capture) -> None:
    for number in range(70):
        (tmp_path / f"images/{number}").mkdir(parents=True)
        write_run(tmp_path / f"sweep/{number}", launched().events)
    assert main(["ls", str(tmp_path), "--json"]) == 0
    out, err = capsys.readouterr()
    assert len(json.loads(out)) == 70 and err.count("\n") == 1 and f"skipped {tmp_path}/images" in err


def test_a_command_says_that_it_waits_for_a_store_and_gives_up(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    answered = threading.Event()
    monkeypatch.setattr(MemoryFileSystem, "find", lambda *_, **__: answered.wait(60))
    monkeypatch.setattr(command_waits, "NOTICE_S", 0.0)
    monkeypatch.setattr(command_waits, "FIRST_ANSWER_S", 1.0)
    assert main(["status", "memory://stalled"]) == 1
    answered.set()
    notice, error = capsys.readouterr().err.splitlines()
    assert "waiting for an answer from memory://stalled" in notice and "no answer within 1 s" in error


@pytest.mark.parametrize("hosts", ["ab", "aa"])
def test_logs_show_a_loss_once_although_every_host_reports_it(tmp_path: Path, hosts: str, capsys: Capture) -> None:
    write_run(tmp_path, launched().events)
    (tmp_path / "logs").mkdir()
    for number, host in enumerate(hosts):
        lines = [f"2027-01-04T10:00:{t}{number}+00:00 {host} pool c was lost; {number} left\n" for t in (1, 4)]
        (tmp_path / f"logs/launch.0000000{number}.log").write_text("".join(lines))
    assert main(["logs", str(tmp_path)]) == 0
    assert capsys.readouterr().out.count("outlast launch: c was lost") == 2
    assert len(logs.LogReader(RemoteFS(str(tmp_path)), has_all_ranks=False).read_new()) == 2


def test_status_counts_a_rollback_once_although_it_reads_only_excerpts(tmp_path: Path) -> None:
    run = launched(steps=120)
    run.run(60).kill(0, chaos=False)
    run.t += 20
    run.step = 10
    run.start(0, step=10)
    run.run(120).end()
    state, _ = read_status(RunLocation(store := stored(tmp_path, run), RemoteFS(store).files()))
    commits = state.steps.commits_around_changes(())
    assert state.summary.account_for_time(commits, None).lost_s == pytest.approx(20 + 50 * 6)
    assert [commit.step for commit in commits[:2]] == [1, 60]
