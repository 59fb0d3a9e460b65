"""The audit and the dashboard on what a pool of hosts leaves in its store: late, partial and with unequal clocks."""

from collections.abc import Callable
from pathlib import Path

import pytest
from fake_run import Event, FakeRun

from outlast.tools.dashboard.chart_data import RunView, StepRange
from tests.unit.audit.test_lost_hosts import Found, all_lost_and_resumed, pool, read, rolled_back, vanish
from tests.unit.audit.test_lost_hosts import cache as cache


def come_back(run: FakeRun, lives: dict[int, str]) -> None:
    for group, life in lives.items():
        run.life[group], run.held[group] = life, set()
        run.emit("heal", group, step=run.step, seconds=0.5)


def healthy_and_late() -> tuple[list[Event], Found]:
    run = pool().run(10)
    vanish(run, 1, uploaded_step=2)
    vanish(run, 2, uploaded_step=-1)
    return run.events, []


def still_healing() -> tuple[list[Event], Found]:
    run = pool(2)
    run.start(2)
    vanish(run, 2)
    return run.run(10).events, []


def exits_not_uploaded_yet() -> tuple[list[Event], Found]:
    run = pool().run(20)
    vanish(run, 1, 2)
    run.quorum()
    return run.end(), []


def lost_with_all_its_events() -> tuple[list[Event], Found]:
    run = pool()
    vanish(run, 1, uploaded_step=-1)
    run.retry()
    return run.run(20).end(), [("lost", 1)]


def lost_before_its_first_commit() -> tuple[list[Event], Found]:
    run = pool(2)
    run.join(2, 0.5)
    run.quorum()
    vanish(run, 2, uploaded_step=-1)
    run.t += 1
    run.retry()
    return run.run(20).end(), [("lost", 2)]


def lost_and_its_number_reused() -> tuple[list[Event], Found]:
    run = pool()
    vanish(run, 1, uploaded_step=2)
    run.run(10).join(1, 0.5)
    return run.run(20).end(), [("lost", 1)]


def frozen_twice() -> tuple[list[Event], Found]:
    run = pool()
    for step in (8, 15):
        lives = vanish(run, 1)
        come_back(run.run(step), lives)
        run.run(step + 3)
    return run.run(20).end(), [("lost", 1), ("lost", 1)]


def woken_after_the_end() -> tuple[list[Event], Found]:
    run = pool()
    lives = vanish(run, 1)
    run.run(20).end()
    run.life = lives
    run.emit("exit", 1, code=1, step=5)
    run.emit("died", group=1, pid=2, code=1, restart_in=0.0, reason="a checkpoint is newer")
    return run.events, [("lost", 1)]


def stopped() -> tuple[list[Event], Found]:
    run = pool()
    run.emit("exit", 1, code=143, step=5)
    vanish(run, 1)
    return run.run(20).end(), [("leave", 1)]


def cut_off_from_everything() -> tuple[list[Event], Found]:
    run = pool()
    began, others = run.t, vanish(run, 1, 2)
    run.run(6).emit("checkpoint", 0, action="fail", step=0, path="s3://b", why="timeout", store=True)
    alone = vanish(run, 0)
    run.life, run.held, run.step, run.t = others, {1: set(), 2: set()}, 5, began + 4
    come_back(run.run(10), alone)
    return run.run(20).end(), [("lost", 0)]


def frozen_with_the_lighthouse() -> tuple[list[Event], Found]:
    run = pool()
    frozen, slower = vanish(run, 0), vanish(run, 1)
    run.t += 10
    run.emit("lighthouse", action="start", pid=9, address="x")
    come_back(run.run(6), slower)
    survivors = vanish(run.run(15), 1, 2)
    run.life, run.held, run.step = frozen, {0: set()}, 5
    alone = vanish(run.run(6), 0)  # it wakes with its own lighthouse
    run.life, run.held, run.step = survivors, {1: set(), 2: set()}, 15
    come_back(run, alone)
    return run.run(20).end(), [("lost", 0)]


def bucket_outage() -> tuple[list[Event], Found]:
    run = pool()
    for fields in ({"action": "fail", "store": True, "why": "timeout"},) * 2 + ({"action": "store_recovered"},):
        for group in run.life:
            run.run(run.step + 1).emit("checkpoint", group, step=0, path="s3://b", **fields)
    return run.run(20).end(), [("bucket", None)]


def all_lost_and_resuming() -> tuple[list[Event], Found]:
    run = pool(2).run(10)
    vanish(run, 0, 1)
    run.t += 100
    run.start(2, 3, step=4)
    run.step = 4
    run.run(7)
    vanish(run, 2, uploaded_step=5)  # only late
    return run.events, [("lost", 0), ("lost", 1)]


def replaced_while_alone() -> tuple[list[Event], Found]:
    run = pool(1).run(10)
    lives = vanish(run, 0)
    run.t += 100
    run.start(2, step=4)
    run.step = 4
    run.run(20).end()
    run.life = lives
    run.emit("exit", 0, code=0, step=10)
    return run.events, [("lost", 0)]


def frozen_while_it_heals_another() -> tuple[list[Event], Found]:
    run = pool(1)
    run.start(2)
    run.emit("heal", 2, step=5, seconds=0.5)
    lives = vanish(run, 0)
    run.run(20).end()
    run.life = lives
    run.emit("exit", 0, code=0, step=5)
    return run.events, [("lost", 0)]


def cut_off_with_the_lighthouse() -> tuple[list[Event], Found]:
    run = pool(2)
    others = vanish(run, 0)
    alone = vanish(run.run(6), 1)
    run.life, run.held, run.step, run.t = others, {0: set()}, 5, run.t + 3
    run.emit("lighthouse", action="start", pid=9, address="x", first=0)
    come_back(run.run(10), alone)
    return run.run(20).end(), [("lost", 1)]


@pytest.mark.parametrize("skew_s", [0, 25, -25])
@pytest.mark.parametrize(
    "scenario",
    [
        *(healthy_and_late, still_healing, exits_not_uploaded_yet, lost_with_all_its_events),
        *(lost_before_its_first_commit, lost_and_its_number_reused, frozen_twice, woken_after_the_end, stopped),
        *(cut_off_from_everything, bucket_outage, all_lost_and_resuming, all_lost_and_resumed, rolled_back),
        *(frozen_with_the_lighthouse, cut_off_with_the_lighthouse, replaced_while_alone, frozen_while_it_heals_another),
    ],
)
def test_each_fault_is_one_incident_for_all_readers(
    tmp_path: Path, scenario: Callable[[], tuple[list[Event], Found]], skew_s: float
) -> None:
    events, expected = scenario()
    if scenario not in (bucket_outage, cut_off_from_everything, cut_off_with_the_lighthouse):  # matched by time
        events = [e | {"t": e["t"] + skew_s} if e.get("group") == 1 else e for e in events]
    report, dashboard = read(tmp_path, events)
    assert report.broken == ()
    assert sorted((i.kind, i.group) for i in report.incidents) == expected
    shown = RunView(dashboard).full_update(StepRange())["incidents"]
    assert sorted((i["kind"], i["group"]) for i in shown) == expected
