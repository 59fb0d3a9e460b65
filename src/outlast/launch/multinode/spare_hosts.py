"""Makes the hosts of a pool take turns if only one can train, as with a script that has its own loop.

    RUN/turn/users/    the lock of the launcher whose turn it is, among those that share the run directory

Hosts with separate run directories take turns through the store's lease; see `standby`.
"""

import time
from collections.abc import Callable
from pathlib import Path

from outlast.core.run_dir.run_lock import LockHolder, RunLock
from outlast.errors import ConfigError

RETRY_S = 1.0


def describe_spare(other_host: str) -> str:
    """Return the line for a host that waits."""
    return (
        f"this host is a spare, because {other_host} trains the script's own loop; to let it help, port that loop to "
        "outlast.run, as `outlast docs own-loop` shows"
    )


class DirectoryTurn:
    """A launcher's turn in a run directory.

    Args:
        run_dir: The run directory.
        log: Prints a line.
    """

    def __init__(self, run_dir: Path, log: Callable[[str], object]) -> None:
        self._directory = run_dir / "turn"
        self._log = log
        self._lock: RunLock | None = None
        self._tried_at_s: float | None = None

    def try_to_take(self) -> bool:
        """Return whether it is this launcher's turn, which lasts until `close`.

        Raises:
            StorageError: The directory can't be written.
        """
        if self._lock or (self._tried_at_s and time.monotonic() < self._tried_at_s + RETRY_S):
            return bool(self._lock)
        self._directory.mkdir(exist_ok=True)
        try:
            self._lock = RunLock(self._directory, LockHolder("train"))
            self._lock.start_heartbeat()
        except ConfigError:
            if not self._tried_at_s:
                self._log(describe_spare("another one"))
        self._tried_at_s = time.monotonic()
        return bool(self._lock)

    def wait(self) -> None:
        """Wait for as long as another launcher has its turn. A stop signal ends the process meanwhile."""
        while not self.try_to_take():
            time.sleep(RETRY_S)

    def close(self) -> None:
        """End this launcher's turn, if it has one."""
        if self._lock:
            self._lock.close()
