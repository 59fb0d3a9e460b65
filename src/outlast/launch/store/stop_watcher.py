"""Tells a launcher that `outlast stop` was run on its store or its run directory."""

import contextlib
import threading
from collections.abc import Callable
from pathlib import Path

from outlast.core.store import stop_request
from outlast.core.store.stop_request import StopRequest, read_stop_request
from outlast.errors import HaltedError
from outlast.utils.background import run_briefly

INTERVAL_S = 10.0
"""Interval at which a launcher looks for a stop."""
REQUEST_TIMEOUT_S = 10.0


def check_not_stopped(run_dir: str | Path, store: str = "") -> None:
    """Raise `HaltedError` if a stop is in force in a run directory or a store. Either may be ""."""
    if request := _find_request(run_dir, store):
        raise HaltedError(f"this launch trains nothing, because {request}")


class StopWatcher:
    """Looks for a stop in the background.

    Args:
        run_dir: The run directory.

    Attributes:
        request: The stop, once one has been found.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._is_closed = threading.Event()
        self.request: StopRequest | None = None

    def start(self, store: Callable[[], str]) -> None:
        """Begin to poll. `store` returns the checkpoint store, or "", because a script may name one later."""

        def poll() -> None:
            while not (self.request or self._is_closed.wait(INTERVAL_S)):
                self.request = _find_request(self._run_dir, store())

        threading.Thread(target=poll, name="stop request", daemon=True).start()

    def close(self) -> None:
        """Stop polling."""
        self._is_closed.set()


def _find_request(run_dir: str | Path, store: str) -> StopRequest | None:
    """Return the stop that is in force, if any. A store that doesn't answer counts as having none."""
    with contextlib.suppress(OSError):
        if run_dir and Path(run_dir, stop_request.NAME).exists():  # which spares a run without a store its imports
            return read_stop_request(str(run_dir))
    return run_briefly(lambda: read_stop_request(store), REQUEST_TIMEOUT_S) if store else None
