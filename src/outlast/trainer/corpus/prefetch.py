"""Prefetching of batches in a background thread while the model computes."""

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor


class Prefetcher[T]:
    """Loads ranges of samples in the background before they are requested.

    Args:
        read: Loads a range of samples. It must be pure, because it may run at any time and in any thread.
        max_prefetched: Maximum number of results to keep ready.
    """

    def __init__(self, read: Callable[[range], T], max_prefetched: int = 2) -> None:
        self._read = read
        self._max_prefetched = max_prefetched
        self._pending: deque[range] = deque()
        self._futures: dict[range, Future[T]] = {}
        self._executor = ThreadPoolExecutor(1, "read-ahead")

    def expect(self, ranges: Iterable[range]) -> None:
        """Start prefetching the sample ranges that will be requested next, in order, and drop all others."""
        upcoming = list(ranges)
        self._futures = {samples: future for samples, future in self._futures.items() if samples in upcoming}
        self._pending = deque(samples for samples in upcoming if samples not in self._futures)
        self._submit_pending()

    def get(self, samples: range) -> T:
        """Return the data for a range of samples: the prefetched result, or else a fresh read. Errors propagate."""
        future = self._futures.pop(samples, None)
        if future is None and samples in self._pending:
            self._pending.remove(samples)
        self._submit_pending()
        return self._read(samples) if future is None else future.result()

    def _submit_pending(self) -> None:
        while self._pending and len(self._futures) < self._max_prefetched:
            samples = self._pending.popleft()
            self._futures[samples] = self._executor.submit(self._read, samples)
