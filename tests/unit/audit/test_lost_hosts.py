"""The audit and the dashboard on what a pool of hosts leaves in its store: late, partial and with unequal clocks."""

from collections.abc import Callable
from pathlib import Path
from threading import Lock
from types import SimpleNamespace
from typing import cast

import pytest
from fake_run import Event, FakeRun, pick, write_run

from outlast.audit.event_source import open_run
from outlast.audit.verdict import Audit, audit, audit_run, compare
from outlast.core.events import SILENCE_S
from outlast.core.store.event_sync import upload_events
from outlast.tools.dashboard.command import StatusLine
from outlast.tools.dashboard.event_reader import EventChunkReader
from outlast.tools.dashboard.other_sites import download_new_events
from outlast.tools.dashboard.run_model import RunFollower, RunState
from outlast.tools.dashboard.status import run_status
from tests.unit.tools.dashboard.test_dashboard import load_state

Found = list[tuple[str, int | None]]


def pool(groups: int = 3) -> FakeRun:
    run = FakeRun(steps=20)
    run.start(*range(groups))
    return run.run(5)


def vanish(run: FakeRun, *groups: int, uploaded_step: int = 20) -> dict[int, str]:
    """Remove groups without an event, along with the events of steps that they haven't uploaded."""
    lives = {group: run.life.pop(group) for group in groups}
    run.held = {group: set() for group in run.life}
    run.events = [e for e in run.events if e.get("life") not in lives.values() or e["step"] <= uploaded_step]
    return lives


def all_lost_and_resumed() -> tuple[list[Event], Found]:
    run = pool(2).run(10)
    vanish(run, 0)
    vanish(run, 1, uploaded_step=-1)
    run.t += 10
    run.start(2, step=4)
    run.step = 4
    return run.run(20).end(), [("lost", 0), ("lost", 1)]


def rolled_back() -> tuple[list[Event], Found]:
    run = pool(2)
    for group in (0, 1):
        run.emit("undo", group, step=2, machine="rollback:1", cause="the groups diverged")
    run.t += 1
    for group in (0, 1):
        run.kill(group, chaos=False)
    run.start(0, 1, step=2)
    run.step = 2
    return run.run(20).end(), [("rollback", None)]


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTLAST_CACHE", str(tmp_path / "cache"))


def read(tmp_path: Path, events: list[Event]) -> tuple[Audit, RunFollower]:
    """Upload events to a store, and return its audit and its dashboard."""
    write_run(tmp_path / "host", events)
    upload_events(tmp_path / "host", store := str(tmp_path / "store"))
    download_new_events(watch := tmp_path / "watch", store)
    state = RunState(store)
    for source, lines, _ in EventChunkReader(watch).read():
        state.add_lines(source, lines)
    follower = SimpleNamespace(run_dir=watch, state=state, lock=Lock(), version=1, fraction_read=1)  # has no threads
    with open_run(store) as recorded:
        return audit_run(recorded), cast("RunFollower", follower)


@pytest.mark.parametrize(("scenario", "steps"), [(all_lost_and_resumed, 6), (rolled_back, 3)])
def test_steps_that_were_trained_again_are_counted(
    tmp_path: Path, scenario: Callable[[], tuple[list[Event], Found]], steps: int
) -> None:
    report, _ = read(tmp_path, scenario()[0])
    assert report.redone_units == sum(i.redone_units or 0 for i in report.incidents) == 6 * steps


def test_a_lighthouse_that_moves_explains_a_retry(tmp_path: Path) -> None:
    run = pool()
    run.t += 3
    run.retry()
    run.emit("lighthouse", action="start", pid=9, address="x")
    run.t += 1
    assert [(i.kind, i.group) for i in read(tmp_path, run.run(20).end())[0].incidents] == [("lighthouse", None)]


@pytest.mark.parametrize("has_heartbeats", [True, False])
def test_silence_is_a_loss_if_the_launcher_was_reporting(tmp_path: Path, has_heartbeats: bool) -> None:
    run = pool(2).run(10)
    if has_heartbeats:
        run.emit("alive")
    report, dashboard = read(tmp_path, run.events)
    assert [(i.kind, i.step) for i in report.incidents] == [("lost", 11)] * 2 * has_heartbeats
    assert "and up to 0:20 unreported" in StatusLine(dashboard).line(run.t + 600)
    for age_s, state in ((SILENCE_S - 1, "training"), (SILENCE_S + 1, "silent" if has_heartbeats else "training")):
        dashboard.state.downloaded_at = run.t + age_s
        assert run_status(dashboard.state, run.t + age_s)["state"] == state


@pytest.mark.parametrize("salt", [0.0, 1e-9])
def test_missing_events_neither_make_nor_hide_a_difference(tmp_path: Path, salt: float) -> None:
    run = pool()
    run.salt = salt
    vanish(run.run(10), 1, uploaded_step=2)
    comparison = compare(read(tmp_path, run.run(20).end())[0], audit(pool().run(20).end()))
    found = comparison.difference and (comparison.difference.step, comparison.difference.field)
    assert found == ((6, "loss") if salt else None)


@pytest.mark.parametrize("last_step", [4, 20])
@pytest.mark.parametrize("is_requested", [False, True])
def test_a_rollback_costs_all_discarded_steps_and_no_other_incident_does(is_requested: bool, last_step: int) -> None:
    run = pool(2)
    run.compute(run.quorum(), at_most=1)
    run.kill(1)
    run.run(8).t += 1
    if is_requested:  # with `load_step`, the next process logs the rollback
        run.emit("exit", 0, code=143, step=8)
        run.t += 1
        run.life[0] = "life3"
    run.emit("undo", 0, step=2, machine="rollback:1", cause="a cause")
    run.t += 1
    run.start(0, step=2)
    run.step = 2
    report = audit(run.run(last_step).end())
    assert {i.kind: i.redone_units for i in report.incidents if i.redone_units} == {"kill": 1, "rollback": 6 * 6}
    assert report.redone_units == 1 + 6 * 6


def preempted(reason_code: str = "preemption") -> FakeRun:
    """Return a run whose two groups were stopped after step 5, which the second has reported a little later."""
    run = pool(2)
    run.emit("stop", members=[run.name(0), run.name(1)], signal="SIGTERM", reason_code=reason_code)
    pick(run.events, "commit", group=1, step=5)["t"] += 0.5
    run.t += 0.5
    for group in (0, 1):
        run.emit("exit", group, code=143, step=5)
    return run


@pytest.mark.parametrize(("reason_code", "stopped_by"), [("preemption", "preemption"), ("other", "SIGTERM")])
def test_a_stop_of_all_groups_has_its_cause_and_its_gap(reason_code: str, stopped_by: str) -> None:
    run = preempted(reason_code)
    run.t += 600
    run.start(0, 1, step=5)
    found = [(i.kind, i.stopped_by, i.gap_s) for i in audit(run.run(20).end()).incidents]
    assert found == [("leave", stopped_by, 600 + 3)] * 2


@pytest.mark.parametrize(("rejoins", "kinds"), [(False, ["leave"]), (True, ["leave", "join", "crash"])])
def test_a_group_without_events_that_is_killed_has_crashed_unless_it_was_leaving(
    rejoins: bool, kinds: list[str]
) -> None:
    run = pool(1).run(6)
    run.emit("leave", groups=[1])
    run.t += 1
    if rejoins:
        run.emit("join", groups=[1])
        run.t += 1
    run.emit("died", group=1, pid=999, code=-9, restart_in=1.0, reason="killed")
    assert [incident.kind for incident in audit(run.run(8).end()).incidents] == kinds


@pytest.mark.parametrize(("is_lost", "kinds"), [(False, []), (True, ["crash"])])
def test_a_restart_that_loads_the_previous_leaders_checkpoint_is_no_crash(
    tmp_path: Path, is_lost: bool, kinds: list[str]
) -> None:
    run = pool(1)
    run.emit("handover", 0, step=5, lacks="best", is_lost=is_lost)
    run.emit("exit", 0, code=1, step=5, reason="")
    run.emit("died", group=0, pid=1, code=1, restart_in=0.0, reason="")
    run.t += 1
    run.start(0, step=5)
    write_run(tmp_path, run.run(20).end())
    assert [incident.kind for incident in audit(run.events).incidents] == kinds
    state = load_state(tmp_path)
    state.update_disruptions(run.t)
    assert [disruption.kind for disruption in state.disruptions] == kinds
