"""Reads of a store without which a process can't start. Imports no torch."""

from collections.abc import Callable

from outlast.core.store.client.remote_fs import describe_error, explain_read_errors, is_permanent
from outlast.core.store.client.retries import backoff, retry
from outlast.utils.messages.log import logger

RETRY_DELAYS_S = tuple(backoff())


def read_with_retries[T](store: str, read: Callable[[], T]) -> T:
    """Return the result of a call that reads a store, or raise `StorageError` if it keeps failing."""

    def announce(error: Exception, delay_s: float) -> None:
        logger.info(f"{store} can't be read, retrying in {delay_s} s: {describe_error(error)}")

    with explain_read_errors(store):
        return retry(read, RETRY_DELAYS_S, announce)


def read_if_usable[T](store: str, read: Callable[[], T]) -> T | None:
    """Call `read_with_retries`, but return None for a wrong URL or wrong credentials, which the run reports later."""

    def attempt() -> T | None:
        try:
            return read()
        except Exception as e:  # each driver has its own types
            if is_permanent(e):
                return None
            raise

    return read_with_retries(store, attempt)
