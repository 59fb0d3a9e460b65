"""The run directory lock: which processes may share a directory, and that dead ones don't block it."""

import dataclasses
import fcntl
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from runs import Launch, Train, eventually

from outlast.errors import ConfigError
from outlast.launch.control import kill_command
from outlast.launch.run_directory import make_run_dir
from outlast.state.storage.run_lock import LockHolder, RunLock, conflict
from outlast.utils.rank_env import SchedulerTask

REMOTE_HOLDER = LockHolder("train", pid=8, host="node7", boot="another")


def run_in_child(action: Callable[[], Any]) -> int:
    """Run an action in a child process, since locks are per process. Return its pid; it waits to be killed."""
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            kept = action()
            os.write(write_fd, b"1")
            signal.pause()
            del kept
        finally:
            os._exit(1)
    os.close(write_fd)
    assert os.read(read_fd, 1), "the child failed"
    os.close(read_fd)
    return pid


def end(pid: int) -> None:
    """Kill a process, as the OOM killer would."""
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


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


def test_live_process_blocks_the_directory_but_a_killed_one_does_not(tmp_path: Path) -> None:
    pid = run_in_child(lambda: RunLock(tmp_path, LockHolder("train")))
    with pytest.raises(ConfigError, match=rf"in use by another `outlast train` \(process {pid}\)"):
        RunLock(tmp_path, LockHolder("train"))
    end(pid)
    with RunLock(tmp_path, LockHolder("train")):
        assert len(list((tmp_path / "users").iterdir())) == 1
    assert not list((tmp_path / "users").iterdir())


def test_launcher_of_release_0_1_0_is_detected(tmp_path: Path) -> None:
    with (tmp_path / "launch.lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        held.write("123\n")
        held.flush()
        with pytest.raises(ConfigError, match=r"in use by another launch \(process 123\)"):
            RunLock(tmp_path, LockHolder("launch"))


# --- Duplicate scheduler tasks ---------------------------------------------------------------------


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


@pytest.mark.full
def test_duplicate_tasks_with_one_run_directory_are_rejected(tmp_path: Path) -> None:
    env = {"SLURM_JOB_ID": "3", "SLURM_STEP_ID": "0", "SLURM_NTASKS": "2"}
    copies = [Train(tmp_path / "run", env=env | {"SLURM_PROCID": str(n)}, training__steps=1) for n in range(2)]
    assert [copy.end() for copy in copies] == [2, 2]


# --- End to end ------------------------------------------------------------------------------------


@pytest.mark.full
def test_run_directory_admits_one_run_at_a_time(tmp_path: Path) -> None:
    first = Train(tmp_path / "run", training__steps=10**6)
    eventually(lambda: "step 1/" in first.output(), "training starts")
    second = Train(tmp_path / "run", training__steps=3)
    assert second.end() == 2 and "in use by another `outlast train`" in second.output()
    launched = Launch(tmp_path / "run", 1, training__steps=3)
    assert launched.end() == 2 and "in use by an `outlast train`" in launched.output()
    os.kill(first.pid, signal.SIGKILL)
    assert Train(tmp_path / "run", training__steps=1, checkpoint__allow_change="training.steps").end() == 0


@pytest.mark.parametrize(
    ("user", "expected"),
    [
        (LockHolder("train"), r"is a plain run .*: press Ctrl-C .* or run `kill {pid}` to checkpoint and stop it"),
        (
            LockHolder("group", 1),
            r"were started manually, .*: group \(process {pid}\); .* `kill {pid}` to make it exit",
        ),
        (LockHolder("launch", 1), r"the launch \(process {pid}\) in .* it is starting, shutting down"),
    ],
)
def test_kill_without_a_launcher_reports_what_is_running(user: LockHolder, expected: str, tmp_path: Path) -> None:
    pid = run_in_child(lambda: RunLock(tmp_path, dataclasses.replace(user, pid=os.getpid())))
    try:
        for target in ([], ["g0"]):
            with pytest.raises(ConfigError, match=expected.format(pid=pid)):
                kill_command([str(tmp_path), *target])
    finally:
        end(pid)
    with pytest.raises(ConfigError, match="no launcher is running in"):
        kill_command([str(tmp_path), "g0"])
