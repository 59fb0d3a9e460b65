"""The sample indices of a map-style loader's batches, as a pure function of the sampler, the seed and the epoch."""

import bisect
import copy
import itertools
import struct
from collections.abc import Iterator, Sequence, Sized
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from outlast.data.batch_contents import hash_batch
from outlast.data.batch_loading import isolated_rng
from outlast.data.private_generators import PrivateGenerators
from outlast.data.sampler_snapshot import SamplerSnapshot
from outlast.data.streams.state_encoding import decode_state, encode_state
from outlast.errors import DataError
from outlast.gradients.numerics.rng import seed_all
from outlast.parallel import Ranks

_EPOCH = -1
"""A marker mixed into the seed of each epoch's sample order, so that it differs from the seeds of batches."""
_EXACT_SAMPLERS = (SequentialSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler, DistributedSampler)
"""Samplers whose `len` is known not to be an estimate."""
_HASHED_BATCHES = 100
_MAX_TRIAL_EPOCHS = 32
"""A random shuffle of only two items is very unlikely to have one result in so many epochs."""


@dataclass(frozen=True)
class EpochOrder:
    """The sample indices and the RNG seeds of one epoch's batches.

    Attributes:
        seed: The loader's seed.
        epoch: The epoch.
        length: The number of batches.
        declared: The sampler's `len`, which may be an estimate.
        items: What the sampler yielded; if `batch_size` is set, the sample indices to divide into batches.
        batch_size: The number of `items` in a batch, 0 for a single index, or None if they are used as they are.
    """

    seed: int
    epoch: int
    length: int
    declared: int
    items: Sequence[Any]
    batch_size: int | None

    def __getitem__(self, index: int) -> Any:
        """Return the sample indices of a batch, or a single index if the loader doesn't batch."""
        if (size := self.batch_size) is None:
            return self.items[index]
        return [int(i) for i in self.items[index * size : (index + 1) * size]] if size else int(self.items[index])

    def batch_seed(self, index: int) -> int:
        """Return the seed of a batch's random augmentation."""
        if index < self.declared:
            return derive_seed(self.seed, self.epoch * self.declared + index)
        return derive_seed(self.seed, self.epoch, index)


class SampleOrders:
    """The order of each epoch of a loader.

    The order of a `RandomSampler` takes 8 bytes per sample, and that of a `SequentialSampler` none. For any other
    sampler, the epoch's output is kept as a list.

    Args:
        loader: The loader whose sampler is used.
        seed: The seed from which each epoch's seed is derived.
        ranks: The ranks that ask for each order together. If their samplers draw differently, they exchange the orders.
    """

    def __init__(self, loader: "DataLoader[Any]", seed: int, ranks: Ranks) -> None:
        self._seed, self._dataset, self._ranks = seed, loader.dataset, Ranks()
        self._sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        self._inner: Any = self._sampler
        self._batch_size = 0
        if type(self._sampler) is BatchSampler:
            self._inner, self._batch_size = self._sampler.sampler, self._sampler.batch_size
        self._is_builtin = type(self._inner) is SequentialSampler or (
            type(self._inner) is RandomSampler
            and not self._inner.replacement
            and self._inner.num_samples <= len(self._inner.data_source)
        )
        self._is_exact = has_exact_length(loader)
        self._cached = dict[int, EpochOrder]()
        try:
            self._declared = self.first_length = len(self._sampler)
            """The number of batches in epoch 0."""
        except TypeError:
            raise DataError(
                f"{self._name} has no length: expected a sampler with finite epochs; define its __len__"
            ) from None
        self.added_length = 0
        """The number of batches that the other ranks' shares add to the loader's `len`."""
        self._shuffles_in_place = False
        self._generators = PrivateGenerators(self._sampler)
        if self._is_builtin:
            first = EpochOrder(seed, 0, 1, 1, range(len(self._inner.data_source)), self._batch_size)
        else:
            self._generators.record_seeds()
            first = self._first_order()
            if ranks.size > 1 and len({*ranks.all(hash_batch(first.items))}) > 1:
                self._ranks = ranks
                first = self._sampled_order(0)
                self.added_length = first.declared - len(self._sampler)
            self._declared, self.first_length = first.declared, first.length
        if self._ranks.size == 1 and any(getattr(s, "num_replicas", 1) > 1 for s in _with_inner(self._sampler)):
            raise DataError(  # the other shares are out of reach, perhaps in other groups
                f"{self._name} gives each rank different samples: expected a sampler over the entire dataset, because "
                "outlast divides the batches among groups and ranks itself; remove the sampler and use shuffle=True"
            )
        if not self.first_length:
            raise DataError("the loader has no batch: expected at least one per epoch; check batch_size and drop_last")
        self.example = first[0]
        """The sample indices of some batch, the same in all processes."""
        self._starts = [0, self.first_length]
        """The number of each epoch's first batch, as far as known."""

    def order(self, epoch: int) -> EpochOrder:
        """Return an epoch's order. The last two are cached, because a step may span two epochs."""
        if epoch not in self._cached:
            order = self._builtin_order(epoch) if self._is_builtin else self._sampled_order(epoch)
            self._cached = dict([*[*self._cached.items()][-1:], (epoch, order)])
        return self._cached[epoch]

    def locate(self, number: int) -> tuple[int, int]:
        """Return the epoch and the index of a batch that is numbered across epochs.

        Raises:
            DataError: The loader has changed in a way that a restarted process couldn't know.
        """
        if self._is_exact:
            epoch, index = divmod(number, self.first_length)
            self._numbered_length(epoch)
            return epoch, index
        while self._starts[-1] <= number:  # any earlier epoch may be longer or shorter than the sampler's len
            self._starts.append(self._starts[-1] + self._numbered_length(len(self._starts) - 1))
        epoch = bisect.bisect_right(self._starts, number) - 1
        length = self._numbered_length(epoch)
        known = self._starts[epoch + 1] - self._starts[epoch]
        if length != known:
            raise _changed_length(epoch, length, known)
        return epoch, number - self._starts[epoch]

    def clear(self) -> None:
        """Forget the cached sample order of each epoch, because the sampler may have changed."""
        self._cached.clear()

    def _numbered_length(self, epoch: int) -> int:
        """Return an epoch's length, after checking that the epochs before it are as they were at the start."""
        if epoch in self._cached:
            return self._cached[epoch].length
        order = self.order(epoch)
        is_other = order.declared != self._declared
        if not order.length or (is_other and (self._is_builtin or self._sampled_order(0).declared != self._declared)):
            del self._cached[epoch]
            raise _changed_length(epoch, order.length, self.first_length)
        return order.length

    def _builtin_order(self, epoch: int) -> EpochOrder:
        count, length = len(self._inner.data_source), len(self._sampler)
        items: Any = range(count)
        if type(self._inner) is not SequentialSampler:
            generator = torch.Generator().manual_seed(derive_seed(self._seed, _EPOCH, epoch))
            items = torch.randperm(count, generator=generator, device="cpu")[: self._inner.num_samples].numpy()
        return EpochOrder(self._seed, epoch, length, length, items, self._batch_size)

    def _first_order(self) -> EpochOrder:
        """Return a custom sampler's order of epoch 0, and find out whether the sampler shuffles its indices in place.

        Raises:
            DataError: The order depends on earlier iterations in another way.
        """
        initial = SamplerSnapshot(self._inner, self._dataset)
        if (first := self._seeded_order(0)) == self._seeded_order(0):
            return first
        initial.undo_shuffles()
        self._shuffles_in_place = True
        if self._shuffles_randomly(initial) and (first := self._sampled_order(0)) == self._sampled_order(0):
            return first
        raise DataError(
            f"{self._name} gave two orders for the same epoch: expected a sampler that can be seeded; make the "
            "order depend only on random number generators and `set_epoch`, and not on earlier iterations"
        )

    def _shuffles_randomly(self, initial: SamplerSnapshot) -> bool:
        """Return whether the order and each shuffled sequence vary by epoch, if all epochs begin in the same state.

        They don't if the sampler rotates a list, or shuffles it for the next epoch, so that must not be undone.
        """
        constant = set[tuple[str, int]]()
        for epoch in range(_MAX_TRIAL_EPOCHS):
            order = self._seeded_order(epoch)
            some_batches = order.items[:: order.length // _HASHED_BATCHES + 1]
            results = {("order", hash_batch(some_batches)), *initial.undo_shuffles().items()}
            constant = constant & results if epoch else results
            if not constant:
                return True
        return False

    def _sampled_order(self, epoch: int) -> EpochOrder:
        """Return one epoch's sample order from a custom sampler, and leave the sampler's indices in their order."""
        before = SamplerSnapshot(self._inner, self._dataset) if self._shuffles_in_place else None
        own = self._seeded_order(epoch)
        if before:
            own = replace(own, items=_copy_indices(own.items))  # a batch may be one of the sampler's lists
            before.undo_shuffles()
        return own if self._ranks.size == 1 else self._merged(own)

    def _seeded_order(self, epoch: int) -> EpochOrder:
        """Seed the sampler for an epoch, and iterate over it."""
        seed = derive_seed(self._seed, _EPOCH, epoch)
        return self._generators.call(lambda: self._iterate(epoch, seed), seed)

    def _merged(self, own: EpochOrder) -> EpochOrder:
        """Return the batches of all ranks in turn, or only rank 0's if each rank draws about the entire dataset."""
        gathered = self._ranks.all(encode_state([own.items, own.declared]).hex())
        shares, lengths = zip(*(decode_state(bytes.fromhex(each)) for each in gathered), strict=True)
        if isinstance(self._dataset, Sized) and min(map(_num_samples, shares)) > 0.75 * len(self._dataset):
            shares, lengths = shares[:1], lengths[:1]
        items = [batch for turn in itertools.zip_longest(*shares) for batch in turn if batch is not None]
        return replace(own, length=len(items), declared=sum(lengths), items=items)

    def _iterate(self, epoch: int, seed: int) -> EpochOrder:
        with isolated_rng(), ExitStack() as cleanup:
            for sampler in _with_inner(self._sampler):
                if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
                    cleanup.callback(generator.set_state, generator.get_state())
                    if hasattr(sampler, "set_epoch"):  # it may seed the generator only the first time, as TRL's does
                        sampler.set_epoch(epoch)
            seed_all(seed)
            for sampler in _with_inner(self._sampler):
                if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
                    generator.manual_seed(seed)
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            limit = 10 * self._declared + (len(self._dataset) if isinstance(self._dataset, Sized) else 0)
            drawn = itertools.islice(self._sampler, limit + 1)
            items = [batch.tolist() if hasattr(batch, "tolist") else batch for batch in drawn]
            declared = len(self._sampler)
        if len(items) > limit:
            raise DataError(
                f"{self._name} yielded more than {limit} batches in epoch {epoch}, but its length is {declared}: "
                "expected epochs of about that length; make its __iter__ end, or remove its __len__"
            )
        return EpochOrder(self._seed, epoch, len(items), declared, items, None)

    @property
    def _name(self) -> str:
        return type(self._inner).__name__


def has_exact_length(loader: "DataLoader[Any]") -> bool:
    """Return whether a map-style loader's `len` is known to be the number of batches in every epoch."""
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    return type(sampler.sampler if type(sampler) is BatchSampler else sampler) in _EXACT_SAMPLERS


def _copy_indices(indices: Any) -> Any:
    """Return a deep copy, without `deepcopy`'s cost for each number, or for a view of a large tensor."""
    if type(indices) is list:
        return [each if isinstance(each, (int, np.integer)) else _copy_indices(each) for each in indices]
    return indices.clone() if isinstance(indices, torch.Tensor) else copy.deepcopy(indices)


def _num_samples(indices: Any) -> int:
    return sum(map(_num_samples, indices)) if isinstance(indices, list) else 1


def _changed_length(epoch: int, found: int, expected: int) -> DataError:
    return DataError(
        f"the loader has {found} batches in epoch {epoch} and had {expected} at the start: expected epochs of equal "
        "length, so that a batch number determines its epoch; pass a loader that changes as outlast.run(…, data=…)"
    )


def _with_inner(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps."""
    while sampler is not None:
        yield sampler
        sampler = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))


def derive_seed(seed: int, *position: int) -> int:
    """Derive the seed of one batch or one epoch from the base seed."""
    return xxhash.xxh3_64_intdigest(struct.pack(f"<{len(position)}q", *position), seed=seed)
