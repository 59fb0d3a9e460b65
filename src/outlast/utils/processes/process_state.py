"""Process state from procfs: running, stopped, or waiting for a CPU. Imports no torch."""

import contextlib
import os
import time
from pathlib import Path


def pid_namespace_id() -> str:
    """Return an id of this boot and PID namespace, within which process ids are comparable, or "" if unavailable."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def state(pid: int) -> str:
    """Return a process's proc(5) state (R runnable, S or D waiting, T or t stopped, Z exited), or "" if unknown."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (OSError, IndexError):
        return ""


def started_at() -> float:
    """Return the Unix time at which this process started, or the current time if that is unknown."""
    try:
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    except (OSError, IndexError, ValueError):
        return time.time()
    return time.time() - max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK"))


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped by a signal such as SIGSTOP or by a debugger."""
    return state(pid) in ("T", "t")


class CpuWaitTimer:
    """Measures how long a process was runnable but waiting for a CPU."""

    def __init__(self, pid: int) -> None:
        self._threads = Path(f"/proc/{pid}/task")
        self._before: dict[str, int] = {}

    def start(self) -> None:
        """Start measuring the time that the process's threads wait for a CPU, from zero."""
        self._before = self._waited_ns()

    def seconds(self) -> float:
        """Return the longest time in seconds that any one thread has waited for a CPU since `start` was called."""
        now = self._waited_ns()
        return max((now[thread] - before for thread, before in self._before.items() if thread in now), default=0) / 1e9

    def _waited_ns(self) -> dict[str, int]:
        """Return each thread's total run-queue wait in nanoseconds. Empty if the kernel doesn't record it."""
        out = dict[str, int]()
        with contextlib.suppress(OSError):
            for thread in os.listdir(self._threads):
                with contextlib.suppress(OSError, IndexError, ValueError):  # the thread has exited
                    out[thread] = int((self._threads / thread / "schedstat").read_text().split()[1])
        return out
