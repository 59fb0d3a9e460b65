"""What `outlast watch` and the dashboard say about evaluations, preemptions, stalls and the end of a script."""

from pathlib import Path
from typing import Any

import pytest
from fake_run import FakeRun, pick

from outlast.tools.dashboard.chart_data import RunView, StepRange, build_charts
from outlast.tools.dashboard.command import StatusLine
from tests.unit.audit.test_lost_hosts import pool, preempted, read, vanish
from tests.unit.tools.dashboard.test_dashboard import states_of, with_hosts


def status_line(tmp_path: Path, run: FakeRun, age_s: float = 0.0) -> str:
    follower = read(tmp_path, run.events)[1]
    follower.state.downloaded_at = run.t + age_s
    return StatusLine(follower).line(run.t + age_s)


def incidents(tmp_path: Path, run: FakeRun, *fields: str) -> list[tuple[Any, ...]]:
    view = RunView(read(tmp_path, with_hosts(run.events))[1]).full_update(StepRange())
    return [tuple(incident[field] for field in fields) for incident in view["incidents"]]


@pytest.mark.parametrize(("monitor", "best"), [("", "0.2500 at step 8"), ("f1", "f1 0.9000 at step 6")])
def test_the_best_step_is_that_of_the_monitored_metric(tmp_path: Path, monitor: str, best: str) -> None:
    run = pool(1)
    for step, loss, f1 in ((6, None, 0.9), (8, 0.25, 0.9), (10, 0.5, 0.7), (12, 0.1, 1.0)):
        values = {"f1": f1, "dev/loss": loss}
        run.run(step).emit("evaluation", 0, step=step, values=values, monitor=monitor, greater_is_better=True)
    run.step = 10  # the last evaluation is lost with its step
    run.start(0, step=10)
    assert f"dev/loss 0.5000 (best {best})" in status_line(tmp_path, run.run(11))


def test_a_preemption_is_shown_before_a_new_host_has_started(tmp_path: Path) -> None:
    run = preempted()
    run.events.insert(0, {"v": 1, "t": 99.0, "kind": "launch"})
    run.emit("end", code=143, reason="any words", reason_code="preemption")
    assert status_line(tmp_path / "line", run).startswith("preempted  step 5/20")
    assert incidents(tmp_path, run, "stopped_by", "host") == [("preemption", "node0"), ("preemption", "node1")]


def test_a_host_without_events_is_named_by_its_peer(tmp_path: Path) -> None:
    run = pool(2)
    hosts = {run.name(0): "node0", run.name(1): "spot"}
    run.emit("quorum", 0, step=6, members=dict.fromkeys(hosts), hosts=hosts)
    vanish(run.run(8), 1, uploaded_step=-1)
    assert incidents(tmp_path, run.run(12), "kind", "host") == [("lost", "spot")]


def test_each_stall_is_listed_once_with_its_length(tmp_path: Path) -> None:
    run = pool(1)  # a step takes 6 s
    run.t += 100
    run.run(8).t += 200
    run.emit("validation", 0, step=8, loss=1.0)
    vanish(run.run(19), 0)
    run.t, run.step = run.t + 300, 10
    run.start(0, step=10)
    for step, seconds in ((6, 106), (9, 206)):
        pick(run.events, "commit", step=step)["seconds"] = seconds
    run.run(20).end()
    assert incidents(tmp_path, run, "kind", "step", "gap_s") == [("stall", 6, 106), ("lost", 20, 306)]


@pytest.mark.parametrize(("age_s", "state"), [(10, "finishing"), (90, "silent")])
def test_the_last_step_is_not_the_end_of_a_script(tmp_path: Path, age_s: int, state: str) -> None:
    run = FakeRun()
    run.emit("launch")
    run.start(0)
    run.run(8).end()
    run.emit("alive")
    assert status_line(tmp_path, run, age_s).startswith(f"{state}  step 8/8")


def test_the_lost_time_includes_a_stall_that_goes_on(tmp_path: Path) -> None:
    run = preempted()
    run.events.insert(0, {"v": 1, "t": 99.0, "kind": "launch"})
    run.emit("end", code=143, reason="any words", reason_code="preemption")
    assert "lost to failures: 1:00:" in status_line(tmp_path, run, age_s=3610)


def test_a_preempted_host_that_is_saving_is_not_slow(tmp_path: Path) -> None:
    run = pool(2)
    run.emit("stop", members=[run.name(1)], signal="SIGTERM", reason_code="preemption")
    life = vanish(run, 1)[1]
    run.run(12).events.append({"v": 1, "t": run.t, "kind": "times", "group": 1, "life": life, "phases": {}})
    state = read(tmp_path, run.events)[1].state
    assert "slow" not in states_of(build_charts(state, StepRange(), run.t), "g1")


def test_a_run_that_has_finished_before_its_planned_step_is_complete(tmp_path: Path) -> None:
    run = FakeRun(steps=28)
    run.emit("launch")
    run.start(0)
    run.run(25).end()
    run.emit("end", code=0, reason="finished")
    assert status_line(tmp_path, run).startswith("finished  step 25/25")
