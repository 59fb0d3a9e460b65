"""Checkpoints by time: their schedule, what is kept, and their upload while a step runs."""

import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tiny_runs import events_of, tiny_config, tiny_trainer

import outlast
from outlast.config.settings import CheckpointSettings
from outlast.core.checkpoint import interim, retention
from outlast.core.checkpoint.interim import CheckpointCost, describe_schedule, is_due_by_time
from outlast.core.checkpoint.writer import WriterThread
from outlast.programs.state.tracking.tracker import StateTracker

seconds = st.floats(0.01, 600)


def gaps(cost: CheckpointCost, step_s: float) -> float:
    """Return the seconds between checkpoints in a run whose steps all take `step_s`."""
    return next(n * step_s for n in range(1, 10**7) if is_due_by_time(120, cost, n * step_s, step_s, 10**9))


@given(st.floats(0, 10), seconds, seconds, st.floats(0.5, 600))
def test_the_interval_is_as_short_as_asked_and_as_long_as_its_costs_need(pause_s, write_s, upload_s, step_s):
    gap_s = gaps(CheckpointCost(1, pause_s, write_s, upload_s), step_s)
    assert pause_s <= 0.01001 * gap_s and upload_s <= gap_s / 2.999
    assert gap_s <= 120 or gap_s - step_s <= max(100 * pause_s, 3 * upload_s, 3 * write_s) + 1e-6


def test_no_checkpoint_by_time_starts_just_before_one_by_step():
    cost = CheckpointCost(1, 0.1, 10, 0)
    assert [is_due_by_time(120, cost, 500, 1, steps_left) for steps_left in (5, 50)] == [False, True]


@pytest.mark.parametrize("first_step", [1, 100], ids=["from the start", "after a heal"])
def test_a_new_leader_counts_the_time_of_its_peers_unsaved_steps(first_step, tmp_path, monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(interim, "time", clock)
    schedule = interim.InterimSchedule(tmp_path, CheckpointSettings(interval_s=120), 1000, print)

    def is_due_after(step):
        clock.now += 1
        schedule.advance(step)
        return schedule.is_due(CheckpointCost(), 0, 1000, is_uploading=False, awaits_verification=False)

    assert next(filter(is_due_after, range(first_step, 1000))) == 120


def test_the_line_has_the_interval_the_work_at_risk_and_the_traffic():
    assert describe_schedule(120, CheckpointCost(10**9, 0.1, 2, 8), 1, 500, 25, True) == (
        "checkpointing every 2:00, so a failure loses at most 2:10 of work; that uploads 30.00 GB per hour"
    )
    line = describe_schedule(120, CheckpointCost(84 * 10**9, 4, 60, 140), 1, 500, 25, True)
    assert line.startswith("warning: checkpointing every 7:00") and "saving takes 200 s" in line


def test_the_trackers_time_counts_in_the_cost_and_in_the_grace_period(tmp_path, monkeypatch):
    clock = SimpleNamespace(skipped_s=0.0)
    perf_counter, examine = time.perf_counter, StateTracker._examine

    def examine_slowly(tracker):
        clock.skipped_s += 1000
        return examine(tracker)

    monkeypatch.setattr(time, "perf_counter", lambda: perf_counter() + clock.skipped_s)
    monkeypatch.setattr(StateTracker, "_examine", examine_slowly)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with outlast.run(str(tmp_path), model, optimizer, steps=5, checkpoint_every=3) as run:
        for step in run:
            wait_for_writes()
            if step == 5:
                cost = run._engine.checkpoints.cost
            for _ in step:
                model(torch.ones(1)).backward()
            optimizer.step()
    assert cost.pause_s // 1000 == cost.save_s // 1000 == 1
    assert describe_schedule(120, cost, 1, 500, 25, False).startswith("warning:")


@given(st.sets(st.integers(1, 60), min_size=1), st.data(), st.integers(0, 3), st.sampled_from([0, 20]))
def test_interim_checkpoints_displace_none_by_step(steps, data, keep, every):
    marked, newest = data.draw(st.sets(st.sampled_from(sorted(steps)))), max(steps)
    kept = steps - {*retention.superseded(steps, steps, newest, keep, every, interim=marked)}
    by_step = steps - marked
    without = by_step - {*retention.superseded(by_step, by_step, max(by_step, default=0), keep, every)}
    assert kept == without | {newest}


@pytest.fixture
def always_late(monkeypatch):
    monkeypatch.setattr(interim, "is_due_by_time", lambda *_: True)


def start(tmp_path: Path, **checkpoint):
    config = tiny_config(
        tmp_path / "run", training={"steps": 20}, checkpoint={"interval": 4, "async_mode": "async", **checkpoint}
    )
    (trainer := tiny_trainer(config)).begin()
    return config, trainer


def wait_for_writes():
    for thread in threading.enumerate():
        if isinstance(thread, WriterThread):
            thread.join()


def test_a_slow_interim_checkpoint_does_not_move_one_by_step(tmp_path, always_late, monkeypatch):
    may_write, run, join = threading.Event(), WriterThread.run, WriterThread.join
    monkeypatch.setattr(WriterThread, "run", lambda write: may_write.wait(60.0) and run(write))
    monkeypatch.setattr(WriterThread, "join", lambda *args: may_write.set() or join(*args))
    config, trainer = start(tmp_path)
    for _ in range(4):
        trainer.train_step()
    wait_for_writes()
    assert [event["step"] for event in events_of(config, "checkpoint")] == [1, 4]


@pytest.mark.parametrize("cause", ["setting", "disk"])
def test_only_checkpoints_by_step_are_written_if_disabled_or_space_is_short(tmp_path, always_late, monkeypatch, cause):
    config, trainer = start(tmp_path, interval_s=0.0 if cause == "setting" else 120.0)
    if cause == "disk":
        monkeypatch.setattr(interim, "free_bytes", lambda _: 1.5 * trainer._outlast_engine.checkpoints.cost.num_bytes)
    for _ in range(9):
        trainer.train_step()
        wait_for_writes()
    assert [event["step"] for event in events_of(config, "checkpoint")] == [4, 8]


def test_the_built_in_trainer_abandons_a_step_that_leaves_no_time(tmp_path):
    config, trainer = start(tmp_path)
    trainer.train_step()
    digest, stop = trainer._outlast_engine.digest(), trainer._outlast_engine.stop
    stop.request()
    stop.deadline -= 0.6 * stop.grace_s
    trainer.train_step()
    trainer.finish()
    (resumed := tiny_trainer(config)).begin()
    assert (resumed.step, resumed._outlast_engine.digest()) == (1, digest)
