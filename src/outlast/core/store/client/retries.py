"""The retry policy of all requests to a store: delays that double, until the caller's patience is used up."""

import time
from collections.abc import Callable, Iterable, Iterator

from outlast.errors import UserError

PATIENCE_S = 60.0
"""How long a process waits for a store, unless it has a reason to give up sooner or later."""


def backoff(patience_s: float = PATIENCE_S, first_s: float = 1, longest_s: float = 32) -> Iterator[float]:
    """Yield the delays between attempts in seconds, until they add up to `patience_s` or more."""
    delay_s = first_s
    waited_s = 0.0
    while waited_s < patience_s:
        yield delay_s
        waited_s += delay_s
        delay_s = min(2 * delay_s, longest_s)


def retry[T](
    request: Callable[[], T],
    delays_s: Iterable[float],
    on_failure: Callable[[Exception, float], object] = lambda error, delay_s: None,
    sleep: Callable[[float], object] | None = None,
) -> T:
    """Return the result of a request, which is repeated after each delay. The error of the last attempt propagates.

    A `UserError` is an answer rather than an outage, so it propagates at once.

    Args:
        request: The function that uses the store.
        delays_s: A result of `backoff`.
        on_failure: Called with the error and the delay before each retry. It gives up by raising an exception.
        sleep: Replaces `time.sleep`, for a caller that may have to stop waiting.
    """
    for delay_s in delays_s:
        try:
            return request()
        except UserError:
            raise
        except Exception as error:  # each driver has its own types
            on_failure(error, delay_s)
        (sleep or time.sleep)(delay_s)
    return request()
