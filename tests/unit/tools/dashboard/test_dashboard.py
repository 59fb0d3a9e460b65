"""Tests of the dashboard's data and access control, without a browser."""

import json
import socket
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fake_run import FakeRounds, FakeRun, pick, with_trainer, write_run
from werkzeug.test import Client

from outlast.audit import audit
from outlast.core.events import read_events, to_line
from outlast.errors import ConfigError
from outlast.launch.helpers.dashboard import DEFAULT_ADDRESS, listen_at, parse_address
from outlast.tools.dashboard.chart_data import StepRange, build_charts
from outlast.tools.dashboard.event_reader import EventChunkReader
from outlast.tools.dashboard.incidents import incidents_between
from outlast.tools.dashboard.run_model import RunState
from outlast.tools.dashboard.server import DashboardApp
from outlast.tools.dashboard.status import run_status
from outlast.tools.dashboard.step_series import StepSeries, downsample
from outlast.tools.dashboard.timeline import STATES, mark_stragglers


def run_with_kill() -> FakeRun:
    """Return a run of three groups, one of which is killed in mid-step and heals four steps later."""
    run = FakeRun(steps=30)
    run.start(0, 1, 2)
    run.run(10)
    run.compute(run.quorum(), at_most=1)
    run.kill(1)
    run.t += 0.2
    run.retry("g1: killed by SIGKILL")
    run.run(14)
    run.join(1, 0.5)
    return run.run(20)


def with_hosts(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the events of a run in which each group has its own host."""
    return [event | {"host": f"node{event['group']}"} if event["kind"] == "start" else event for event in events]


def load_state(run_dir: Path, order: int = 1) -> RunState:
    """Load a run's event files in name order, or in reverse if `order` is -1."""
    state = RunState()
    for source, lines, _ in sorted(EventChunkReader(run_dir).read(), key=lambda block: block[0], reverse=order < 0):
        state.add_lines(source, lines)
    return state


def states_of(view: dict[str, Any], group: str) -> list[str]:
    """Return the sequence of a group's states."""
    return [STATES[state] for state, _, _ in view["lanes"]["groups"][group]]


def test_the_order_of_the_files_does_not_matter(tmp_path: Path) -> None:
    run = run_with_kill()
    write_run(tmp_path, run.events)
    view = build_charts(load_state(tmp_path), StepRange(), run.t)
    assert view == build_charts(load_state(tmp_path, -1), StepRange(), run.t)
    assert view["curves"]["loss"][:2] == [[*range(1, 21)], [float(f"{5 / step:.6g}") for step in range(1, 21)]]
    assert states_of(view, "g1") == ["healing", "training", "gone", "healing", "training"]
    assert states_of(view, "g0") == ["healing", "training"]
    shares = view["lanes"]["shares"]
    assert {round(s, 2) for s in shares["g1"] if s is not None} == {0.0, 0.33}
    assert all(abs(sum(at) - 1) < 0.01 for at in zip(*shares.values(), strict=True) if None not in at)


def test_a_redone_step_credits_only_the_groups_of_its_last_attempt() -> None:
    series = StepSeries()
    series.put(1, attempt=1, t=10.0, metrics={}, counts={0: 3, 1: 3})
    series.put(1, attempt=2, t=20.0, metrics={}, counts={0: 6})
    shares = series.shares(series.between(1, 1), np.array([0.0, 30.0]))
    assert {group: share.tolist() for group, share in shares.items()} == {0: [1.0], 1: [0.0]}


def test_the_gradient_norm_is_plotted_where_it_is_finite(tmp_path: Path) -> None:
    run = run_with_kill()
    for event in (e for e in run.events if e["kind"] == "commit"):
        event["grad_norm"] = {2: None, 3: float("nan"), 4: float("inf")}.get(event["step"], float(event["step"]))
        if event["step"] == 5:
            del event["grad_norm"]
    write_run(tmp_path, run.events)
    steps, norms, smoothed = build_charts(load_state(tmp_path), StepRange(), run.t)["curves"]["grad_norm"]
    assert steps == norms == smoothed == [1, *range(6, 21)]


def test_a_gradient_spike_survives_downsampling() -> None:
    state = RunState()
    for step in range(1, 3001):
        state.steps.put(step, step, float(step), {"grad_norm": 90.0 if step == 1234 else 1.0}, {})
    steps, norms, _ = build_charts(state, StepRange(), 3001.0)["curves"]["grad_norm"]
    assert len(steps) < 3000 and max(norms) == 90.0


def test_events_are_followed_as_they_are_written(tmp_path: Path) -> None:
    events = run_with_kill().events
    write_run(tmp_path, events[:40])
    reader, state = EventChunkReader(tmp_path), RunState()
    file = tmp_path / "events" / "launch.1.jsonl"

    def follow() -> None:
        for source, lines, _ in reader.read():
            state.add_lines(source, lines)
        state.update_disruptions(0.0)

    follow()
    write_run(tmp_path, events[40:])
    half = json.dumps(pick(events, "died") | {"t": 1e3, "group": 0, "pid": 1}, separators=(",", ":"))
    with file.open("a") as f:
        f.write(half[:30])
        f.flush()
        follow()
        assert state.steps.last == 20 and len(state.disruptions) == 1
        f.write(half[30:] + "\n")
    follow()
    assert len(state.disruptions) == 2


def test_incident_costs_match_the_audit(tmp_path: Path) -> None:
    run = run_with_kill()
    write_run(tmp_path, run.events)
    state = load_state(tmp_path)
    state.update_disruptions(run.t)
    (kill,) = state.disruptions
    near = incidents_between(tmp_path, state.steps.time_before(kill.t, 3), run.t, kill)
    expected = audit(read_events(tmp_path)).incidents
    assert [asdict(i.incident) for i in near if i.incident.group == kill.group] == [asdict(i) for i in expected]


def test_a_heal_after_rejoining_is_shown_for_the_join_and_not_for_the_leave(tmp_path: Path) -> None:
    run = FakeRun(steps=30)
    run.start(0, 1)
    run.run(5)
    run.emit("leave", groups=[1])
    run.emit("exit", 1, code=143, step=5, reason="stopped as asked")
    del run.life[1], run.held[1]
    run.run(8)
    run.emit("join", groups=[1])
    run.join(1, 0.5)
    write_run(tmp_path, run.run(12).events)
    found = incidents_between(tmp_path, 0.0, run.t)
    assert [(i.incident.kind, i.incident.heal_s) for i in found] == [("leave", None), ("join", 0.5)]


def test_a_straggler_is_distinguished_from_a_healing_or_leaving_group() -> None:
    training, slow, healing, paused = map(STATES.index, ("training", "slow", "healing", "paused"))
    little, half = np.array([0.1] * 4), np.array([0.9] * 4)
    states = {0: [training] * 4, 1: [training] * 4, 2: [paused, training, training, 0]}
    mark_stragglers(states, {0: half, 1: little, 2: little})
    assert states == {0: [training] * 4, 1: [slow] * 4, 2: [paused, healing, healing, 0]}
    leaves = {0: [training] * 4, 1: [training, training, training, 0]}
    mark_stragglers(leaves, {0: half, 1: np.array([0.5, 0.5, 0.0, 0.0])})
    assert leaves[1] == [training, training, training, 0]


def test_a_spare_is_neither_slow_nor_healing(tmp_path: Path) -> None:
    run = FakeRun(units=2, steps=30)
    run.start(0, 1, 2)
    write_run(tmp_path, with_hosts(run.run(10).events))
    view = build_charts(state := load_state(tmp_path), StepRange(), run.t)
    assert states_of(view, "node1") == ["healing", "training"] and states_of(view, "node2") == ["healing", "spare"]
    status = run_status(state, run.t)
    assert (status["groups"]["g2"], status["spares"], status["max_groups"]) == ("training", ["g2"], 2)
    assert status["hosts"] == {"g0": "node0", "g1": "node1", "g2": "node2"}


def test_a_straggler_beside_a_spare_is_still_slow() -> None:
    training, slow, spare = map(STATES.index, ("training", "slow", "spare"))
    states = {group: [training] for group in range(3)}
    mark_stragglers(states, {0: np.array([0.0]), 1: np.array([0.1]), 2: np.array([0.9])}, max_groups=2)
    assert states == {0: [spare], 1: [slow], 2: [training]}


@pytest.mark.parametrize("step_s", [3, 100])
def test_the_rate_of_a_script_is_in_samples_however_long_a_step_takes(tmp_path: Path, step_s: int) -> None:
    run = FakeRun(units=step_s)
    run.start(0)
    run.emit("batch", 0, step=0, global_batch_size=6)
    write_run(tmp_path, with_trainer(run.run(3).events, "a script"))
    status = run_status(state := load_state(tmp_path), run.t)
    assert (status["rate"], status["rate_unit"]) == (pytest.approx(6 / step_s), "samples")
    assert build_charts(state, StepRange(), run.t)["curves"]["rate"][1] == [3.0] * 3, "each commit reports 2 s"


def test_downsampling_keeps_the_extremes() -> None:
    steps = np.arange(1, 1_000_001)
    losses = np.full(len(steps), 2.0)
    losses[[123_456, 765_432]] = 9.0, 0.5
    losses[5] = np.nan
    x, mean, low, high = downsample(steps, losses, 600)
    assert len(x) == 600 and x == sorted(x)
    assert (max(high), min(low)) == (9.0, 0.5) and mean[300] == 2.0
    assert downsample(steps[:5], losses[:5], 600) == [[1, 2, 3, 4, 5], *[[2.0] * 5] * 3]


def test_the_status_explains_why_a_run_is_waiting_or_over(tmp_path: Path) -> None:
    run = FakeRun(steps=30)
    run.emit("launch", groups=2)
    run.start(0, 1)
    run.run(10)
    write_run(tmp_path / "run", run.events)
    state = load_state(tmp_path / "run")
    now = run_status(state, run.t + 1)
    assert (now["state"], now["step"], now["steps"], now["groups"]) == (
        "training",
        10,
        30,
        dict.fromkeys(("g0", "g1"), "training"),
    )
    assert now["left_s"] == pytest.approx(20 * 3, rel=0.2)

    run.t += 5
    run.kill(1)
    run.retry("g1: killed by SIGKILL")
    write_run(tmp_path / "later", run.events)
    now = run_status(load_state(tmp_path / "later"), run.t + 60)
    assert (now["state"], now["why"]) == ("waiting", "g1: killed by SIGKILL, g1 is gone")

    assert build_charts(state, StepRange(), run.t + 1e6)["lanes"]["edges"][-1] < run.t, (
        "the run was killed with its launcher"
    )
    assert run_status(state, run.t + 1e6)["state"] == "silent"

    run.emit("end", code=143, reason="stopped as asked (SIGTERM)")
    write_run(tmp_path / "ended", run.events)
    now = run_status(load_state(tmp_path / "ended"), run.t + 1e6)
    assert (now["state"], now["why"], now["groups"]) == ("stopped", "stopped as asked (SIGTERM)", {})


def test_a_local_checkpoint_does_not_hide_a_store_outage(tmp_path: Path) -> None:
    run = FakeRun()
    run.start(0)

    def failures_after(action: str, **fields: Any) -> tuple[str, str]:
        run.t += 1
        run.events.clear()
        run.emit("checkpoint", 0, action=action, step=2, **{"path": "checkpoints/step-00000002", **fields})
        write_run(tmp_path, run.events)
        save = run_status(load_state(tmp_path), run.t)["save"]
        return save["failed"], save["store_failed"]

    assert failures_after("save") == ("", "")
    assert failures_after("fail", path="s3://bucket/run", why="denied", store=True) == ("", "denied")
    assert failures_after("save") == ("", "denied")
    assert failures_after("fail", why="disk full") == ("disk full", "denied")
    assert failures_after("store_recovered") == ("disk full", "")


def test_semi_synchronous_rounds_report_traffic_and_utilization(tmp_path: Path) -> None:
    run = FakeRounds()
    run.start(0, 1, 2)
    run.run(12)
    for event in run.events:
        if event["kind"] == "commit":
            event |= {"sent_bytes": 2000, "seconds": 4.0, "steps_seconds": 3.0}
    write_run(tmp_path, run.events)
    rounds = run_status(load_state(tmp_path), run.t)["rounds"]
    assert (rounds["sent_bytes"], rounds["computing"]) == (2000, 0.75)
    assert build_charts(load_state(tmp_path), StepRange(), run.t)["curves"]["grad_norm"] == [[], [], []]


# Access control ------------------------------------------------------------------------------------


def test_without_a_token_only_loopback_host_names_are_accepted(tmp_path: Path) -> None:
    write_run(tmp_path / "run", run_with_kill().events)
    (tmp_path / "secret").mkdir()
    client = Client(DashboardApp(tmp_path / "run"))

    def code(path: str, host: str = "localhost:6070", **kwargs: Any) -> int:
        return client.open(path, headers={"Host": host}, **kwargs).status_code

    assert [code("/view", host) for host in ("localhost", "127.0.0.1:1", "[::1]:6070", "a.localhost")] == [200] * 4
    assert [code("/view", host) for host in ("evil.example", "127.0.0.1.evil.example", "10.0.0.1", "")] == [403] * 4
    assert code("/view", method="POST") == 405
    assert [code(f"/view?run={name}") for name in ("secret", "..", "../run", "run/../run")] == [404] * 4
    assert code("/../steps.py") == code("/%2e%2e/steps.py") == code("/prompts?step=7") == 404
    policy = client.get("/", headers={"Host": "localhost"}).headers["Content-Security-Policy"]
    assert "script-src 'self';" in policy and "default-src 'none'" in policy and "unsafe" not in policy


def test_a_token_is_required_and_moved_to_a_cookie(tmp_path: Path) -> None:
    write_run(tmp_path / "run", run_with_kill().events)
    app, host = DashboardApp(tmp_path / "run", "s3cret"), {"Host": "node7:6070"}
    assert Client(app).get("/view", headers=host).status_code == 403
    assert Client(app).get("/?token=wrong", headers=host).status_code == 403
    client = Client(app)
    response = client.get("/?token=s3cret", headers=host)
    assert (response.status_code, response.headers["Location"]) == (302, "/")
    cookie = response.headers["Set-Cookie"]
    assert "HttpOnly" in cookie and "SameSite=Strict" in cookie
    assert client.get("/view", headers={"Host": "node7:6070", "Cookie": cookie.partition(";")[0]}).status_code == 200


def test_the_listen_address_is_parsed_and_a_busy_port_is_replaced() -> None:
    assert parse_address(DEFAULT_ADDRESS) == ("127.0.0.1", 6070)
    assert (parse_address("7000"), parse_address("[::1]:80")) == (("127.0.0.1", 7000), ("::1", 80))
    for wrong in ("127.0.0.1:99999", "http://localhost:1/", "localhost", "::1"):
        with pytest.raises(ConfigError, match="expected HOST:PORT"):
            parse_address(wrong)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        listener, token, address = listen_at(f"127.0.0.1:{taken.getsockname()[1]}")
        assert listener.getsockname()[1] != taken.getsockname()[1], "a port in use isn't an error"
        assert not token and address == f"http://127.0.0.1:{listener.getsockname()[1]}"
        listener.close()


# Watching a store ----------------------------------------------------------------------------------


def test_only_checkpoints_in_the_store_count_and_a_resume_goes_back_to_them(tmp_path: Path) -> None:
    run = FakeRun(steps=30)
    run.start(0)
    run.run(10).emit("checkpoint", 0, action="store", step=10, path="s3://bucket/run/checkpoints/step-00000010")
    run.run(20).emit("checkpoint", 0, action="save", step=20, path="checkpoints/step-00000020")
    write_run(tmp_path, run.run(25).events)
    status = run_status(load_state(tmp_path), run.t + 2)
    assert (status["step"], status["save"]["step"], status["at_risk"]["steps"]) == (25, 10, 15)
    assert status["step_age_s"] == pytest.approx(2, abs=1)

    redone = pick(run.events, "commit", step=11) | {"t": run.t + 600, "life": "b", "key": "again"}
    write_run(tmp_path, [redone])
    status = run_status(load_state(tmp_path), run.t + 601)
    assert (status["state"], status["step"], status["at_risk"]["steps"]) == ("training", 11, 1)


def test_a_store_is_late_and_its_outage_is_no_dead_run(tmp_path: Path) -> None:
    run, state = run_with_kill(), RunState("s3://bucket/run")
    assert run_status(state, run.t)["why"] == "no events in s3://bucket/run yet"
    write_run(tmp_path, run.events)
    for source, lines, _ in EventChunkReader(tmp_path).read():
        state.add_lines(source, lines)
    for age_s, unreachable_s, expected in (
        (40, 0, "training"),
        (90, 0, "waiting"),
        (600, 0, "silent"),
        (600, 590, "unknown"),
    ):
        state.downloaded_at = run.t + age_s - unreachable_s
        assert run_status(state, run.t + age_s)["state"] == expected


def test_a_host_that_vanished_does_not_hide_how_its_successor_ended() -> None:
    def add(source: str, t: float, kind: str, **fields: Any) -> None:
        state.add_lines(source, [to_line({"v": 1, "t": t, "kind": kind, **fields}).encode()])

    state = RunState()
    add("launch.a", 1, "launch")
    add("g0.a", 2, "unit", group=0, life="g0:a")
    add("launch.b", 10, "launch")
    add("launch.b", 20, "end", code=143, reason="stopped as asked")
    assert run_status(state, 21)["state"] == "stopped"
    add("g0.a", 15, "unit", group=0, life="g0:a")
    assert state.end is None, "the first host is alive after all"


def test_each_host_has_a_row_that_ends_with_it(tmp_path: Path) -> None:
    run = FakeRun(steps=100)
    for host, steps in (("first", 5), ("broken", 0), ("last", 5)):
        run.start(0, step=run.step)
        run.events[-1]["host"] = host
        run.t += 2
        run.run(run.step + steps).kill(0, chaos=False)
        run.t += 20
    write_run(tmp_path, run.events)
    view = build_charts(load_state(tmp_path), StepRange(), run.t)
    assert states_of(view, "first") == states_of(view, "last") == ["healing", "training", "gone"]
    assert states_of(view, "broken") == ["gone"]
    rows = view["lanes"]["groups"]
    assert rows["first"][-1][2] < rows["broken"][0][1]
