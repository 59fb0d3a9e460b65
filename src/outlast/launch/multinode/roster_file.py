"""The roster in the shared files, which any host can change atomically, so that no host is a coordinator.

    machines/roster/N     version N, as JSON

A change creates the next version exclusively, which only one host can do; the others then repeat theirs on top of
it. Old versions are emptied but never deleted, so that a host that was paused can't create one of them again.
"""

import contextlib
import dataclasses
import json
import threading
import time
from collections.abc import Callable

from outlast.errors import StorageError, UserError
from outlast.launch.multinode.roster import Roster
from outlast.launch.multinode.shared_files import SharedFiles
from outlast.utils.files import bounded_json

KEPT_VERSIONS = 100
"""Number of versions whose contents are kept."""
BACKGROUND_INTERVAL_S = 1.0
HURRIED_INTERVAL_S = 0.1
HURRIED_S = 5.0
"""For this long after a change, further ones are likely, as while a group restarts."""


class RosterFile:
    """Reads and changes a run's roster.

    Args:
        files: The files that all launchers share.
    """

    def __init__(self, files: SharedFiles) -> None:
        self._files = files
        self._lock = threading.Lock()
        self._known = 0, Roster()
        """The newest version that this host has seen."""
        self._is_polled = False
        self._changed_at_s = 0.0
        self._error: Exception | None = None

    def read_in_background(self) -> None:
        """Let `read` return the result of a thread's last request, so that it doesn't wait during an outage."""

        def poll() -> None:
            while True:
                due_s = time.monotonic() + BACKGROUND_INTERVAL_S
                time.sleep(HURRIED_INTERVAL_S)
                while self._changed_at_s + HURRIED_S < time.monotonic() < due_s:
                    time.sleep(HURRIED_INTERVAL_S)
                try:
                    self._load()
                    self._error = None
                except (OSError, UserError) as e:
                    self._error = e

        self._is_polled = True
        threading.Thread(target=poll, name="roster", daemon=True).start()

    def read(self) -> Roster:
        """Return the newest roster.

        Raises:
            OSError: The files are unavailable.
            StorageError: The roster is damaged.
        """
        if error := self._error:
            raise error.with_traceback(None)
        if not self._is_polled:
            self._load()
        return self._known[1]

    def update(self, change: Callable[[Roster], Roster]) -> bool:
        """Apply a pure function to the newest roster, atomically. Return whether that changed anything.

        Raises:
            OSError: The files are unavailable, or their disk is full.
            StorageError: The roster is damaged.
        """
        self.read()
        while True:
            version, roster = self._known
            if (changed := change(roster)) == roster:
                return False
            if self._files.create(f"roster/{version + 1}", json.dumps(dataclasses.asdict(changed))):
                break
            self._load()
        self._remember(version + 1, changed)
        if version >= KEPT_VERSIONS:
            with contextlib.suppress(OSError):
                self._files.write(f"roster/{version + 1 - KEPT_VERSIONS}", "")
        return True

    def _load(self) -> None:
        while newer := self._find_newer(self._known[0]):
            version, text = newer
            try:
                return self._remember(version, Roster.from_dict(bounded_json.loads(text)))
            except (ValueError, TypeError, KeyError) as e:
                if not self._find_newer(version):  # otherwise it was emptied while this host was paused
                    where = f"{self._files.location}/roster"
                    raise StorageError(
                        f"{where}/{version} is damaged ({e}): stop all hosts, and delete {where}"
                    ) from None
        return None

    def _remember(self, version: int, roster: Roster) -> None:
        with self._lock:
            if version > self._known[0]:
                self._known = version, roster
                self._changed_at_s = time.monotonic()

    def _find_newer(self, version: int) -> tuple[int, str] | None:
        """Find the newest later version in a logarithmic number of lookups. A directory listing may be stale."""
        found = None
        stride = 1
        while stride:
            try:
                found = version + stride, self._files.read(f"roster/{version + stride}")
                version, stride = version + stride, 2 * stride
            except FileNotFoundError:
                stride //= 2
        return found
