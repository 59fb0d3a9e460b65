"""Progress lines for the replay of a stream, and the notice that keeps a long replay from counting as a hang."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

from outlast.utils.messages.log import logger

PEER_WAIT_S = 2.0
"""How long the other groups wait for a replay before they continue without this group."""
LOG_INTERVAL_S = 5.0
_BAR_WIDTH = 20

Busy = Callable[[str, float], AbstractContextManager[Any]]
_announcers = list[Busy]()


@contextmanager
def announcing_replays(busy: Busy) -> Iterator[None]:
    """Context manager that runs all replays inside a coordinator's `busy`, wherever a front end causes one."""
    _announcers.append(busy)
    try:
        yield
    finally:
        _announcers.remove(busy)


@contextmanager
def replaying(total: int | None, clock: Callable[[], float] = time.monotonic) -> Iterator[Callable[[], None]]:
    """Context manager for reading and discarding `total` batches, if known. It yields a function to call after each."""
    started_at = logged_at = clock()
    done = 0

    def advance() -> None:
        nonlocal done, logged_at
        done += 1
        if (now := clock()) - logged_at >= LOG_INTERVAL_S or (done == total and logged_at > started_at):
            logged_at = now
            logger.info(progress_line(done, total, now - started_at))

    with ExitStack() as stack:
        if total != 0 and _announcers:
            stack.enter_context(_announcers[-1]("replaying its data stream", PEER_WAIT_S))
        yield advance


def progress_line(done: int, total: int | None, elapsed_s: float) -> str:
    """Return a progress bar as one line, which also suits log files and the launcher's merged output."""
    if total is None:
        return f"replaying the data stream: {done:,} batches"
    bar = "#" * (_BAR_WIDTH * done // total)
    left = f"about {elapsed_s * (total - done) / done:.0f} s left" if done < total else f"done in {elapsed_s:.0f} s"
    return f"replaying the data stream [{bar:<{_BAR_WIDTH}}] {done:,} of {total:,} batches, {left}"
