"""What all of xdist's workers share during one run of pytest: a directory, and results that are computed once."""

import atexit
import fcntl
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

_DIRECTORY, _PID = "TEST_SESSION_DIR", "TEST_SESSION_PID"


def begin_session() -> None:
    """Begin a session that this process's descendants share, and that ends when this process exits."""
    directory = tempfile.mkdtemp(prefix="outlast-tests-")
    os.environ.update({_DIRECTORY: directory, _PID: str(os.getpid())})

    @atexit.register
    def remove_directory() -> None:
        if os.getpid() == session_pid():  # not a fork
            shutil.rmtree(directory, ignore_errors=True)


def session_pid() -> int:
    """Return the pid of the process that began the session."""
    return int(os.environ[_PID])


@contextmanager
def locked_path(name: str, key: object) -> Iterator[Path]:
    """Yield the session's path for a name and the `repr` of a key. Other processes wait for it until the block ends."""
    if _DIRECTORY not in os.environ:  # outside pytest
        begin_session()
    path = Path(os.environ[_DIRECTORY], f"{name}-{hashlib.sha256(repr(key).encode()).hexdigest()[:12]}")
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)  # unlike `flock`, a fork doesn't keep it locked
        yield path


def shared_directory(name: str, key: object, fill: Callable[[Path], object]) -> Path:
    """Return a directory that is filled once per session.

    Args:
        name: The kind of contents.
        key: Everything else that the contents depend on. Its `repr` must be the same in each process.
        fill: Writes the contents into an empty directory. If it fails, the next caller starts again.
    """
    with locked_path(name, key) as directory:
        if not (complete := directory.with_suffix(".complete")).exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            fill(directory)
            complete.touch()
    return directory
