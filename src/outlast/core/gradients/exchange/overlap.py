"""An all-reduce that runs in a background thread while the step's last backward pass produces its chunks."""

import threading
from collections.abc import Callable, Iterable, Sequence, Sized
from concurrent import futures
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch

from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError, StepCounters


class Chunks(Protocol):
    """A gradient that the backward pass produces by *bucket* of parameters, and that is sent by *chunk*."""

    device: torch.device
    num_chunks: int

    @property
    def buckets(self) -> Sized:
        """The buckets."""
        ...

    def chunks_of(self, index: int) -> range:
        """Return the chunks that hold elements of the bucket with this index."""
        ...


@dataclass(frozen=True)
class Background:
    """The coordinator's offer to communicate in the background.

    Attributes:
        submit: Starts a function in another thread. Returns None if the groups aren't connected.
        timeout_s: How long that thread waits for the backward pass to complete a chunk.
    """

    submit: Callable[[Callable[[Exchange], Any]], futures.Future[Any] | None]
    timeout_s: float


class Overlap:
    """Hands chunks from the backward pass to the thread that exchanges them.

    Args:
        buffer: The gradient.
        timeout_s: How long `wait` blocks.
    """

    future: futures.Future[Any]
    """The background exchange."""

    def __init__(self, buffer: Chunks, timeout_s: float) -> None:
        self._buffer = buffer
        self._timeout_s = timeout_s
        self._missing = [set[int]() for _ in range(buffer.num_chunks)]
        """The buckets of each chunk to which something may still be added."""
        for index in range(len(buffer.buckets)):
            for chunk in buffer.chunks_of(index):
                self._missing[chunk].add(index)
        self._events: list[list[Any]] = [[] for _ in self._missing]
        self._changed = threading.Condition()
        self._is_cancelled = False
        self._closing: tuple[StepCounters, int] | None = None

    def release(self, buckets: Iterable[int]) -> None:
        """Record that nothing more is added to these buckets, beyond what is queued on the current stream."""
        device = self._buffer.device
        events = [torch.cuda.current_stream(device).record_event()] if device.type == "cuda" else []
        with self._changed:
            for index in buckets:
                for chunk in self._buffer.chunks_of(index):
                    if index in self._missing[chunk]:
                        self._missing[chunk].remove(index)
                        self._events[chunk] += events
                        if not self._missing[chunk]:
                            self._changed.notify()

    def close(self, counters: StepCounters, seal: int) -> None:
        """Release all buckets, and hand over this group's complete counters and its seal."""
        self.release(range(len(self._buffer.buckets)))
        with self._changed:
            self._closing = counters, seal
            self._changed.notify()

    def wait_until_closed(self) -> tuple[StepCounters, int]:
        """Block until `close` is called, and return its arguments. It raises as `wait` does."""
        return self._wait_for(lambda: self._closing)

    def wait(self, chunk: int) -> None:
        """Block until a chunk is complete. On a GPU, the current stream then waits for the kernels that write it.

        Raises:
            IncompleteStepError: The all-reduce was cancelled, or the backward pass is too slow.
        """
        self._wait_for(lambda: not self._missing[chunk])
        for event in self._events[chunk]:
            torch.cuda.current_stream(self._buffer.device).wait_event(event)

    def _wait_for[T](self, get: Callable[[], T | None]) -> T:
        with self._changed:
            self._changed.wait_for(lambda: self._is_cancelled or get(), self._timeout_s)
            if self._is_cancelled or not (result := get()):
                cause = "was abandoned" if self._is_cancelled else f"took more than {self._timeout_s:.0f} s"
                raise IncompleteStepError(f"the all-reduce is incomplete: this group's backward pass {cause}")
        return result

    def cancel(self) -> None:
        """End the background exchange, and wait until it no longer touches the sums. Its operations have timeouts."""
        with self._changed:
            self._is_cancelled = True
            self._changed.notify()
        futures.wait([self.future])
        del self.future  # its error's traceback refers to this object, and that cycle would keep the gradient alive


def completion_times(buffer: Chunks, arrivals: Sequence[int]) -> np.ndarray[Any, np.dtype[np.int64]]:
    """Return for each chunk how many buckets precede its last in a backward pass that produces them in this order.

    Buckets that aren't listed count as last.
    """
    position = {index: i for i, index in enumerate(arrivals)}
    times = [0] * buffer.num_chunks
    num_buckets = len(buffer.buckets)
    for index in range(num_buckets):
        for chunk in buffer.chunks_of(index):
            times[chunk] = max(times[chunk], position.get(index, num_buckets))
    return np.array(times, np.int64)
