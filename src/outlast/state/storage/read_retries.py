"""Reads of a store without which a process can't start. Imports no torch."""

import time
from collections.abc import Callable
from typing import TypeVar

from outlast.errors import UserError
from outlast.state.storage.remote_fs import describe_error, explain_read_errors, is_permanent
from outlast.utils.log import logger

RETRY_DELAYS_S = (1, 2, 4, 8, 16, 32)

T = TypeVar("T")


def read_with_retries(store: str, read: Callable[[], T]) -> T:
    """Return the result of a call that reads a store, or raise `StorageError` if it keeps failing."""
    for delay_s in RETRY_DELAYS_S:
        try:
            return read()
        except UserError:
            raise
        except Exception as e:  # each driver has its own types
            logger.info(f"{store} can't be read, retrying in {delay_s} s: {describe_error(e)}")
            time.sleep(delay_s)
    with explain_read_errors(store):
        return read()


def read_if_usable(store: str, read: Callable[[], T]) -> T | None:
    """Call `read_with_retries`, but return None for a wrong URL or wrong credentials, which the run reports later."""

    def attempt() -> T | None:
        try:
            return read()
        except Exception as e:  # each driver has its own types
            if is_permanent(e):
                return None
            raise

    return read_with_retries(store, attempt)
