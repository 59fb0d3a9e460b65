"""A handle for signalling a process and waiting for its exit, with or without pidfd. Imports no torch.

Some Python builds lack the pidfd functions, kernels before 5.3 return ENOSYS, and seccomp profiles and gVisor may
return EPERM. There, a process is identified by its id and start time, and a thread polls for its exit.
"""

import contextlib
import os
import select
import signal
import threading
from pathlib import Path

POLL_INTERVAL_S = 0.02
"""Seconds between checks for a process's exit, on systems without Linux process descriptors (pidfd)."""


def start_time(pid: int) -> str:
    """Return a process's start time, which distinguishes it from a later one with its id, or "" if unavailable."""
    return _read_stat(pid)[1]


class ProcessHandle:
    """A reference to one process. Once that process has exited, the handle ignores a new process with the same id.

    The process need not be a child, and the handle never reaps it. Pass the handle to `select` to wait for the exit. A
    forked child must create its own handles; to watch its parent, it uses `ProcessHandle(parent_pid)`.

    Args:
        pid: The id of the process, which may have exited already.
        started: The process's `start_time`, if its id may have been reused since the caller learned it.
    """

    def __init__(self, pid: int, started: str | None = None) -> None:
        assert pid > 0, "kill(2) would address a process group"
        self.pid = pid
        self._pidfd = _open_pidfd(pid)
        self._started = start_time(pid) if started is None else started
        if self._pidfd is not None and started is not None and start_time(pid) != started:
            os.close(self._pidfd)
            self._pidfd = None
        self._exited = False
        self._closed = threading.Event()
        self._poller: tuple[threading.Thread, int, int] | None = None
        """The polling thread, and the read and write ends of the pipe that it writes to on exit."""

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the process exits, and stays so.

        Without pidfd, the first call starts a thread. A process that must stay single-threaded calls `has_exited`.
        """
        assert not self._closed.is_set()
        if self._pidfd is not None:
            return self._pidfd
        if self._poller is None:
            read_fd, write_fd = os.pipe()
            thread = threading.Thread(target=self._poll, args=(write_fd,), name=f"watch {self.pid}", daemon=True)
            thread.start()
            self._poller = (thread, read_fd, write_fd)
        return self._poller[1]

    def has_exited(self) -> bool:
        """Return whether the process has exited, reaped or not."""
        if not self._exited:
            self._exited = not self._is_alive() if self._pidfd is None else self.wait(0.0)
        return self._exited

    def wait(self, timeout_s: float) -> bool:
        """Wait for the process to exit, and return whether it did."""
        poll = select.poll()  # select() rejects descriptors above 1023
        poll.register(self, select.POLLIN)
        return bool(poll.poll(1000 * timeout_s))

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless it has exited."""
        with contextlib.suppress(ProcessLookupError):
            if self._pidfd is not None:
                signal.pidfd_send_signal(self._pidfd, number)
            elif not self.has_exited():
                os.kill(self.pid, number)

    def close(self) -> None:
        """Close the handle's file descriptors and stop its polling thread. The watched process is unaffected."""
        self._closed.set()
        if self._pidfd is not None:
            os.close(self._pidfd)
        if self._poller is not None:
            thread, *fds = self._poller
            thread.join()
            for fd in fds:
                os.close(fd)
        self._pidfd = self._poller = None

    def _poll(self, write_fd: int) -> None:
        while not self.has_exited():
            if self._closed.wait(POLL_INTERVAL_S):
                return
        os.write(write_fd, b"x")

    def _is_alive(self) -> bool:
        try:
            os.kill(self.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:  # another user's process
            pass
        is_zombie, started = _read_stat(self.pid)
        # If procfs can't be read right now (no free descriptor), trust the result of kill().
        return not is_zombie and started in (self._started, "")


def _open_pidfd(pid: int) -> int | None:
    """Open a pidfd (a Linux process descriptor) for a process, or return None if it couldn't deliver signals."""
    try:
        pidfd = os.pidfd_open(pid)
    except (AttributeError, OSError):
        return None
    try:
        signal.pidfd_send_signal(pidfd, 0)  # a filter may allow one call and deny the other
    except (AttributeError, OSError):
        os.close(pidfd)
        return None
    return pidfd


def _read_stat(pid: int) -> tuple[bool, str]:
    """Return whether all threads of a process have exited, and its start time. See proc_pid_stat(5)."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
        state = fields[0]
        num_threads = int(fields[17])
        started = fields[19]
    except (OSError, IndexError, ValueError):
        return False, ""
    return state in ("Z", "X") and num_threads <= 1, started
