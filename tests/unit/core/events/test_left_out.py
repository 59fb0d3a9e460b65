"""What the readers of events make of a host that is left out: they name it, and don't take it for a fault."""

import json
import time
from pathlib import Path

import pytest
from fake_run import Event, FakeRun, write_run

from outlast.audit import audit
from outlast.cli import main
from outlast.core.events.left_out import LeftOutGroups
from outlast.core.store.event_sync import upload_events
from outlast.launch.console.phase_times import PhaseTimes
from outlast.launch.console.screen import Progress
from outlast.tools.alerts.rules import AlertRules
from outlast.tools.dashboard.status import LEFT_OUT_SILENT_S, run_status
from tests.unit.tools.dashboard.test_dashboard import load_state

REASON = "slowpoke is left out: it sends 5 Mbit/s"
STEPS_PER_VISIT = 20
"""One minute, since two groups need 3 s for a step."""


class Pool(FakeRun):
    """Three groups, of which g2 is on the host `slowpoke`, and is left out after three steps or from its start."""

    def __init__(self, has_trained: bool = True, began: float = 100.0) -> None:
        super().__init__(steps=1000)
        self.t = began
        self.start(0, 1)
        if has_trained:
            self.start(2)
        self.run(to=3)
        if not has_trained:
            self.start(2)
        for start in (event for event in self.events if event["kind"] == "start"):
            start["host"] = "slowpoke" if start["group"] == 2 else "fast"
        self._visit()
        del self.held[2]
        self._report("left_out", reason=REASON, follows=has_trained)
        self._follows = has_trained

    def _report(self, kind: str, **fields: object) -> None:
        for writer in (0, 2):
            self.t += 0.01
            self.emit(kind, writer, step=self.step, member=self.name(2), host="slowpoke", **fields)

    def _visit(self) -> None:
        members = {self.name(group): [self.step, ""] for group in self.life}
        hosts = dict.fromkeys(members, "fast") | {self.name(2): "slowpoke"}
        for group in self.life:
            self.emit("quorum", group, step=self.step + 1, key="visit", members=members, hosts=hosts, seconds=0.01)

    def wait(self, minutes: int) -> "Pool":
        for _ in range(minutes):
            self.run(to=self.step + STEPS_PER_VISIT)
            self._visit()
            if self._follows:
                self.emit("heal", 2, step=self.step, seconds=1.0, following=True)
        return self

    def take_back(self) -> "Pool":
        self._report("taken_back")
        self.emit("heal", 2, step=self.step, seconds=1.0, following=True)
        self.held[2] = set()
        self.run(to=self.step + 3)
        return self

    def events_of(self, *groups: int) -> list[Event]:
        return [event for event in self.events if event.get("group") in groups]


def test_reports_of_several_writers_are_merged_in_any_order() -> None:
    reports = [(10, True), (12, True), (50, True), (100, False), (102, False), (200, True)]
    for order in (reports, reports[::-1]):
        groups = LeftOutGroups()
        for t, is_left_out in order:
            groups.report("g2:a", t, is_left_out)
        assert groups.periods["g2:a"] == [(10, 100), (200, float("inf"))]
        assert "g2:a" in groups and "g0:b" not in groups


@pytest.mark.parametrize("has_trained", [True, False])
@pytest.mark.parametrize("returns", [True, False])
def test_the_audit_finds_no_incident(has_trained: bool, returns: bool) -> None:
    pool = Pool(has_trained).wait(3)
    if returns:
        pool.take_back()
    report = audit(pool.events)
    assert report.incidents == () and report.broken == ()


def test_a_failure_meanwhile_is_found_and_measured_by_the_groups_that_train() -> None:
    pool = Pool().wait(1)
    pool.run(to=pool.step + 2)
    pool.kill(1)
    pool.wait(1).take_back()
    (incident,) = audit(pool.events).incidents
    assert (incident.kind, incident.group) == ("kill", 1) and incident.gap_s and incident.gap_s < 10


@pytest.mark.parametrize("has_trained", [True, False])
@pytest.mark.parametrize("groups", [(0, 1, 2), (0,), (2,)], ids=["all", "leader", "left out"])
def test_the_dashboard_names_the_host_and_counts_no_loss(tmp_path: Path, has_trained: bool, groups: tuple[int]) -> None:
    pool = Pool(has_trained).wait(8)
    write_run(tmp_path / "out", pool.events_of(*groups))
    status = run_status(state := load_state(tmp_path / "out"), pool.t)
    assert status["left_out"] == [{"host": "slowpoke", "reason": REASON}]
    assert status["state"] == ("waiting" if groups == (2,) else "training")
    assert status["members"] == ["g0", "g1"] and "slowpoke" in status["live_hosts"]
    assert status["groups"].get("g2", "spare") == "spare"
    assert not state.disruptions and not status["lost_s"]

    write_run(tmp_path / "back", pool.take_back().events_of(*groups))
    status = run_status(load_state(tmp_path / "back"), pool.t)
    assert not status["left_out"] and status["members"] == ["g0", "g1", "g2"]


@pytest.mark.parametrize("end", ["exit", "kill", "silence"])
def test_a_host_is_no_longer_named_once_it_has_ended(tmp_path: Path, end: str) -> None:
    pool = Pool().wait(1)
    if end == "exit":
        pool.emit("exit", 2, code=143, step=pool.step, reason="stopped")
    elif end == "kill":
        pool.held[2] = set()
        pool.kill(2)
    pool.run(to=pool.step + (int(LEFT_OUT_SILENT_S) if end == "silence" else 1))
    write_run(tmp_path, pool.events)
    status = run_status(load_state(tmp_path), pool.t)
    assert status["state"] == "training" and not status["left_out"]


@pytest.mark.parametrize("place", ["run", "store"])
def test_status_gives_the_reason_from_the_leader_alone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], place: str
) -> None:
    pool = Pool(began=time.time() - 550).wait(8)
    pool.run(to=pool.step + STEPS_PER_VISIT)  # so that the last visit isn't among the last quorums
    write_run(tmp_path / "run", pool.events_of(0))
    upload_events(tmp_path / "run", str(tmp_path / "store"))
    main(["status", str(tmp_path / place)])
    assert f"left out {REASON}" in " ".join(capsys.readouterr().out.split())
    main(["status", str(tmp_path / place), "--json"])
    assert json.loads(capsys.readouterr().out)["left_out"] == [{"host": "slowpoke", "reason": REASON}]


def test_only_the_host_itself_alerts_once_and_its_wait_is_no_stall() -> None:
    pool = Pool().wait(5)
    leader, own = AlertRules(60, 0, 100.0), AlertRules(60, 0, 100.0)
    assert not [alert for event in pool.events_of(0) for alert in leader.on_event(event)]
    (alert,) = (alert for event in pool.events_of(2) for alert in own.on_event(event))
    assert (alert.cause, alert.text, alert.needs_you) == ("left out", REASON, True)
    assert not [*own.on_tick(pool.t)]

    num_seen = len(pool.events_of(2))
    events = pool.take_back().events_of(2)[num_seen:]
    (alert,) = (alert for event in events for alert in (*own.on_event(event), *own.on_tick(event["t"])))
    assert (alert.cause, alert.needs_you) == ("left out", False)
    assert [alert.cause for alert in own.on_tick(pool.t + 61)] == ["stalled"]


def test_a_shared_run_directory_still_shows_a_stall_of_the_others() -> None:
    pool, rules = Pool(), AlertRules(60, 0, 100.0)
    assert [alert.cause for event in pool.events for alert in rules.on_event(event)] == ["left out"]
    assert [alert.cause for alert in rules.on_tick(pool.t + 61)] == ["stalled"]


@pytest.mark.parametrize("has_trained", [True, False])
def test_the_launcher_shows_no_incident_warning_or_lost_time(has_trained: bool) -> None:
    pool, warnings = Pool(has_trained).wait(3), list[str]()
    progress = Progress(warnings.append)
    for event in [{"kind": "launch", "t": 0.0, "groups": 3}, *pool.events]:
        progress.add(event)
    line = progress.line(pool.t)
    assert "groups 2/3" in line and "left out: g2" in line and "last:" not in line
    assert progress.members == {0, 1} and not warnings and not progress.time_account.lost_s


def test_the_time_for_which_a_group_is_left_out_belongs_to_no_phase() -> None:
    writer = {"group": 2, "life": "a", "member": "g2:a"}
    events = [
        {"kind": "times", "phases": {"computing": 9.0, "exchanging": 1.0}},
        {"kind": "left_out"},
        {"kind": "times", "phases": {"computing": 9.0, "exchanging": 500.0}},
        {"kind": "taken_back"},
        {"kind": "times", "phases": {"computing": 9.0, "exchanging": 1000.0}},
        {"kind": "times", "phases": {"computing": 18.0, "exchanging": 1001.0}},
    ]
    assert PhaseTimes(writer | event for event in events).seconds() == {"computing": 18.0, "exchanging": 2.0}
