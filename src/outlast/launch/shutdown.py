"""The end of a launcher's groups: from the decision to shut down until none of them is left."""

import dataclasses
import math
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from outlast.core.lifecycle.ending import LaunchResult
from outlast.launch.helpers.lighthouse_monitor import LighthouseMonitor
from outlast.launch.replicas.replica_pool import ReplicaPool

FINISH_TIMEOUT_S = 60.0
"""Time that the other groups have to exit after the first one has finished."""
FIRST_MICROBATCH_GRACE_S = 15.0
"""Replaces `FINISH_TIMEOUT_S` for a group that hasn't completed its first microbatch, and is probably hung."""
KILL_TIMEOUT_S = 5.0
"""Maximum wait for killed groups to exit."""


@dataclass(frozen=True)
class Shutdown:
    """The state of a launcher that is waiting for its groups to exit before it shuts down.

    Attributes:
        end: The result of the launch.
        deadline_s: The monotonic time at which the remaining groups are killed.
        terminated: Whether the groups were asked to stop, rather than given time to finish.
        killed: Whether they were killed. If the deadline passes again, the fork server is stuck and won't report them.
    """

    end: LaunchResult
    deadline_s: float
    terminated: bool
    killed: bool = False


class ShutdownController:
    """Lets a launcher's groups finish or asks them to stop, and kills those that take too long.

    Args:
        pool: The groups.
        monitor: The lighthouse, which they need until they have exited.
        log: Prints a line.

    Attributes:
        state: The shutdown, once it has begun.
    """

    def __init__(self, pool: ReplicaPool, monitor: LighthouseMonitor, log: Callable[[str], None]) -> None:
        self._pool = pool
        self._monitor = monitor
        self._log = log
        self.state: Shutdown | None = None
        self._kill_unneeded_at_s = math.inf
        self._is_stuck = False

    @property
    def result(self) -> LaunchResult | None:
        """Why the launcher shuts down, or None if it doesn't yet."""
        return self.state.end if self.state else None

    @property
    def is_complete(self) -> bool:
        """Whether the shutdown has begun, and no group is left to wait for."""
        return self.state is not None and (self._is_stuck or not self._pool.is_active())

    def let_finish(self, result: LaunchResult) -> None:
        """Stop restarting groups, and give the running ones time to finish, unless a shutdown has begun."""
        self._kill_unneeded_at_s = min(self._kill_unneeded_at_s, time.monotonic() + FIRST_MICROBATCH_GRACE_S)
        self.begin(result, FINISH_TIMEOUT_S, terminate=False)

    def terminate(self, result: LaunchResult) -> None:
        """Stop restarting groups, and ask the running ones to stop within their usual grace period."""
        self.begin(result, self._pool.options.stop_s, terminate=True)

    def begin(self, result: LaunchResult, grace_s: float, *, terminate: bool) -> None:
        """Stop restarting groups, and ask running ones to stop or let them finish. The first call sets the result."""
        if self.state and (self.state.terminated or not terminate):
            return
        self.state = Shutdown(self.result or result, time.monotonic() + grace_s, terminate)
        self._pool.end(terminate=terminate)
        self._monitor.signal(signal.SIGCONT)  # fault injection may have paused it

    def shorten(self, grace_s: float) -> None:
        """Leave the groups at most this many seconds from now."""
        assert self.state
        self.state = dataclasses.replace(self.state, deadline_s=min(self.state.deadline_s, time.monotonic() + grace_s))

    def kill(self, reason: str) -> None:
        """Kill the remaining groups now."""
        assert self.state
        self._is_stuck = self.state.killed and time.monotonic() > self.state.deadline_s
        self._pool.kill(reason)
        self.state = Shutdown(self.state.end, time.monotonic() + KILL_TIMEOUT_S, terminated=True, killed=True)

    def poll(self, now_s: float) -> None:
        """Kill the groups whose time is up, once the shutdown has begun."""
        assert self.state
        if now_s >= self.state.deadline_s:
            self._on_deadline(self.state)
        elif now_s >= self._kill_unneeded_at_s:
            self._kill_unneeded_at_s = math.inf
            self._pool.kill_unneeded()

    def _on_deadline(self, shutdown: Shutdown) -> None:
        """Kill the remaining groups, except those that run a script's code after its loop, such as a final export."""
        if not shutdown.terminated and (names := self._pool.kill_unfinished()):
            self._log(f"waiting for {', '.join(names)} to finish the code after the training loop")
            self.state = dataclasses.replace(shutdown, deadline_s=math.inf)
        else:
            self._pool.log_stacks()
            self.kill("the shutdown timed out")
