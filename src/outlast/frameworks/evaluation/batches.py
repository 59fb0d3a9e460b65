"""The batches of one evaluation, with the seeds that make each the same wherever it is computed."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from outlast.core.gradients.numerics.rng import RngState, derive_seed, seed_all
from outlast.frameworks.evaluation.reader import PlannedReader
from outlast.programs.data.batch_loading import BatchRequest
from outlast.programs.effects.obstacles import Obstacle
from outlast.programs.state.tracking.ownership import summarize


class SequentialData(Obstacle):
    """A loader's workers give the right batches only if they read all of them in order."""


class EvaluationBatches:
    """Reads and seeds an evaluation's batches by their index.

    Args:
        reader: Loads the batches.
        order: The sample indices of each batch.
        seed: The evaluation's seed.
    """

    def __init__(self, reader: PlannedReader, order: Sequence[Any], seed: int) -> None:
        self._reader = reader
        is_batch = reader.loader.batch_sampler is not None
        self._requests = [BatchRequest(derive_seed(seed, i), indices, is_batch) for i, indices in enumerate(order)]
        self._checked_requests = [request._replace(checked_epoch=0) for request in self._requests]

    def __len__(self) -> int:
        return len(self._requests)

    def read(self, index: int, following: Iterable[int]) -> Any:
        """Return a batch whose turn it is, and prefetch those that are expected next."""
        return self._reader.read(self._requests[index], (self._requests[i] for i in following)).batch

    def read_ahead(self, index: int, following: Iterable[int]) -> Any:
        """Like `read`, but for a batch that is read out of order.

        Raises:
            SequentialData: The batch depends on what has been read before.
        """
        requests = self._checked_requests
        loaded = self._reader.read(requests[index], (requests[i] for i in following))
        if loaded.positions:
            self._reader.close()  # new workers start from this process's copy of the dataset
            raise SequentialData(f"reading a batch changes {summarize(loaded.positions)}")
        return loaded.batch

    @contextmanager
    def seeded(self, index: int) -> Iterator[None]:
        """Context manager for computing a batch, which seeds the global RNGs and then restores them."""
        rng = RngState()
        seed_all(derive_seed(self._requests[index].seed))
        try:
            yield
        finally:
            rng.restore()
