"""Running a blocking call in a background thread, so that the caller can abandon it."""

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

POLL_INTERVAL_S = 0.1
"""Interval between checks of whether to abandon the call."""


def run_cancellable[T](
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


def run_with_timeout[T](call: Callable[[], T], timeout_s: float, message: str = "timed out") -> T:
    """Return the result of a call, or abandon it and raise `TimeoutError` with the message if it takes too long."""
    deadline_s = time.monotonic() + timeout_s
    return run_cancellable(call, lambda: TimeoutError(message) if time.monotonic() > deadline_s else None)


def run_briefly[T](call: Callable[[], T], timeout_s: float = 20.0) -> T | None:
    """Return the result of a call that the caller can do without, or None if it fails or takes too long."""
    with suppress(Exception):
        return run_with_timeout(call, timeout_s)
    return None


class DaemonThreadPool:
    """Runs calls in idle threads, or in new ones up to a limit. Unlike an executor's, they never delay an exit."""

    def __init__(self, name: str, max_workers: float = math.inf) -> None:
        self._name = name
        self._max_workers = max_workers
        self._idle = list[None]()
        self._num_threads = 0
        self._calls = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]()
        self._lock = threading.Lock()

    def submit[T](self, call: Callable[..., T], *args: Any) -> Future[T]:
        """Start a call, or queue it if the most threads are busy. Thread-safe.

        Once the call has returned, the pool no longer refers to it or to its arguments.
        """
        with self._lock:
            if self._idle:
                self._idle.pop()
            elif self._num_threads < self._max_workers:
                self._num_threads += 1
                threading.Thread(target=self._work, name=self._name, daemon=True).start()
        future = Future[T]()
        pending = [partial(call, *args)]
        self._calls.put((future, lambda: pending.pop()()))
        return future

    def shutdown(self, wait: bool = False) -> None:
        """Let the threads end after the queued calls. This never waits; the argument is that of an executor."""
        for _ in range(self._num_threads):
            self._calls.put(None)

    def _work(self) -> None:
        while call := self._calls.get():
            run_into_future(*call)
            del call  # an idle thread must not keep the result alive
            self._idle.append(None)


def run_into_future[T](future: Future[T], call: Callable[[], T]) -> None:
    """Run a call and store its result or exception in a future."""
    try:
        future.set_result(call())
    except BaseException as e:  # as executors do, so that the waiter always wakes up
        future.set_exception(e)
