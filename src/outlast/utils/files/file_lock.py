"""A lock on a file, with a limit on the wait. Imports no torch."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_POLL_S = 0.02


@contextmanager
def file_lock(path: Path, timeout_s: float, is_shared: bool = False) -> Iterator[bool]:
    """Context manager that holds a lock, so that the threads and processes of a host take turns.

    Those that pass `is_shared` may hold it together.

    Yields:
        False if another holder has kept the lock for `timeout_s`, as a paused process does. A disk without locks
        counts as locked.
    """
    import fcntl  # not at the top: commands that run on Windows import this module

    deadline = time.monotonic() + timeout_s
    is_held = True
    with path.open("w") as file:
        while True:
            try:
                fcntl.flock(file, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    is_held = False
                    break
                time.sleep(_POLL_S)
            except OSError:
                break
        try:
            yield is_held
        finally:
            with suppress(OSError):  # closing isn't enough if a loader's worker was forked meanwhile
                fcntl.flock(file, fcntl.LOCK_UN)
