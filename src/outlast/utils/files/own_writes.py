"""The mark by which outlast's own writes are told from those of the program that runs in the same process.

A file that `core/run_dir/own_files.py` lists needs no mark, and neither does one that `RemoteFS` writes.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_own = ContextVar("is_own_write", default=False)


@contextmanager
def own_writes() -> Iterator[None]:
    """Context manager or decorator in which this thread's changes to files are outlast's, and so are no outputs."""
    token = _is_own.set(True)
    try:
        yield
    finally:
        _is_own.reset(token)


def is_own_write() -> bool:
    """Return whether this thread is inside `own_writes`."""
    return _is_own.get()
