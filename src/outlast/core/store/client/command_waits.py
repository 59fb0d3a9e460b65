"""Makes a command say that it is waiting for a store, and give up on one that has never answered."""

import contextlib
import math
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from outlast.utils.background import run_cancellable
from outlast.utils.messages.plain_text import single_line

NOTICE_S = 7.0
"""How long a request may take before the command says that it is waiting."""
FIRST_ANSWER_S = 60.0
"""How long a store may take for its first answer. A later one, such as a long listing, has the usual limit."""
NOTICE_INTERVAL_S = 60.0


@dataclass
class _Command:
    is_training: bool
    has_answer: bool = False
    noticed_at_s: float = -math.inf


_command: _Command | None = None


@contextlib.contextmanager
def reporting_waits(is_training: bool) -> Iterator[None]:
    """Context manager for a command. One that trains only reports a first answer that is late, and keeps waiting."""
    global _command
    _command = _Command(is_training)
    try:
        yield
    finally:
        _command = None


def await_store[T](address: str, request: Callable[[], T], is_transfer: bool) -> T:
    """Return the result of a request to a remote store. Outside of `reporting_waits`, just call it.

    Args:
        address: The store.
        request: Makes the request.
        is_transfer: Whether it moves large files, and so takes long even if the store is healthy.

    Raises:
        TimeoutError: The store has never answered this command.
    """
    command = _command
    if not command or (command.has_answer and (is_transfer or command.is_training)):
        return request()
    began_s = time.monotonic()

    def check() -> TimeoutError | None:
        now_s = time.monotonic()
        if now_s > began_s + FIRST_ANSWER_S and not (command.has_answer or command.is_training or is_transfer):
            return TimeoutError(f"no answer within {FIRST_ANSWER_S:g} s")
        if now_s > max(began_s + NOTICE_S, command.noticed_at_s + NOTICE_INTERVAL_S):
            command.noticed_at_s = now_s
            print(single_line(f"outlast: waiting for an answer from {address}"), file=sys.stderr, flush=True)
        return None

    try:
        result = run_cancellable(request, check)
    except FileNotFoundError:
        command.has_answer = True
        raise
    command.has_answer = True
    return result
