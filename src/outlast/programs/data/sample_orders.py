"""Which samples each batch of a map-style loader has, without iterating over the batches before it.

A `DataLoader` gets its sample indices by iterating over a sampler, so what comes next depends on everything that the
process has drawn before. But any group must be able to load any batch, even right after a restart. So outlast computes
the order of a whole epoch at once, from only the loader's seed and the epoch's number, and looks batches up in that:

    orders = SampleOrders(loader, seed, ranks)  # 10 samples, with batch_size=4 and shuffle=True
    epoch, index = orders.locate(7)             # (2, 1), because each epoch has three batches
    orders.order(epoch)[index]                  # such as [3, 9, 0, 4], and the same in every process

The orders of `shuffle=True` and `shuffle=False` are *built in*: they are computed without running the sampler, and take
8 bytes per sample or none. Any other sampler is run by `seeded_sampler.py`, and its output is kept as a list.
"""

import bisect
from typing import Any

import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from outlast.core.parallel import Ranks
from outlast.errors import DataError
from outlast.programs.data.epoch_order import EpochOrder, epoch_seed
from outlast.programs.data.seeded_sampler import SeededSampler, find_samplers

_EXACT_SAMPLERS = (SequentialSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler, DistributedSampler)
"""Samplers whose `len` is known not to be an estimate."""
_CACHED_EPOCHS = 2
"""A step may span two epochs."""


class SampleOrders:
    """The order of each epoch of a loader, and the numbering of its batches across epochs.

    Args:
        loader: The loader whose sampler is used.
        seed: The seed from which each epoch's seed is derived.
        ranks: The ranks that ask for each order together. If their samplers draw differently, they exchange the orders.

    Attributes:
        first_length: The number of batches in epoch 0.
        added_length: The number of batches that the other ranks' samplers add to the loader's `len`.
        example: The sample indices of some batch, the same in all processes.

    Raises:
        DataError: The sampler has no length or no batch, can't be seeded, or yields only one rank's samples.
    """

    def __init__(self, loader: "DataLoader[Any]", seed: int, ranks: Ranks) -> None:
        self._seed = seed
        self._samplers = find_samplers(loader)
        self._seeded_sampler = SeededSampler(loader, seed)
        self._is_builtin = _has_builtin_order(self._samplers.inner)
        self._has_exact_length = has_exact_length(loader)

        first = self._unshuffled_order() if self._is_builtin else self._seeded_sampler.prepare(ranks)
        self._seeded_sampler.check_covers_dataset()
        if not first.length:
            raise DataError("the loader has no batch: expected at least one per epoch; check batch_size and drop_last")
        self.first_length = first.length
        self.added_length = self._seeded_sampler.added_length
        self.example = first[0]

        self._first_declared_length = first.declared_length
        self._cached = dict[int, EpochOrder]()
        self._epoch_starts = [0, first.length]
        """The number of each epoch's first batch, as far as known. It is used only if the `len` may be an estimate."""

    def order(self, epoch: int) -> EpochOrder:
        """Return an epoch's order."""
        if epoch not in self._cached:
            order = self._builtin_order(epoch) if self._is_builtin else self._sampled_order(epoch)
            if len(self._cached) == _CACHED_EPOCHS:
                oldest = next(iter(self._cached))
                del self._cached[oldest]
            self._cached[epoch] = order
        return self._cached[epoch]

    def locate(self, number: int) -> tuple[int, int]:
        """Return the epoch of a batch that is numbered across epochs, and its index in that epoch.

        Raises:
            DataError: The loader has changed in a way that a restarted process couldn't know.
        """
        if self._has_exact_length:
            epoch, index = divmod(number, self.first_length)
            self._checked_length(epoch)
            return epoch, index

        # Each epoch may be longer or shorter than the sampler's `len`, so the earlier ones have to be counted.
        starts = self._epoch_starts
        while starts[-1] <= number:
            uncounted_epoch = len(starts) - 1
            starts.append(starts[-1] + self._checked_length(uncounted_epoch))
        epoch = bisect.bisect_right(starts, number) - 1
        length = self._checked_length(epoch)
        counted_length = starts[epoch + 1] - starts[epoch]
        if length != counted_length:
            raise _changed_length_error(epoch, length, counted_length)
        return epoch, number - starts[epoch]

    def clear(self) -> None:
        """Forget the cached orders, because the sampler may have changed."""
        self._cached.clear()

    def _checked_length(self, epoch: int) -> int:
        """Return an epoch's number of batches, after checking that the batches before it still have their numbers."""
        if epoch in self._cached:
            return self._cached[epoch].length
        order = self.order(epoch)
        if not order.length or self._was_resized(order):
            del self._cached[epoch]
            raise _changed_length_error(epoch, order.length, self.first_length)
        return order.length

    def _was_resized(self, order: EpochOrder) -> bool:
        """Return whether a new order shows that the script has changed the loader's length since the start."""
        if order.declared_length == self._first_declared_length:
            return False
        if self._is_builtin:
            return True
        # A custom sampler's `len` may depend on the epoch. Every process sees that alike, if epoch 0 is unchanged.
        return self._sampled_order(0).declared_length != self._first_declared_length

    def _unshuffled_order(self) -> EpochOrder:
        """Return epoch 0 with the samples in the dataset's order, which is enough for its length and an example."""
        length = self._seeded_sampler.declared_length
        indices = range(len(self._samplers.inner.data_source))
        return EpochOrder(self._seed, 0, length, length, indices, self._samplers.batch_size)

    def _builtin_order(self, epoch: int) -> EpochOrder:
        """Return an epoch's order without running the sampler."""
        sampler = self._samplers.inner
        dataset_size = len(sampler.data_source)
        length = len(self._samplers.outer)
        indices: Any = range(dataset_size)
        if type(sampler) is not SequentialSampler:
            generator = torch.Generator().manual_seed(epoch_seed(self._seed, epoch))
            permutation = torch.randperm(dataset_size, generator=generator, device="cpu")
            indices = permutation[: sampler.num_samples].numpy()
        return EpochOrder(self._seed, epoch, length, length, indices, self._samplers.batch_size)

    def _sampled_order(self, epoch: int) -> EpochOrder:
        """Return an epoch's order by running the sampler. `outlast rehearse --original` does so for all samplers."""
        return self._seeded_sampler.order(epoch)


def has_exact_length(loader: "DataLoader[Any]") -> bool:
    """Return whether a map-style loader's `len` is known to be the number of batches in every epoch."""
    return type(find_samplers(loader).inner) in _EXACT_SAMPLERS


def _has_builtin_order(sampler: Any) -> bool:
    """Return whether a sampler yields the dataset's indices in order, or at most one random permutation of them."""
    if type(sampler) is RandomSampler:
        return not sampler.replacement and sampler.num_samples <= len(sampler.data_source)
    return type(sampler) is SequentialSampler


def _changed_length_error(epoch: int, found: int, expected: int) -> DataError:
    return DataError(
        f"the loader has {found} batches in epoch {epoch} and had {expected} at the start: expected epochs of equal "
        "length, so that a batch number determines its epoch; pass a loader that changes as outlast.run(…, data=…)"
    )
