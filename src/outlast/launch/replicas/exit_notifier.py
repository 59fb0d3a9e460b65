"""Reports exited groups to the lighthouse immediately, so that it needn't wait for a heartbeat timeout.

gRPC is imported only in the background thread.
"""

import queue
import threading
import time

from outlast.config import host_and_port
from outlast.errors import ConfigError
from outlast.launch.multinode.registration import Registration
from outlast.utils.background import run_briefly
from outlast.utils.host.sockets import accepts_connections

RETRY_INTERVAL_S = 0.05
"""Interval between attempts to reach a restarting lighthouse."""
CHECK_INTERVAL_S = 1.0
"""Interval between health checks of the lighthouse."""
HANG_TIMEOUT_S = 3.0
"""A lighthouse that accepts connections but doesn't respond for this long is considered hung."""


class ExitNotifier:
    """Reports exited groups to the lighthouse and checks that it responds.

    Both happen in a thread, so that the launcher's event loop never blocks.

    Args:
        address: The lighthouse's URL.
        token: The job's token.
        timeout_s: How long to retry a report. After that, the lighthouse notices the missing heartbeats anyway.
        registration: This launcher's registration, if the lighthouse assigned its group numbers.
    """

    def __init__(self, address: str, token: str, timeout_s: float, registration: Registration | None = None) -> None:
        self._address = address
        self._token = token
        self._timeout_s = timeout_s
        self._registration = registration
        self.lighthouse_hung = False
        """Whether the lighthouse accepts connections but doesn't respond. The caller resets it after acting on it."""
        self._exits: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()

    def start(self) -> None:
        """Start the reporting thread ahead of time, so that its imports don't delay the first report of an exit."""
        threading.Thread(target=self._run, name="departures", daemon=True).start()

    def notify(self, member: str, reason: str) -> None:
        """Queue a report to the lighthouse that the group process named `member` has exited."""
        self._exits.put((member, reason))

    def has_peer(self, members: list[str], timeout_s: float) -> bool:
        """Return whether the lighthouse knows a live group with the newest state, now that `members` have exited."""
        from outlast.core.replication.lighthouse.client import LighthouseClient

        leave = LighthouseClient(self._address, self._token).leave
        return bool(run_briefly(lambda: [leave(name, "exited", True, timeout_s) for name in members][-1], timeout_s))

    def _run(self) -> None:
        from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError, UnknownCallError

        client = LighthouseClient(self._address, self._token)

        def is_unresponsive(timeout_s: float) -> bool:
            """Return whether the lighthouse accepts connections but never responds, as a hung process does."""
            deadline = time.monotonic() + timeout_s
            while (remaining_s := deadline - time.monotonic()) > 0:
                try:
                    if self._registration:  # register the same numbers again, in case the lighthouse has lost its state
                        client.reserve_ids(self._registration.name, self._registration.first, remaining_s)
                    else:
                        client.check(remaining_s)
                    return False
                except ConfigError:
                    return False  # a rejection is a response too
                except LighthouseError:  # after a failure, gRPC may briefly fail without trying to connect
                    time.sleep(RETRY_INTERVAL_S)
                if not accepts_connections(host_and_port(self._address), timeout_s):
                    return False  # the process is down, which the launcher detects separately
            return True

        while True:
            try:
                member, reason = self._exits.get(timeout=CHECK_INTERVAL_S)
            except queue.Empty:
                # Check twice: if the entire host was paused, only the first check times out.
                self.lighthouse_hung |= is_unresponsive(HANG_TIMEOUT_S) and is_unresponsive(HANG_TIMEOUT_S / 3)
                continue
            deadline = time.monotonic() + self._timeout_s
            while time.monotonic() < deadline:
                try:
                    client.leave(member, reason, gone=True, timeout_s=self._timeout_s)
                    break
                except UnknownCallError:  # torchft's lighthouse relies on heartbeats alone
                    break
                except LighthouseError:
                    time.sleep(RETRY_INTERVAL_S)
