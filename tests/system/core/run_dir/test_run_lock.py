"""The run directory lock: which processes may share a directory, and that dead ones don't block it."""

import dataclasses
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from outlast.core.run_dir.run_lock import LockHolder, RunLock
from outlast.errors import ConfigError
from outlast.launch.control import kill_command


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


def test_live_process_blocks_the_directory_but_a_killed_one_does_not(tmp_path: Path) -> None:
    pid = run_in_child(lambda: RunLock(tmp_path, LockHolder("train")))
    with pytest.raises(ConfigError, match=rf"in use by another `outlast train` \(process {pid}\)"):
        RunLock(tmp_path, LockHolder("train"))
    end(pid)
    with RunLock(tmp_path, LockHolder("train")):
        assert len(list((tmp_path / "users").iterdir())) == 1
    assert not list((tmp_path / "users").iterdir())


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
