"""The result of iterating over a loader's sampler for one epoch; see `sample_orders.py`."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from outlast.core.gradients.numerics.rng import derive_seed

_EPOCH_MARKER = -1
"""Mixed into the seed of each epoch's sample order, so that it differs from the seeds of batches."""


@dataclass(frozen=True)
class EpochOrder:
    """The sample indices and the RNG seeds of one epoch's batches.

    Attributes:
        seed: The loader's seed.
        epoch: The epoch.
        length: The number of batches.
        declared_length: The sampler's `len`, which may be an estimate.
        items: What the sampler has yielded for each batch, or else the flat sequence of all sample indices.
        batch_size: None in the first case. In the second, the number of indices in a batch, or 0 if the loader doesn't
            batch.
    """

    seed: int
    epoch: int
    length: int
    declared_length: int
    items: Sequence[Any]
    batch_size: int | None

    def __getitem__(self, index: int) -> Any:
        """Return the sample indices of a batch, or a single index if the loader doesn't batch."""
        if self.batch_size is None:
            return self.items[index]
        if self.batch_size == 0:
            return int(self.items[index])
        start = index * self.batch_size
        return [int(sample) for sample in self.items[start : start + self.batch_size]]

    def batch_seed(self, index: int) -> int:
        """Return the seed of a batch's random augmentation."""
        if index < self.declared_length:
            return derive_seed(self.seed, self.epoch * self.declared_length + index)
        # The formula above would give this surplus batch the seed of one in the next epoch.
        return derive_seed(self.seed, self.epoch, index)


def epoch_seed(seed: int, epoch: int) -> int:
    """Return the seed with which an epoch's samples are shuffled, given the loader's seed."""
    return derive_seed(seed, _EPOCH_MARKER, epoch)
