"""Restarts the launcher's lighthouse when it exits."""

import contextlib
import math
import signal
import time
from pathlib import Path

from outlast.config import FaultToleranceSettings
from outlast.errors import EXIT_FAILED
from outlast.launch.event_loop import EventLoop
from outlast.launch.helpers.lighthouse import LighthouseAddress, LighthouseProcess
from outlast.launch.replicas import restart_policy

STANDBY_CHECK_S = 5.0
"""Interval at which the standby is checked."""


class LighthouseMonitor:
    """Starts, signals and restarts the lighthouse, if this launcher manages one.

    Args:
        loop: The launcher's event loop.
        settings: See `LighthouseProcess`.
        log: File for the lighthouse's output.
        first: Number of this launcher's first group.
        token: The job's token.
    """

    def __init__(self, loop: EventLoop, settings: FaultToleranceSettings, log: Path, first: int, token: str) -> None:
        self._loop = loop
        self._settings = settings
        self._log = log
        self._first = first
        self._token = token
        self.lighthouse: LighthouseProcess | None = None
        """The lighthouse, or None if it runs elsewhere."""
        self.fatal_error: restart_policy.LaunchResult | None = None
        """The launch's result if the lighthouse has failed too often to be restarted again. Otherwise None."""
        self._restart_at_s: float | None = None
        self._standby_check_at_s = 0.0
        self._standby_failures = 0
        self._failures = restart_policy.ServiceFailures()
        self._killed = False

    @property
    def pid(self) -> int | None:
        """The lighthouse's process id, or None if it has no process or was just killed on purpose."""
        return self.lighthouse.pid if self.lighthouse and not self._killed else None

    def start(self, address: LighthouseAddress, state_dir: Path) -> None:
        """Stop the current lighthouse, if any, and start one at `address` without waiting until it listens."""
        self.stop()
        self.lighthouse = LighthouseProcess(address, self._settings, state_dir, self._log, self._token)
        self._spawn()

    def log(self, text: str) -> None:
        """Add a line to the lighthouse's log. A full disk loses it."""
        with contextlib.suppress(OSError), self._log.open("a") as file:
            print(f"outlast launch: {text}", file=file)

    def _spawn(self) -> None:
        assert self.lighthouse
        self._restart_at_s = None
        self._killed = False
        pid = self.lighthouse.start()
        self._loop.watch(self.lighthouse.exit_fd, self._on_exit)
        self._loop.emit("lighthouse", action="start", pid=pid, address=self.lighthouse.address.url, first=self._first)

    def poll(self, now_s: float) -> None:
        """Restart the lighthouse if a restart is due, and replace its standby if that has died."""
        if self.lighthouse and now_s >= self._standby_check_at_s:
            self._standby_check_at_s = now_s + STANDBY_CHECK_S
            self._standby_failures = self._standby_failures + 1 if self.lighthouse.replace_dead_standby() else 0
            if self._standby_failures >= restart_policy.MAX_FAILURES:
                self._standby_check_at_s = math.inf
                self._loop.log(f"the spare lighthouse keeps failing, so it isn't replaced: see {self._log}")
        if self._restart_at_s is not None and now_s >= self._restart_at_s:
            self._spawn()

    def signal(self, number: signal.Signals, *, on_purpose: bool = False) -> None:
        """Send a signal to the lighthouse. With `on_purpose`, the resulting exit doesn't count as a failure."""
        self._killed = self._killed or on_purpose
        if self.lighthouse and self.lighthouse.handle:
            self.lighthouse.handle.send_signal(number)

    def _on_exit(self) -> None:
        assert self.lighthouse
        pid = self.lighthouse.pid
        uptime_s = time.monotonic() - self.lighthouse.started_at
        self._loop.unwatch(self.lighthouse.exit_fd)
        code = self.lighthouse.reap()
        self._loop.emit("lighthouse", action="died", pid=pid, address=self.lighthouse.address.url)
        if not self._killed:
            self._failures = self._failures.add(self._loop.progress.committed.total())
        code = code if code < 0 else EXIT_FAILED  # it never exits voluntarily, so any exit is a failure
        decision = restart_policy.after_service_exit(code, self._failures.count, chaos=self._killed)
        self._loop.log(f"lighthouse: {decision.reason}")
        if decision.restart_in_s is not None:
            self._restart_at_s = time.monotonic() + decision.restart_in_s
        else:
            when = " at startup" if uptime_s < restart_policy.STEADY_S else ""
            reason = f"the lighthouse keeps failing{when}: see {self.lighthouse.log}"
            self.fatal_error = restart_policy.LaunchResult(EXIT_FAILED, reason)

    def stop(self) -> None:
        """Stop the lighthouse, and don't restart it."""
        if self.lighthouse:
            self._loop.unwatch(self.lighthouse.exit_fd)
            self.lighthouse.close()
        self.lighthouse = None
        self._failures = restart_policy.ServiceFailures()
        self._restart_at_s = None
