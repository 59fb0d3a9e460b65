"""Forks without the warning that Python gives in a process with several threads."""

import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_fork_warning() -> Iterator[None]:
    """Context manager for outlast's own forks, whose children don't use the locks of the parent's other threads."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"This process .* is multi-threaded", DeprecationWarning)
        yield


def fork() -> int:
    """Call `os.fork` in `without_fork_warning`."""
    with without_fork_warning():
        return os.fork()
