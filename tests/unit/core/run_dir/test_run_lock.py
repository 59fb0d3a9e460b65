"""The run directory lock: which processes may share a directory, and that dead ones don't block it."""

import dataclasses
import os
from pathlib import Path

import pytest

from outlast.core.run_dir.run_lock import LockHolder, conflict
from outlast.errors import ConfigError
from outlast.launch.run_directory import make_run_dir
from outlast.utils.processes.rank_env import SchedulerTask

REMOTE_HOLDER = LockHolder("train", pid=8, host="node7", boot="another")


@pytest.mark.parametrize(
    ("me", "other", "why"),
    [
        (
            LockHolder("train"),
            LockHolder("train", pid=7),
            "in use by another `outlast train` (process 7): stop it, or choose",
        ),
        (
            LockHolder("train"),
            LockHolder("launch", 1, pid=7),
            "in use by a launch (process 7): stop it, add groups to it with",
        ),
        (
            LockHolder("launch", 1),
            LockHolder("train", pid=7),
            "an `outlast train` (process 7): stop it, or choose another --run",
        ),
        (LockHolder("launch", 1), LockHolder("launch", 1, pid=7), "in use by another launch (process 7)"),
        (LockHolder("group", 1), LockHolder("train", pid=7), "in use by an `outlast train` (process 7)"),
        (LockHolder("train"), REMOTE_HOLDER, "(process 8 on node7)"),
        (
            LockHolder("group", 1),
            LockHolder("group", 2, pid=7),
            "uses the lighthouse at port 2, but this process uses port 1",
        ),
        (LockHolder("group", 1), LockHolder("group", 1), ""),
        (LockHolder("group", 1), LockHolder("launch", 1), ""),
        (LockHolder("launch", 1), LockHolder("group", 1), ""),
        (LockHolder("group", 1), dataclasses.replace(REMOTE_HOLDER, kind="group", port=2), ""),
    ],
)
def test_one_job_can_share_a_directory_but_two_runs_cannot(me: LockHolder, other: LockHolder, why: str) -> None:
    found = conflict(me, other, Path("r"))
    assert why in found and bool(why) == bool(found)


@pytest.fixture
def clean_env(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Remove all scheduler variables from the environment."""
    for name in [n for n in os.environ if n.startswith(("SLURM_", "OMPI_", "PMI"))]:
        monkeypatch.delenv(name)
    return monkeypatch


@pytest.mark.parametrize(
    ("variables", "number"),
    [
        ({"SLURM_JOB_ID": "3", "SLURM_STEP_ID": "0", "SLURM_NTASKS": "4", "SLURM_PROCID": "2"}, 2),
        ({"SLURM_JOB_ID": "3", "SLURM_NTASKS": "4", "SLURM_PROCID": "0"}, None),  # a batch script
        ({"SLURM_JOB_ID": "3", "SLURM_STEP_ID": "0", "SLURM_NTASKS": "1", "SLURM_PROCID": "0"}, None),
        ({"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_RANK": "1"}, 1),
        ({"PMI_SIZE": "2", "PMI_RANK": "0"}, 0),
        ({"PMI_SIZE": "2", "PMI_RANK": "0", "RANK": "0", "WORLD_SIZE": "2"}, None),  # they are ranks
    ],
)
def test_scheduler_tasks_are_detected(
    clean_env: pytest.MonkeyPatch, variables: dict[str, str], number: int | None
) -> None:
    for name, value in variables.items():
        clean_env.setenv(name, value)
    copy = SchedulerTask.from_env()
    assert (copy and copy.number) == number


def test_only_the_first_duplicate_task_reports_the_error(clean_env: pytest.MonkeyPatch) -> None:
    clean_env.setenv("PMI_SIZE", "2")
    clean_env.setenv("PMI_RANK", "1")
    with pytest.raises(SystemExit) as silent:
        make_run_dir("", None)
    assert silent.value.code == 2
    clean_env.setenv("PMI_RANK", "0")
    with pytest.raises(
        ConfigError, match=r"mpiexec started this command 2 times \(PMI_SIZE=2\).* `outlast launch --groups 2`"
    ):
        make_run_dir("", None)
