"""`ProcessHandle` behaves alike with and without pidfd."""

import contextlib
import os
import signal
import subprocess
import threading
from collections.abc import Iterator

import pytest

from outlast.utils.processes.process_handle import ProcessHandle, start_time

TIMEOUT_S = 60.0


@pytest.fixture(autouse=True, params=["", "os.pidfd_open", "signal.pidfd_send_signal"])
def missing_function(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param:
        monkeypatch.delattr(request.param, raising=False)


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process


def test_handle_signals_and_reports_the_exit_without_reaping(child: subprocess.Popen[bytes]) -> None:
    with contextlib.closing(ProcessHandle(child.pid)) as handle:
        assert not handle.wait(0.0) and not handle.has_exited()
        handle.send_signal(signal.SIGKILL)
        assert handle.wait(TIMEOUT_S) and handle.has_exited()
        assert child.wait() == -signal.SIGKILL
        handle.send_signal(signal.SIGKILL)
        assert handle.wait(0.0)


def test_handle_ignores_a_process_that_reused_the_id(child: subprocess.Popen[bytes]) -> None:
    earlier = str(int(start_time(child.pid)) - 1)
    with contextlib.closing(ProcessHandle(child.pid, earlier)) as handle:
        handle.send_signal(signal.SIGKILL)
        assert handle.wait(TIMEOUT_S)
    assert child.communicate(b"alive")[0] == b"alive"


def test_close_releases_descriptors_and_threads(child: subprocess.Popen[bytes]) -> None:
    handle = ProcessHandle(child.pid)
    fd = handle.fileno()
    before = os.fstat(fd)
    handle.close()
    with contextlib.suppress(OSError):  # unless a thread of an earlier test has reused the number
        assert not os.path.samestat(before, os.fstat(fd))
    assert f"watch {child.pid}" not in [thread.name for thread in threading.enumerate()]
    assert child.poll() is None
