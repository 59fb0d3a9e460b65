"""The run directory lock: which processes may share a directory, and that dead ones don't block it."""

import os
import signal
from pathlib import Path

from runs import Train, TrainerLaunch, eventually


def test_duplicate_tasks_with_one_run_directory_are_rejected(tmp_path: Path) -> None:
    env = {"SLURM_JOB_ID": "3", "SLURM_STEP_ID": "0", "SLURM_NTASKS": "2"}
    copies = [Train(tmp_path / "run", env=env | {"SLURM_PROCID": str(n)}, training__steps=1) for n in range(2)]
    assert [copy.end() for copy in copies] == [2, 2]


def test_run_directory_admits_one_run_at_a_time(tmp_path: Path) -> None:
    first = Train(tmp_path / "run", training__steps=10**6)
    eventually(lambda: "step 1/" in first.output(), "training starts")
    second = Train(tmp_path / "run", training__steps=3)
    assert second.end() == 2 and "in use by another `outlast train`" in second.output()
    launched = TrainerLaunch(tmp_path / "run", 1, training__steps=3)
    assert launched.end() == 2 and "in use by an `outlast train`" in launched.output()
    os.kill(first.pid, signal.SIGKILL)
    first.end()  # it holds the lock until it has exited
    assert Train(tmp_path / "run", training__steps=1, checkpoint__allow_change="training.steps").end() == 0
