"""Where the time goes: what a group measures, and what the launcher and the dashboard make of it."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from fake_run import write_run
from torch.utils.data import DataLoader

import outlast
from outlast.core.events import phase_clock, read_events
from outlast.core.events.phase_clock import discard_exchange_time, timed_as, timed_steps
from outlast.launch.console.phase_times import PhaseTimes
from outlast.launch.console.screen import Progress
from outlast.tools.dashboard.status import run_status
from tests.unit.launch.console.test_lost_time import five_steps
from tests.unit.tools.dashboard.test_dashboard import load_state


@pytest.fixture
def spend(monkeypatch: pytest.MonkeyPatch):
    """Return a function that advances the clock by some seconds."""
    durations = list[float]()
    monkeypatch.setattr(phase_clock, "time", SimpleNamespace(perf_counter=lambda: sum(durations)))
    return durations.append


def test_a_custom_loop_reports_its_data_and_its_last_evaluation(tmp_path: Path, spend) -> None:
    def collate(samples):
        spend(0.125)
        return torch.stack(samples)

    model, loader = torch.nn.Linear(2, 1), DataLoader(torch.ones(4, 2), collate_fn=collate)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with outlast.run(str(tmp_path), model, optimizer, data=loader, steps=4, microbatches=1, check=False) as run:
        spend(100)
        for step in run:
            for batch in step:
                model(batch).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            spend(1)
            for microbatch in run.evaluation(2):
                spend(0.25)
                microbatch.count(torch.ones(()), 1)
        spend(100)
    seconds = PhaseTimes(read_events(tmp_path)).seconds()
    assert seconds.pop("data") >= 3 * 0.125  # the first batch may be read before training, or twice
    assert seconds == {"computing": 4, "evaluating": 2}


def test_only_the_outermost_phase_of_the_training_thread_counts(spend) -> None:
    reports, read = [], timed_as("data")(spend)
    for _ in timed_steps(range(3), reports.append):
        with timed_as("evaluating"):
            read(1)
        with ThreadPoolExecutor(1) as prefetcher:
            prefetcher.submit(read, 2).result()
    assert reports == [{"computing": 4, "evaluating": 2}, {"computing": 6, "evaluating": 3}]


def test_the_wait_for_a_lost_peer_is_no_exchange(spend) -> None:
    reports = []
    for has_failed in timed_steps([False, True], reports.append):
        with timed_as("exchanging"):
            if has_failed:
                spend(10)
                discard_exchange_time()
            spend(1)
    assert reports[-1]["exchanging"] == 2


def test_the_launcher_and_the_dashboard_show_the_lost_time_as_recovering(tmp_path: Path) -> None:
    run, progress = five_steps(2), Progress()
    assert not progress.time_account.spent
    run.emit("times", 0, step=5, phases={"computing": 12})
    run.emit("times", 1, step=5, phases={"computing": 12, "exchanging": 3})
    run.kill(1)
    run.run(7)  # 6 of the 24 s since the first commit are lost
    run.emit("times", 0, step=7, phases={"computing": 24, "data": 6})
    for event in run.events:
        progress.add(event)
    write_run(tmp_path, run.events)
    expected = "60% computing, 10% waiting for data, 5% exchanging or waiting for peers, 25% recovering"
    assert progress.time_account.spent == run_status(load_state(tmp_path, order=-1), run.t)["time_spent"] == expected


def test_a_single_group_does_not_wait_for_peers() -> None:
    run = five_steps(1)
    run.emit("times", 0, step=5, phases={"computing": 19, "exchanging": 1})
    assert PhaseTimes(run.events).describe(0.0) == "95% computing, 5% coordinating"
