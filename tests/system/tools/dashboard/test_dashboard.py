"""Tests of the dashboard's data and access control, without a browser."""

import contextlib
import time
from pathlib import Path

import pytest
from fake_run import FakeRounds, FakeRun, killed_rounds, with_trainer, write_run
from remote_stores import write_checkpoint
from runs import eventually
from werkzeug.test import Client

from outlast.audit import audit
from outlast.config.context.launch_context import training_suffix
from outlast.core.events import OPEN_ENDED_STEPS, EventLog
from outlast.core.store import event_sync
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.event_sync import upload_events
from outlast.launch.console.screen import Progress
from outlast.launch.store.launch_log import LaunchLog
from outlast.launch.store.store_reports import StoreReporter
from outlast.tools.dashboard.chart_data import RunView, StepRange
from outlast.tools.dashboard.command import StatusLine
from outlast.tools.dashboard.other_sites import download_new_events
from outlast.tools.dashboard.run_model import RunFollower
from outlast.tools.dashboard.server import DashboardApp
from outlast.tools.dashboard.status import run_status
from tests.unit.tools.dashboard.test_dashboard import load_state, run_with_kill, with_hosts


@pytest.mark.parametrize(
    ("trainer", "loss_unit", "target_name"),
    [
        (None, "nats per token", "token"),  # older versions didn't record the trainer
        ("Trainer", "nats per token", "token"),
        ("DistillationTrainer", "", "token"),
        ("a script", "", "target"),
    ],
)
def test_units_depend_on_the_trainer(tmp_path: Path, trainer: str | None, loss_unit: str, target_name: str) -> None:
    events = run_with_kill().events
    write_run(tmp_path, with_trainer(events, trainer) if trainer else events)
    follower = RunFollower(tmp_path)
    while follower.fraction_read < 1:
        time.sleep(0.01)
    status = run_status(follower.state, events[-1]["t"])
    assert (status["loss_unit"], status["target_name"]) == (loss_unit, target_name)
    assert f" {'steps' if trainer == 'a script' else 'tokens'}/s" in StatusLine(follower).line(events[-1]["t"])


def incidents_shown(run_dir: Path) -> list[tuple[str, int, float]]:
    """Return the kind, group and gap of each incident on a run's dashboard."""
    follower = RunFollower(run_dir)
    eventually(lambda: follower.fraction_read == 1, "the events are read")
    return [(i["kind"], i["group"], i["gap_s"]) for i in RunView(follower).full_update(StepRange())["incidents"]]


def test_a_bucket_outage_explains_the_wait_and_is_an_incident(tmp_path: Path) -> None:
    run = FakeRounds()
    run.start(0)
    run.run(to=3).train()
    run.emit("bucket", 0, step=3, path="s3://bucket/run", why="denied")
    write_run(tmp_path / "during", run.events)
    run.t += 300
    status = run_status(load_state(tmp_path / "during"), run.t)
    assert status["state"] == "waiting" and "s3://bucket/run is unavailable" in status["why"]
    run.emit("bucket", 0, step=3, path="s3://bucket/run", why="")
    run.commit_round()
    write_run(tmp_path / "after", run.events)
    assert run_status(load_state(tmp_path / "after"), run.t)["state"] == "training"
    assert incidents_shown(tmp_path / "after") == [("bucket", 0, 302.0)]
    assert [(i.kind, i.gap_s) for i in audit(run.events).incidents] == [("bucket", 302.0)]


def test_watch_shows_no_length_for_a_stream_and_counts_groups_as_a_launcher_does(tmp_path: Path) -> None:
    run, progress = FakeRun(steps=OPEN_ENDED_STEPS + 2), Progress()
    run.start(0, 1, 100, 200)
    run.run(to=2)
    del run.life[1], run.held[1]  # its host is lost
    run.run(to=4)
    write_run(tmp_path, [event for event in run.events if event.get("group") != 200])  # and this one's are late
    for event in (event for event in run.events if event["group"] == 0):
        progress.add(event)
    follower = RunFollower(tmp_path)
    eventually(lambda: follower.fraction_read == 1, "the events")
    for line in (StatusLine(follower).line(run.t), progress.line(run.t)):
        assert "step 4/?  " in line and "groups 3 of 6 possible" in line, line


def test_watch_names_the_hosts_and_the_lost_time(tmp_path: Path) -> None:
    run = run_with_kill()
    write_run(tmp_path, with_hosts(run.events))
    follower = RunFollower(tmp_path)
    eventually(lambda: follower.fraction_read == 1, "the events")
    line = StatusLine(follower).line(run.t)
    assert "groups 3 of 6 possible" in line and line.endswith("lost to failures: 4.7 s  on node0, node1, node2"), line


def test_a_site_that_vanishes_is_gone_and_an_incident(tmp_path: Path) -> None:
    run = FakeRounds()
    run.start(0, 1, 2)
    run.run(to=3)
    del run.life[2], run.held[2]
    write_run(tmp_path, run.run(to=5).events)
    assert run_status(load_state(tmp_path), run.t)["groups"] == {"g0": "training", "g1": "training", "g2": "gone"}
    assert incidents_shown(tmp_path) == [("lost", 2, 2.0)]
    assert [(i.kind, i.group) for i in audit(run.events).incidents] == [("lost", 2)]


def test_other_sites_are_read_from_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_sync, "PART", 2000)
    here, there, store, events = tmp_path / "here", tmp_path / "there", str(tmp_path / "store"), killed_rounds()
    write_run(here, [{"v": 1, "t": 99.0, "kind": "launch", "store": store}])
    (here / "events/launch.1.jsonl").rename(here / "events/launch.0.jsonl")
    for part in (events[:30], events[30:]):
        for site in (here, there):
            write_run(site, [e for e in part if (e.get("group") == 0) == (site == here)])
            event_sync.upload_events(site, store)
        assert download_new_events(here) == ""
    copies, originals = (
        {f.name: f.read_bytes() for f in d.glob("*.jsonl")} for d in (here / "other_sites", there / "events")
    )
    assert copies == originals and load_state(here).timeline.groups() == [0, 1, 2]
    assert incidents_shown(here) == [(i.kind, i.group, i.gap_s) for i in audit(events).incidents] != []


# Watching a store ----------------------------------------------------------------------------------


def test_a_stored_checkpoint_counts_before_its_event_arrives(tmp_path: Path) -> None:
    host, store = tmp_path / "host", str(tmp_path / "store")
    write_run(host, run_with_kill().events)
    write_checkpoint(host, 15)
    event_sync.upload_events(host, store)
    CheckpointStore(store).send(host / "checkpoints/step-00000015", 15)
    status = StatusLine(RunFollower(tmp_path / "cache", store))
    eventually(lambda: "checkpoint 15  at risk: 5 steps" in status.line(time.time()), "the store is read")


@pytest.mark.parametrize("has_store", [False, True])
def test_a_later_training_is_followed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_store: bool) -> None:
    def wait_for(text: str) -> None:
        eventually(lambda: StatusLine(app.run).line(second.t).startswith(text), text)

    monkeypatch.setattr("outlast.tools.dashboard.other_sites.INTERVAL_S", 0.1)
    run_dir, store = tmp_path / "run", str(tmp_path / "store")
    first, second = FakeRun(), FakeRun(steps=900)
    first.emit("launch")
    first.start(0)
    write_run(run_dir, first.run(8).end())
    upload_events(run_dir, store)
    app = DashboardApp(tmp_path / "cache", store=store) if has_store else DashboardApp(run_dir)
    second.t = first.t
    wait_for("finishing  step 8/8")

    second.start(0)
    second.life[0] = second.events[0]["life"] = first.life[0] + training_suffix(2)
    write_run(run_dir / "trainings/2", second.events)
    upload_events(run_dir / "trainings/2", f"{store}/trainings/2")
    write_run(run_dir / "trainings/2", second.run(3).events[1:])
    write_run(run_dir, [{"v": 1, "t": second.t, "kind": "end", "code": 1, "reason": "out of memory"}])
    with contextlib.closing(EventLog(run_dir, "launch.1")) as events:
        StoreReporter(events, LaunchLog(run_dir, "launch.1"), lambda: store).report_end(1, has_trained=True)
    wait_for("[training 2]  failed  step 3/900")

    client = Client(app)
    eventually(lambda: client.get("/view?training=1").get_json()["now"]["state"] == "finished", "the first training")
    assert client.get("/view?training=3").status_code == 404
