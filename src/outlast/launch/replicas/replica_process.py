"""The launcher's records of a replica group, its rank processes and their output."""

import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from outlast.config import Settings
from outlast.launch.console.output_lines import LineSplitter
from outlast.launch.console.terminal import PromptReader
from outlast.launch.console.traceback_dedup import ExceptionInfo, TracebackDeduplicator
from outlast.launch.replicas.restart_policy import FailureStreak, Outcome
from outlast.launch.replicas.secret_announcements import without_secrets
from outlast.launch.replicas.start_requests import RequestReader
from outlast.launch.store.launch_log import LaunchLog
from outlast.utils.messages.credentials import redact_output, remember_process
from outlast.utils.messages.log import split_label
from outlast.utils.messages.startup_notices import NoticeDeduplicator
from outlast.utils.processes.process_handle import ProcessHandle
from outlast.utils.processes.stack_dump import request_stacks

MAX_CAUSE_CHARS = 200
"""Maximum number of characters of a process's last line that are quoted as the cause of its failure."""
MAX_ERROR_CHARS = 2000
"""The same for a rejection, whose message ends with the remedy."""


class ProcessOutput:
    """Forwards the output of a process, across restarts, to a log file and with a prefix to the console.

    Args:
        name: The prefix for console lines.
        log: The file to append to.
        print_line: Prints a line to the console. If None, output goes only to the log.
        shown: Exceptions whose tracebacks were already printed, shared by all outputs on one console.
        notices: The startup notices that were already printed, shared likewise.
        launch_log: The launch's log, which gets every line too.
    """

    def __init__(
        self,
        name: str,
        log: Path,
        print_line: Callable[[str], None] | None,
        shown: list[ExceptionInfo],
        notices: NoticeDeduplicator | None = None,
        launch_log: LaunchLog | None = None,
    ) -> None:
        self.name = name
        self.log = log
        self.fd = -1
        """The read end of the current process's pipe."""
        self.last = ""
        """The current process's last line, which after a failure is the error message."""
        self.requests = RequestReader()
        """Has the process's request to start the script again, if it has made one."""
        self.prompts = PromptReader()
        self._last_line = self._last_report = ""
        self._launch_log = launch_log
        self._print_line = print_line
        self._notices = notices or NoticeDeduplicator()
        self._lines = LineSplitter()
        self._tracebacks = TracebackDeduplicator(shown)
        remember_process()

    def attach(self, fd: int) -> None:
        """Start forwarding the output of a newly started process from its pipe."""
        os.set_blocking(fd, False)
        self.fd = fd
        self.begin()

    def begin(self) -> None:
        """Forget how the previous process ended."""
        self.last = ""
        self._tracebacks.last = None
        self._last_line = self._last_report = ""

    def feed(self, data: bytes) -> None:
        """Forward a piece of the process's output."""
        self._write(self._lines.feed(data))

    @property
    def bar(self) -> str:
        """The progress bar that the process is drawing, or "" if there is none or its output isn't displayed."""
        return f"[{self.name}] {redact_output(bar)}" if self._print_line and (bar := self._lines.bar) else ""

    @property
    def raised(self) -> ExceptionInfo | None:
        """The last exception that the current process printed with a traceback."""
        return self._tracebacks.last

    @property
    def error(self) -> str:
        """Why the process has been rejected: outlast's last error, or else the last line, as after a usage error."""
        return (self._last_report or self._last_line).removeprefix("outlast: ")[:MAX_ERROR_CHARS]

    def read(self) -> bool:
        """Forward the process's available output to the log and the console. Return False at end of file."""
        try:
            data = os.read(self.fd, 1 << 16)
        except BlockingIOError:
            return True
        self._write(self._lines.feed(data) if data else self._lines.end())
        return bool(data)

    def finish(self) -> None:
        """Forward the remaining output of an exited process without blocking, and close the pipe."""
        if self.fd >= 0:
            with contextlib.suppress(BlockingIOError):
                while data := os.read(self.fd, 1 << 16):
                    self.feed(data)
            os.close(self.fd)
            self.fd = -1
        self._write(self._lines.end())
        self._show(self._tracebacks.end())
        self.prompts.is_at_prompt = False

    def _write(self, lines: list[str]) -> None:
        lines = self.prompts.take_announcements(self.requests.take_requests(lines))
        lines = self._notices.take_announcements(without_secrets(lines))
        if not lines:
            return
        self.last = lines[-1].removeprefix("outlast: ")[:MAX_CAUSE_CHARS]
        for line in filter(str.strip, lines):
            self._last_line = line
            if line.startswith("outlast: ") and not split_label(line)[0]:
                self._last_report = line
        if self._launch_log:
            self._launch_log.append(self.name, lines)
        # A full disk must not end the run.
        with contextlib.suppress(OSError), self.log.open("a", encoding="utf-8") as log:
            log.writelines(f"{line}\n" for line in lines)
        self._show(self._tracebacks.feed(lines))

    def _show(self, lines: list[str]) -> None:
        if self._print_line:
            for line in lines:
                # torch 2.9 announces each of Gloo's connections, which the log still has.
                if not self._notices.is_omitted(line) and "number of connected peer ranks" not in line:
                    self._print_line(f"[{self.name}] {line}")


@dataclass
class RankProcess:
    """One rank of a group, which has at most one process at a time."""

    rank: int
    output: ProcessOutput
    state: Literal["out", "forking", "running"] = "out"
    pid: int = 0
    handle: ProcessHandle | None = None
    exit_fd: int = -1
    """A file descriptor that becomes readable when the rank exits. It is -1 unless the fork server has died."""

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the rank's process, never to another process that reuses its id."""
        if self.handle:
            self.handle.send_signal(number)


@dataclass
class ReplicaGroup:
    """One replica group. Its ranks are always restarted together."""

    number: int
    config: Settings
    members: list[RankProcess]
    state: Literal["waiting", "forking", "running", "out"] = "waiting"
    """In state "running", every rank's process has been created in this incarnation, though some may have exited."""
    due_s: float = 0.0
    """The monotonic time at which a "waiting" group is forked."""
    outcome: Outcome = "restart"
    """The group's final outcome, or "restart" while it is running or will be restarted."""
    failures: FailureStreak = field(default_factory=FailureStreak)
    """The group's consecutive failures at the same point."""
    spawns: int = 0
    """Number of times that the group has been started."""
    incarnation: str = ""
    exits: list[tuple[int, int, str]] = field(default_factory=list)
    """(rank, exit code, detail) of each process of this incarnation that has exited, in order of exit."""
    kill_at_s: float | None = None
    """The monotonic time at which the remaining ranks of a failed or leaving group are killed."""
    survivors_killed: bool = False
    """Whether the launcher killed the remaining ranks, so that later SIGKILL exits aren't the cause of the failure."""
    killed: bool = False
    """Whether this incarnation was killed on purpose, as by fault injection, so that its exit isn't a failure."""
    was_preempted: bool = False
    """Whether this incarnation was lost with its node."""
    counts_as_restart: bool = False
    """Whether this incarnation has ended by a fault of its own, rather than a preemption or a deliberate kill."""
    terminate: bool = False
    """Whether the group was asked to stop. Ranks that are forked later get SIGTERM immediately."""
    leaving: bool = False
    """Whether the group is leaving, in which case it is never restarted."""
    reason: str = ""
    """Why the last incarnation exited."""
    raised: ExceptionInfo | None = None
    """The exception that ended the last incarnation, if any."""

    @property
    def name(self) -> str:
        """The group's name, such as `g0`."""
        return f"g{self.number}"

    @property
    def restarts(self) -> int:
        """The number of times that the group was started again after its first start."""
        return max(0, self.spawns - 1)

    @property
    def pid(self) -> int:
        """Process id of the lowest rank on this host."""
        return self.members[0].pid

    def member(self, rank: int) -> RankProcess:
        """Return a rank that runs on this host."""
        return self.members[rank - self.members[0].rank]

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to every rank."""
        for member in self.members:
            member.signal(number)

    def log_stacks(self) -> None:
        """Have the ranks that are still running print their Python stacks, before they are killed as hung."""
        if any(member.handle for member in self.members):
            request_stacks(self.signal)

    def kill_by(self, time_s: float) -> None:
        """Set the monotonic time at which the remaining ranks are killed, unless an earlier one is set."""
        self.kill_at_s = min(time_s, self.kill_at_s or time_s)

    def begin_incarnation(self, incarnation: str) -> None:
        """Reset the group's state for a start or restart, just before its ranks are forked."""
        self.state = "forking"
        self.incarnation = incarnation
        self.killed = False
        self.exits = []
        self.kill_at_s = None
        self.survivors_killed = False
        self.was_preempted = self.counts_as_restart = False
        for member in self.members:
            member.state = "forking"
            member.pid = 0

    def mark_running_if_forked(self) -> bool:
        """Set the group's state to "running" if none of its ranks is still being forked. Return whether it changed."""
        up = self.state == "forking" and not any(m.state == "forking" for m in self.members)
        if up:
            self.state = "running"
            self.spawns += 1
        return up
