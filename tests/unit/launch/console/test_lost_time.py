"""The time lost to failures. In each run, the launcher and the dashboard must find the same."""

from pathlib import Path

import pytest
from fake_run import FakeRun, write_run

from outlast.launch.console.screen import Progress
from outlast.tools.dashboard.status import run_status
from tests.unit.tools.dashboard.test_dashboard import load_state


def lost_time_s(run: FakeRun, run_dir: Path) -> float:
    """Return a run's lost time according to the dashboard, after checking that a launcher agrees."""
    progress = Progress()
    for event in run.events:
        progress.add(event)
    write_run(run_dir, run.events)
    lost_s = run_status(load_state(run_dir, order=-1), run.t)["lost_s"]
    assert progress.time_account.lost_s == pytest.approx(lost_s)
    return lost_s


def five_steps(num_groups: int, units: int = 6) -> FakeRun:
    """Return a run after five steps without a failure. Each microbatch takes 1 s."""
    run = FakeRun(units=units, steps=100)
    run.start(*range(num_groups))
    return run.run(5)


def test_the_loss_is_the_delay_against_an_undisturbed_run(tmp_path: Path) -> None:
    run = five_steps(3)
    for first, second in ((0, 1), (2, 1)):  # the second kill comes before the first group is back
        run.kill(first)
        run.t += 0.5
        run.retry()
        run.run(run.step + 3).kill(second)
        run.run(run.step + 2).join(first, 0.25)
        run.run(run.step + 1).join(second, 0.25)
        run.run(run.step + 4)
    assert lost_time_s(run, tmp_path) == pytest.approx(run.t - five_steps(3).run(run.step).t)


def test_a_group_that_stays_away_keeps_costing_time(tmp_path: Path) -> None:
    run = five_steps(2)
    run.kill(1)
    assert lost_time_s(run.run(15), tmp_path) == 10 * 3


def test_a_lost_spare_costs_only_the_stall(tmp_path: Path) -> None:
    run = five_steps(3, units=2)
    run.kill(2)
    run.t += 0.5
    run.run(8).t += 60  # an evaluation
    assert lost_time_s(run.run(10), tmp_path) == 0.5


def test_a_retry_counts_although_no_group_is_lost(tmp_path: Path) -> None:
    run = five_steps(2)
    run.retry("the lighthouse is gone")
    run.t += 7
    assert lost_time_s(run.run(10), tmp_path) == 7


@pytest.mark.parametrize(
    ("end", "expected_s"),
    [
        ({}, 600 + 2 * 6),
        ({"reason": "any words", "reason_code": "preemption"}, 600 + 2 * 6),
        ({"reason": "no preemption notice", "reason_code": "other"}, 0),
        ({"reason": "stopped as asked (preemption notice)"}, 600 + 2 * 6),  # as 0.4.0 wrote it
        ({"reason": "stopped as asked (SIGINT)"}, 0),
    ],
)
def test_a_resume_costs_the_wait_and_the_repeated_steps(tmp_path: Path, end: dict[str, str], expected_s: int) -> None:
    run = five_steps(1)
    if end:
        run.emit("end", code=143, **end)
    run.t += 600
    run.step = 3
    run.start(0, step=3)
    assert lost_time_s(run.run(10), tmp_path) == expected_s


@pytest.mark.parametrize(
    "fields", [{"cause": "any words", "reason_code": "peer_starting"}, {"cause": "g1: computing its first microbatch"}]
)
def test_a_retry_for_a_starting_peer_is_no_failure(tmp_path: Path, fields: dict[str, str]) -> None:
    run = five_steps(2)
    run.emit("retry", 0, step=6, held="", **fields)
    run.t += 7
    assert lost_time_s(run.run(10), tmp_path) == 0


def test_joins_leaves_and_slow_steps_are_no_failures(tmp_path: Path) -> None:
    run = five_steps(2)
    run.retry("g2 has joined")
    run.join(2, 5.0)
    run.run(8).t += 60
    run.run(10).emit("leave", groups=[1])
    run.run(11).emit("exit", 1, code=143, step=11, reason="stopped as asked")
    del run.life[1], run.held[1]
    assert lost_time_s(run.run(20), tmp_path) == 0


@pytest.mark.parametrize("first_crash", [0, 1, 5])
def test_crashes_that_keep_no_step_count_and_the_total_never_shrinks(tmp_path: Path, first_crash: int) -> None:
    run = FakeRun(steps=100)
    run.start(0)
    totals = list[float]()
    for attempt in range(4):
        run.run(first_crash).t += 10
        run.kill(0, chaos=False)
        totals.append(lost_time_s(run, tmp_path / str(attempt)))
        run.step = 0
        run.start(0)
    totals.append(lost_time_s(run.run(8), tmp_path / "last"))
    assert totals == sorted(totals) and totals[-1] >= 4 * (10 + 6 * first_crash)
