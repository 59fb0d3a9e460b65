"""Runs jobs in parallel forked processes, which are killed on timeout or when the parent dies."""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any, NoReturn

from outlast.launch.replicas.restart_policy import describe_exit
from outlast.tools.healthcheck.results import WorkerFailure
from outlast.utils.processes import forking
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.process_handle import ProcessHandle
from outlast.utils.processes.signals import block_stop_signals

KILL_TIMEOUT_S = 10.0
"""Seconds to wait for a killed process to exit. A process that is stuck in a broken driver never does."""


@dataclass(frozen=True)
class _Process:
    pid: int
    connection: Connection


def run_in_forks[Name, T](jobs: Mapping[Name, Callable[[], T]], limit_s: float) -> dict[Name, T | WorkerFailure]:
    """Run each job in a fork of this process, which must not have started threads or computed with torch.

    Args:
        jobs: The jobs, by name.
        limit_s: The timeout for all jobs together.

    Returns:
        Each job's return value, or the reason for its failure.
    """
    deadline = time.monotonic() + limit_s
    started = dict[Name, _Process]()
    results = dict[Name, T | WorkerFailure]()
    try:
        with block_stop_signals():
            for name, job in jobs.items():
                try:
                    started[name] = _start(job)
                except OSError as e:
                    results[name] = WorkerFailure(f"failed to start a process: {e.strerror}")
        names = {process.connection: name for name, process in started.items()}
        while names and (ready := wait(list(names), max(0.0, deadline - time.monotonic()))):
            for connection in ready:
                assert isinstance(connection, Connection)
                name = names.pop(connection)
                try:
                    results[name] = connection.recv()
                except EOFError:
                    results[name] = WorkerFailure(_reap(started.pop(name)))
        return results | {name: WorkerFailure(f"timed out after {limit_s:.0f} s") for name in names.values()}
    finally:
        for process in started.values():
            os.kill(process.pid, signal.SIGKILL)
        for process in started.values():
            _reap(process)


def _start(job: Callable[[], Any]) -> _Process:
    pipe: tuple[Any, Any] = Pipe(duplex=False)  # the connection type depends on the platform
    connection, child_end = pipe
    parent = os.getpid()
    pid = forking.fork()
    if not pid:
        _run_child(job, child_end, parent)
    child_end.close()  # otherwise the next child would inherit it
    return _Process(pid, connection)


def _run_child(job: Callable[[], object], connection: Connection, parent: int) -> NoReturn:
    """Run a job in the forked child, send its result, and exit."""
    try:
        die_with_parent(parent)
        with contextlib.suppress(OSError):  # if memory runs out, the OOM killer should pick this process
            Path("/proc/self/oom_score_adj").write_text("1000")
        try:
            connection.send(job())
        except Exception as e:
            from outlast.core.parallel import first_line  # imports torch, which the job has already loaded

            connection.send(WorkerFailure(f"{type(e).__name__}: {first_line(e)}"))
    finally:
        os._exit(0)  # never return into the parent's code


def _reap(process: _Process) -> str:
    """Wait for a process to exit, and describe how it ended."""
    process.connection.close()
    with contextlib.closing(ProcessHandle(process.pid)) as handle:
        ended = handle.wait(KILL_TIMEOUT_S)
    return describe_exit(os.waitstatus_to_exitcode(os.waitpid(process.pid, 0)[1])) if ended else "can't be killed"
