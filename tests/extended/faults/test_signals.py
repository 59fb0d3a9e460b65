"""Stop signals: whichever processes receive them, and however often, a run checkpoints and exits cleanly."""

import contextlib
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from runs import Process, Train, alive, eventually, script_command, settings
from tiny_runs import tiny_config

from outlast.core.events import EventTail
from outlast.core.run_dir import checkpoint_files
from outlast.launch.helpers.lighthouse import free_port
from outlast.trainer.launching.worker import run_rank
from outlast.utils.processes.signals import ONE_PRESS_S
from tests.system.faults.test_signals import Signalled, assert_stops_at_once
from tests.system.faults.test_signals import handlers as handlers


@pytest.mark.usefixtures("handlers")
def test_sighup_is_ignored_under_nohup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    monkeypatch.setattr(Signalled, "numbers", (signal.SIGHUP,))
    assert run_rank(tiny_config(tmp_path, job={"trainer": f"{__name__}:Signalled"}), "nohup") == 0


def process_tree(pid: int) -> set[int]:
    """Return the pids of a process and all its descendants."""
    parents: dict[int, int] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(stat.parent.name)] = int(stat.read_text().rsplit(")", 1)[1].split()[1])
    found = {pid}
    while more := {p for p, parent in parents.items() if parent in found} - found:
        found |= more
    return found


ENDLESS: dict[str, Any] = {"training__steps": 100_000, "checkpoint__interval": 50_000}


def start_script(run_dir: Path, ranks: int) -> Process:
    """Launch an endless run of the script on two groups."""
    command = script_command(2 * ranks, run_dir=run_dir, ranks_per_group=ranks, **ENDLESS)
    return Process(run_dir.with_suffix(".out"), "launch", *command)


def start_trainer(run_dir: Path, ranks: int) -> Process:
    """Start an endless run of the built-in trainer under outlast's torchrun."""
    command = [f"--nproc-per-node={ranks}", "-m", "outlast.train", *settings(job__run_dir=run_dir, **ENDLESS)]
    return Process(run_dir.with_suffix(".out"), *command, module="outlast.torchrun")


@pytest.mark.parametrize(
    ("start", "ranks", "numbers"),
    [
        (start_script, 1, [signal.SIGTERM]),
        *in_full(
            (start_script, 2, [signal.SIGINT, signal.SIGTERM]), (start_trainer, 2, [signal.SIGUSR1, signal.SIGTERM])
        ),
    ],
)
def test_a_signal_to_every_process_of_a_job_stops_it_cleanly(
    tmp_path: Path, start: Callable[[Path, int], Process], ranks: int, numbers: list[signal.Signals]
) -> None:
    run = tmp_path / "run"
    job = start(run, ranks)
    tail, steps = EventTail(run), [0]

    def committed() -> int:
        steps.extend(e["step"] for e in tail.read() if e["kind"] == "commit")
        return max(steps)

    eventually(lambda: run.exists() and committed() >= 3, "it trains")
    all_pids = process_tree(job.pid)
    for number in numbers:
        for pid in sorted(all_pids, reverse=True):  # youngest first: helper processes and ranks
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    assert job.end() == 143, job.output()
    eventually(lambda: not any(map(alive, all_pids)), "all processes have exited")
    assert checkpoint_files.newest_step(run) == committed(), job.output()
    assert "Traceback" not in job.output()


def test_a_second_ctrl_c_ends_all_ranks_at_once_and_reports_the_checkpoint(tmp_path: Path) -> None:
    run = tmp_path / "run"
    slow = settings(training__steps=100_000, training__min_unit_ms=600_000, checkpoint__stop_grace_s=3_000)
    command = ["--nproc-per-node=2", "--tee=3", "-m", "outlast.train", *slow, f"--job.run_dir={run}"]
    job = Process(tmp_path / "out", *command, module="outlast.torchrun")
    eventually(
        lambda: [e for e in EventTail(run).read() if e["kind"] == "start"] if run.exists() else None, "it trains"
    )
    all_pids = process_tree(job.pid)
    os.kill(job.pid, signal.SIGINT)
    eventually(lambda: job.output().count("stopping after this step") == 2, "both ranks received it")
    time.sleep(ONE_PRESS_S)  # otherwise both count as one key press
    os.kill(job.pid, signal.SIGINT)
    assert job.end() == 143, job.output()  # it was in its first step
    assert "no checkpoint was written" in job.output() and "Traceback" not in job.output()
    eventually(lambda: not any(map(alive, all_pids)), "all processes have exited")


@pytest.mark.parametrize("ranks", [1, *in_full(2)])
def test_a_group_waiting_for_a_lighthouse_stops_at_once(tmp_path: Path, ranks: int) -> None:
    env = {"TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{free_port()}"}
    job = Train(tmp_path / "run", ranks, env, fault_tolerance__enable="true")
    eventually(lambda: "waiting for a lighthouse" in job.output(), "it waits")
    if ranks == 1:
        assert_stops_at_once(job, "stopped as asked while waiting for a lighthouse")
        return
    os.kill(job.pid, signal.SIGTERM)
    job.end(10.0)  # torch's torchrun has different exit codes
    assert job.output().count("stopped as asked while waiting for a lighthouse") == 2


def test_a_group_waiting_for_other_groups_stops_at_once(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    Process(tmp_path / "lighthouse.out", "lighthouse", f"--bind={address}", "--http=none", "--state=none")
    env, needs = {"TORCHFT_LIGHTHOUSE": f"http://{address}"}, {"fault_tolerance__min_replica_size": 2}
    job = Train(tmp_path / "run", env=env, fault_tolerance__enable="true", **needs)
    eventually(lambda: "waiting: 1 of at least 2 groups are present" in job.output(), "it waits")
    assert_stops_at_once(job, "no checkpoint was written")
