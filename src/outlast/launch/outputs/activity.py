"""Records when a rank's native code or child processes may have written files, which Python's audit events don't show.

Linux doesn't tell an unprivileged process which other one has written a file. So outside the program's own directories,
`discovery` takes a file that `native_writes` hasn't found only if it has changed during such an `Activity`.
"""

import functools
import os
import subprocess
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from outlast.config.context.launch_context import launch_context
from outlast.launch.outputs.journal import CLOCK_TICK_NS, Journal
from outlast.launch.outputs.native_writes import native_writes
from outlast.launch.outputs.records import Activity
from outlast.launch.outputs.restarts.observer import is_loader_worker
from outlast.launch.outputs.selection import MAX_CREDENTIAL_BYTES
from outlast.utils.files.own_writes import is_own_write, own_writes
from outlast.utils.user_sources import calling_module, is_user_module


class _Child(NamedTuple):
    """A process that was started during training, and whether the script's own code has done that."""

    activity: Activity
    is_scripts: bool


class ActivityWatcher:
    """Follows a rank's child processes, and the number of bytes that it writes in each step."""

    def __init__(self) -> None:
        self._children = dict[int, _Child]()
        self._step_began_ns = 0
        self._written_bytes: int | None = None
        self._native: Activity | None = None
        """The activity that lasts for as long as each step writes much."""

    def install(self) -> None:
        """Patch `subprocess` and `os.system`, whose audit events don't say when a child has exited."""
        popen: Any = subprocess.Popen
        start_child = popen.__init__
        wait_for_child = popen.wait
        run_shell = os.system

        @functools.wraps(start_child)
        def start(process: Any, *args: Any, **kwargs: Any) -> None:
            began_ns = time.time_ns()
            start_child(process, *args, **kwargs)
            if _may_write_results():
                self._children[process.pid] = _Child(_begin(began_ns), is_user_module(calling_module(__name__)))

        @functools.wraps(wait_for_child)
        def wait(process: Any, *args: Any, **kwargs: Any) -> int:
            code = wait_for_child(process, *args, **kwargs)
            self._end_child(process.pid)
            return code

        @functools.wraps(run_shell)
        def system(command: Any) -> int:
            if not _may_write_results():
                return run_shell(command)
            activity = _begin(time.time_ns())
            try:
                return run_shell(command)
            finally:
                _end(activity)

        popen.__init__ = start
        popen.wait = wait
        os.system = system

    def on_training_start(self) -> None:
        """Note that the first step begins."""
        self._step_began_ns = time.time_ns()
        if journal := Journal.of_this_rank():
            native_writes.start(journal)
        self._written_bytes = _written_bytes()

    def record_native_writes(self) -> None:
        """Record the files that the current step has written so far."""
        native_writes.record(self._bytes_until(_written_bytes()), is_step_end=False)

    def on_step_end(self) -> None:
        """Record what the step that has just ended may have written."""
        for pid, child in [*self._children.items()]:
            # What a library leaves running is a service, such as the compiler's workers, and would excuse any file.
            if not (child.is_scripts and _is_running(pid)):
                self._end_child(pid)

        total_bytes = _written_bytes()
        step_bytes = self._bytes_until(total_bytes)
        native_writes.record(step_bytes, is_step_end=True)
        has_written_much = step_bytes is None or step_bytes > MAX_CREDENTIAL_BYTES
        if has_written_much and not self._native:
            self._native = _begin(self._step_began_ns, min_bytes=MAX_CREDENTIAL_BYTES + 1)
        elif self._native and not has_written_much:
            _end(self._native, self._step_began_ns)
            self._native = None
        self._step_began_ns = time.time_ns()
        self._written_bytes = total_bytes

    def _bytes_until(self, total_bytes: int | None) -> int | None:
        """Return how much the current step has written, given the process's total."""
        if total_bytes is None or self._written_bytes is None:
            return None
        return total_bytes - self._written_bytes

    def _end_child(self, pid: int) -> None:
        child = self._children.pop(pid, None)
        if child:
            _end(child.activity)


activity_watcher = ActivityWatcher()


def _begin(time_ns: int, min_bytes: int = 0) -> Activity:
    activity = Activity(time_ns - CLOCK_TICK_NS, min_bytes=min_bytes)
    _note(activity)
    return activity


def _end(activity: Activity, time_ns: int | None = None) -> None:
    _note(replace(activity, until_ns=time_ns or time.time_ns()))


def _note(activity: Activity) -> None:
    journal = Journal.of_this_rank()
    if journal:
        journal.note(activity)


def _may_write_results() -> bool:
    """Return whether a child that starts now may do so. One that decodes a loader's samples doesn't."""
    if not launch_context.has_begun or is_own_write() or is_loader_worker():
        return False
    return not calling_module(__name__).startswith("outlast.")  # such as the store's helper


def _is_running(pid: int) -> bool:
    """Return whether a child has yet to exit. Its exit code is left for the script to collect."""
    with suppress(ChildProcessError):
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    return False


@own_writes()
def _written_bytes() -> int | None:
    """Return how much this process and its finished children have written, or None if the kernel doesn't say."""
    with suppress(OSError):
        for line in Path("/proc/self/io").read_bytes().splitlines():
            if line.startswith(b"wchar:"):
                return int(line.split()[1])
    return None
