"""Running a blocking call in a background thread, so that the caller can abandon it."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, TypeVar

POLL_INTERVAL_S = 0.1
"""Interval between checks of whether to abandon the call."""

T = TypeVar("T")


def run_cancellable(
    call: Callable[[], T], check_cancelled: Callable[[], Exception | None], name: str | None = None
) -> T:
    """Run a call in a daemon thread and return its result, or raise its exception.

    Args:
        call: The function to run.
        check_cancelled: Polled while the call runs. An exception that it returns is raised, and the thread is
            abandoned.
        name: The name of the thread.
    """
    future: Future[T] = Future()
    thread = threading.Thread(target=run_into_future, args=(future, call), name=name, daemon=True)
    thread.start()
    while thread.is_alive():
        if error := check_cancelled():
            raise error
        thread.join(POLL_INTERVAL_S)
    return future.result()


class DaemonThreadPool:
    """Runs each call at once, in an idle thread or a new one. Unlike an executor's, the threads never delay an exit."""

    def __init__(self, name: str) -> None:
        self._name, self._idle = name, list[None]()
        self._calls = SimpleQueue[tuple[Future[Any], Callable[[], Any]]]()

    def submit(self, call: Callable[[], T]) -> Future[T]:
        """Start a call. Thread-safe."""
        try:
            self._idle.pop()
        except IndexError:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        self._calls.put((future := Future[T](), call))
        return future

    def _work(self) -> None:
        while True:
            run_into_future(*self._calls.get())
            self._idle.append(None)


def run_into_future(future: Future[T], call: Callable[[], T]) -> None:
    """Run a call and store its result or exception in a future."""
    try:
        future.set_result(call())
    except BaseException as e:  # as executors do, so that the waiter always wakes up
        future.set_exception(e)
