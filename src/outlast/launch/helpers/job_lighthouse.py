"""The lighthouse of a launcher's job, wherever it runs."""

import signal

from outlast.launch.event_loop import EventLoop
from outlast.launch.helpers.lighthouse import READY_TIMEOUT_S, LighthouseAddress
from outlast.launch.helpers.lighthouse_monitor import LighthouseMonitor
from outlast.launch.multinode.failover import LighthouseFailover
from outlast.launch.replicas.exit_notifier import HANG_TIMEOUT_S, ExitNotifier


class JobLighthouse:
    """Keeps a lighthouse available to this launcher's groups, unless the user has named an external one.

    Args:
        loop: The launcher's event loop.
        address: The address that the groups use.
        monitor: Monitors the lighthouse while it runs on this host.
        failover: Follows it between hosts, if they elect one of them to run it.
        exit_notifier: Notices if it hangs.
    """

    def __init__(
        self,
        loop: EventLoop,
        address: LighthouseAddress,
        monitor: LighthouseMonitor,
        failover: LighthouseFailover | None,
        exit_notifier: ExitNotifier,
    ) -> None:
        self._loop = loop
        self.address = address
        self.monitor = monitor
        self.failover = failover
        self.exit_notifier = exit_notifier

    def __str__(self) -> str:
        return str(self.failover or f"{self.address}{'' if self.runs_here else ' (external)'}")

    @property
    def runs_here(self) -> bool:
        """Whether this launcher runs it."""
        return bool(self.monitor.lighthouse)

    @property
    def may_serve_other_launchers(self) -> bool:
        """Whether other launchers may add groups through it."""
        return bool(self.failover) or not self.address.is_managed

    def start(self) -> None:
        """Find or start it, and wait until one that runs here is ready."""
        if self.failover:
            self.failover.start(self._loop.log, lambda: bool(self._loop.signals))
        elif self.address.is_managed:
            self.monitor.start(self.address, self._loop.run_dir)
        if self.monitor.lighthouse:
            self.monitor.lighthouse.wait_ready()

    def poll(self, now_s: float) -> None:
        """Replace it if it hangs, has exited, or was lost with its host."""
        if self.exit_notifier.lighthouse_hung:
            self.exit_notifier.lighthouse_hung = False
            # After a failover, the relay has accepted connections for the previous lighthouse, and for a starting one.
            grace_s = READY_TIMEOUT_S if self.failover else HANG_TIMEOUT_S
            if self.monitor.lighthouse and now_s > self.monitor.lighthouse.started_at + grace_s:
                self._loop.log("the lighthouse is not responding: killing and restarting it")
                self.monitor.signal(signal.SIGKILL)
        if self.failover:
            self.failover.poll()
        self.monitor.poll(now_s)
