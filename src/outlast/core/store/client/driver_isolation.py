"""Decides whether a store's driver may run in this process.

Drivers draw from the global generator of `random`: botocore for the delay of a retry, s3transfer for the name of a
temporary file, and aiohttp to choose among waiting requests. They do so in threads of their own and at unpredictable
times, so each draw would change the random numbers of a user's code, and with them the weights. A process therefore
leaves its requests to a helper (`driver_client.py`), unless it has declared that it runs no such code.

The ranks of a rehearsal or a replay call drivers directly too. They have no store, and only download a corpus or a
starting checkpoint, before their first microbatch seeds the generators.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from outlast.config.store_urls import is_folder

_LOCAL_PREFIXES = ("file://", "local://", "memory://")
"""The URLs of fsspec's own drivers that make no requests."""

_allowed_pid: int | None = None
"""The process that has allowed drivers. Its forks may run other code."""


@contextmanager
def allowing_drivers(are_allowed: bool = True) -> Iterator[None]:
    """Context manager for a process that runs none of a user's code, in which all threads call drivers directly."""
    global _allowed_pid
    previous = _allowed_pid
    _allowed_pid = os.getpid() if are_allowed else None
    try:
        yield
    finally:
        _allowed_pid = previous


def needs_helper(address: str) -> bool:
    """Return whether this process must leave its requests to a store to the helper."""
    return not (_allowed_pid == os.getpid() or is_folder(address) or address.startswith(_LOCAL_PREFIXES))
