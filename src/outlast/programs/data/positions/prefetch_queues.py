"""Observes the bounded queues from which a script takes what another thread has read ahead.

After a restart, that thread begins again at its first item, so as many items are discarded as the script had taken.
It draws random numbers as it goes, so these are saved and restored only while it waits for room in its queue.
"""

import queue
import sys
import threading
import time
import weakref
from collections import deque
from dataclasses import dataclass
from types import FrameType
from typing import Any

from outlast.utils.code_events import watch_code
from outlast.utils.messages.replay_progress import replaying

ITEM_TIMEOUT_S = 60.0
"""If a queue stays empty for this long, no thread fills it by itself."""
FILL_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.002
_GET = queue.Queue._get.__code__
_PUT = queue.Queue._put.__code__


@dataclass
class _Use:
    """How a queue has been used during training.

    Attributes:
        num_taken: How many items the training's thread has taken.
        producer: The thread that has last put one.
        gets_full: Whether only other threads fill it, and waiting for that has always succeeded.
    """

    num_taken: int = 0
    producer: threading.Thread | None = None
    gets_full: bool = True


class PrefetchQueues:
    """Observes all bounded queues from `open` until `close`."""

    def __init__(self) -> None:
        self._uses = weakref.WeakKeyDictionary[Any, _Use]()
        self._lock = threading.Lock()
        self._thread = threading.get_ident()

    def open(self) -> None:
        """Begin to observe."""
        watch_code(_GET, {sys.monitoring.events.PY_START: self._on_get})
        watch_code(_PUT, {sys.monitoring.events.PY_START: self._on_put})

    def close(self) -> None:
        """Stop observing."""
        watch_code(_GET, {})
        watch_code(_PUT, {})

    def num_taken(self, items: Any) -> int:
        """Return how many items training has taken from a value, which is 0 unless that is a bounded queue."""
        return self._use_of(items).num_taken if is_bounded_queue(items) else 0

    def advance(self, items: Any, num_taken: int) -> None:
        """Take items from a queue until it has a given `num_taken`."""
        taken = deque[Any](maxlen=items.maxsize)
        try:
            with replaying(max(0, num_taken - self.num_taken(items))) as note_item:
                for _ in range(num_taken - self.num_taken(items)):
                    taken.append(items.get(timeout=ITEM_TIMEOUT_S))
                    note_item()
        except queue.Empty:  # the script needs them, as it does a pool of buffers
            for item in taken:
                items.put_nowait(item)

    def await_producers(self) -> None:
        """Wait until each thread from which training takes items has ended, or waits for room in its queue."""
        with self._lock:
            uses = [(items, use) for items, use in self._uses.items() if use.num_taken]
        for items, use in uses:
            deadline = time.monotonic() + FILL_TIMEOUT_S
            while use.gets_full and _is_being_filled(items, use):
                time.sleep(_POLL_INTERVAL_S)
                use.gets_full = time.monotonic() < deadline

    def _use_of(self, items: Any) -> _Use:
        with self._lock:
            return self._uses.setdefault(items, _Use())

    def _on_get(self, frame: FrameType) -> None:
        items = frame.f_locals["self"]
        if is_bounded_queue(items) and threading.get_ident() == self._thread:
            self._use_of(items).num_taken += 1

    def _on_put(self, frame: FrameType) -> None:
        items = frame.f_locals["self"]
        if is_bounded_queue(items):
            use = self._use_of(items)
            use.producer = threading.current_thread()
            if threading.get_ident() == self._thread:
                use.gets_full = False


def is_bounded_queue(value: Any) -> bool:
    """Return whether a value is a queue that blocks its producer when it is full."""
    return type(value) is queue.Queue and value.maxsize > 0


def _is_being_filled(items: Any, use: _Use) -> bool:
    if items.full() and items.not_full._waiters:
        return False
    # A thread that has filled the queue before training may not have woken up yet.
    return use.producer is None or use.producer.is_alive()
