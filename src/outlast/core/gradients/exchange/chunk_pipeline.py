"""The pipeline that all-reduces a gradient chunk by chunk, as a reduce-scatter and an all-gather.

Each group sums its part of a chunk, and sends the result to all others, so all get identical means.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from outlast.core.gradients.exchange.counter_exchange import GatheredCounters
from outlast.core.gradients.exchange.interface import Wait
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError

IN_FLIGHT = 2
"""How many chunks are in the reduce-scatter at once, and how many in the all-gather."""


class ChunkPipeline(ABC):
    """One all-reduce of some chunks. After an error, buffers in flight are left to the transport.

    Args:
        opening: Has the order in which the chunks are sent, and the stamp that identifies this all-reduce. Each part
            repeats the stamp, plus its chunk, so that a stale one is never summed.
    """

    def __init__(self, opening: GatheredCounters) -> None:
        self._opening = opening
        self._scattering = deque[tuple[int, Wait, Any]]()
        self._gathering = deque[tuple[int, Wait, Tensor]]()

    def run(self) -> None:
        """Exchange all chunks."""
        self.start(lambda chunk: None)
        self.finish()

    def start(self, wait_until_complete: Callable[[int], None]) -> None:
        """Exchange chunks until the last is on its way, each after `wait_until_complete(chunk)` has returned.

        The order of operations doesn't depend on timing, because it must be the same on all groups.

        Raises:
            IncompleteStepError: A message belongs to another all-reduce.
        """
        for chunk in self._opening.chunk_order:
            if len(self._scattering) == IN_FLIGHT:
                self._reduce_oldest()
            wait_until_complete(chunk)
            self._scattering.append((chunk, *self._scatter(chunk)))

    def finish(self) -> None:
        """Complete the chunks that are in flight after `start`, and raise as it does."""
        while self._scattering:
            self._reduce_oldest()
        while self._gathering:
            self._store_oldest()

    def _reduce_oldest(self) -> None:
        chunk, wait, scattered = self._scattering.popleft()
        wait()
        self._gathering.append((chunk, *self._reduce(chunk, scattered)))
        if len(self._gathering) == IN_FLIGHT:
            self._store_oldest()

    def _store_oldest(self) -> None:
        chunk, wait, means = self._gathering.popleft()
        wait()
        self._store(chunk, means)

    def _check_stamps(self, chunk: int, stamps: Sequence[int]) -> None:
        if stale := [group for group, stamp in enumerate(stamps) if stamp != self._opening.stamp + chunk]:
            raise IncompleteStepError(
                f"the all-reduce is incomplete: groups {stale[:5]} sent a stale part of gradient chunk {chunk}"
            )

    @abstractmethod
    def _scatter(self, chunk: int, /) -> tuple[Wait, Any]:
        """Start sending each group its part. Return a function that waits for that, and what `_reduce` needs."""

    @abstractmethod
    def _reduce(self, chunk: int, scattered: Any, /) -> tuple[Wait, Tensor]:
        """Start sending the mean of this group's part to all. Return a function that waits for that, and the means."""

    @abstractmethod
    def _store(self, chunk: int, means: Tensor, /) -> None:
        """Keep a chunk's complete means."""
