"""Tests that `outlast check` detects faulty hardware and passes healthy hardware of any kind."""

import os
import signal
import time
from pathlib import Path

import pytest
from runs import Process, alive, children, eventually

from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.tools.healthcheck.results import WorkerFailure
from outlast.tools.healthcheck.worker_processes import run_in_forks


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_worker_outlives_the_command(tmp_path: Path, number: signal.Signals) -> None:
    process = Process(tmp_path / "out", "check", "--seconds=300", "--memory=0.1")
    cores = len(os.sched_getaffinity(0))
    working = eventually(lambda: found if len(found := children(process.pid)) == cores else [], "one for each core")
    os.kill(process.pid, number)
    assert process.end() == (EXIT_STOPPED if number == signal.SIGINT else -number), process.output()
    eventually(lambda: not any(map(alive, working)), "the workers exit")


@pytest.mark.parametrize("option", ["--seconds=soon", "--seconds=0", "--memory=-1", "--seconds=inf"])
def test_invalid_options_are_rejected_in_one_line(tmp_path: Path, option: str) -> None:
    process = Process(tmp_path / "out", "check", option)
    assert process.end() == EXIT_REFUSED
    assert f"{option.partition('=')[2]}: expected a positive number" in process.refusal()


def test_failed_jobs_do_not_affect_the_others_and_hanging_ones_time_out() -> None:
    def raises() -> int:
        raise ValueError("not so\nat all")

    jobs = {
        "works": lambda: 7,
        "raises": raises,
        "dies": lambda: os.kill(os.getpid(), signal.SIGKILL),
    }
    assert run_in_forks(jobs, 120.0) == {
        "works": 7,
        "raises": WorkerFailure("ValueError: not so"),
        "dies": WorkerFailure("killed by SIGKILL"),
    }
    assert run_in_forks({"hangs": lambda: time.sleep(1000)}, 1.0) == {"hangs": WorkerFailure("timed out after 1 s")}
