"""Runs a user's sampler so that its output depends only on the loader's seed and on the epoch.

Left to itself, a sampler may give two processes different orders for one epoch. Each cause has its remedy:

- It draws random numbers. So the global generators and its own are seeded for each epoch, and restored afterwards.
- It shuffles a list of indices in place, so that each epoch starts from the previous one's order. That shuffle is
  undone after each epoch (`sampler_snapshot.py`).
- It gives each rank other samples, as a `DistributedSampler` does. The ranks then merge their batches into one order,
  because outlast divides the batches itself.

`SeededSampler.prepare` finds out whether the last two apply, by drawing epoch 0 repeatedly and comparing the results.
"""

import copy
import itertools
from collections.abc import Iterator, Sized
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader

from outlast.core.gradients.numerics.rng import seed_all
from outlast.core.parallel import Ranks
from outlast.errors import DataError
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.batch_loading import isolated_rng
from outlast.programs.data.epoch_order import EpochOrder, epoch_seed
from outlast.programs.data.private_generators import PrivateGenerators
from outlast.programs.data.sampler_snapshot import SamplerSnapshot
from outlast.programs.data.streams.state_encoding import decode_state, encode_state

_HASHED_BATCHES = 100
"""About how many of an epoch's batches are hashed to tell its order from those of other epochs."""
_MAX_TRIAL_EPOCHS = 32
"""A random shuffle of only two items is very unlikely to have one result in so many epochs."""
_MAX_LENGTH_FACTOR = 10
"""A sampler counts as endless once it has yielded this many times its `len`, and one more batch for each sample."""
_ENTIRE_DATASET_FRACTION = 0.75
"""Ranks that each draw more than this fraction of the dataset don't divide it, but only shuffle differently."""


class LoaderSamplers(NamedTuple):
    """The samplers of a map-style loader.

    Attributes:
        outer: The one over which the loader iterates: its batch sampler, if it batches.
        inner: The one that decides the order: the sampler inside torch's `BatchSampler`, or else `outer` itself.
        batch_size: The batch size of that `BatchSampler`, or 0 if there is none.
    """

    outer: Any
    inner: Any
    batch_size: int


def find_samplers(loader: "DataLoader[Any]") -> LoaderSamplers:
    """Return the samplers of a map-style loader."""
    outer = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(outer) is BatchSampler:
        return LoaderSamplers(outer, outer.sampler, outer.batch_size)
    return LoaderSamplers(outer, outer, batch_size=0)


class SeededSampler:
    """Draws the order of any epoch from a loader's sampler. For a custom sampler, call `prepare` first.

    Args:
        loader: The loader whose sampler is used.
        seed: The seed from which each epoch's seed is derived.

    Attributes:
        declared_length: The sampler's `len` at the start. If the ranks merge their orders, it is that of the result.
        added_length: The number of batches that merging has added to it.

    Raises:
        DataError: The sampler has no length.
    """

    def __init__(self, loader: "DataLoader[Any]", seed: int) -> None:
        self._seed = seed
        self._dataset = loader.dataset
        self._samplers = find_samplers(loader)
        self._name = type(self._samplers.inner).__name__
        try:
            self.declared_length = len(self._samplers.outer)
        except TypeError:
            raise DataError(
                f"{self._name} has no length: expected a sampler with finite epochs; define its __len__"
            ) from None
        self.added_length = 0
        self._generators = PrivateGenerators(self._samplers.outer)
        self._shuffles_in_place = False
        self._merging_ranks: Ranks | None = None
        """The ranks of the group, if their samplers draw differently."""

    def prepare(self, ranks: Ranks) -> EpochOrder:
        """Find out which remedies the sampler needs, and return the order of epoch 0. All ranks call this together.

        Raises:
            DataError: The order depends on earlier iterations in a way that can't be undone.
        """
        self._generators.record_seeds()
        first = self._repeatable_first_order()
        if ranks.size > 1:
            order_hashes = ranks.all(hash_batch(first.items))
            if len(set(order_hashes)) > 1:
                self._merging_ranks = ranks
                first = self.order(0)
                self.added_length = first.declared_length - len(self._samplers.outer)
        self.declared_length = first.declared_length
        return first

    def check_covers_dataset(self) -> None:
        """Raise a `DataError` if the sampler leaves samples to other processes, whose orders aren't merged."""
        if self._merging_ranks is not None:
            return
        if any(getattr(sampler, "num_replicas", 1) > 1 for sampler in _nested_samplers(self._samplers.outer)):
            raise DataError(
                f"{self._name} gives each rank different samples: expected a sampler over the entire dataset, because "
                "outlast divides the batches among groups and ranks itself; remove the sampler and use shuffle=True"
            )

    def order(self, epoch: int) -> EpochOrder:
        """Return an epoch's order. If the ranks merge their orders, they all call this together."""
        order = self._draw_and_unshuffle(epoch) if self._shuffles_in_place else self._draw(epoch)
        if self._merging_ranks is None:
            return order
        return _merge_rank_orders(order, self._merging_ranks, self._dataset)

    # Seeding ---------------------------------------------------------------------------------------

    def _draw(self, epoch: int) -> EpochOrder:
        """Iterate over the sampler, with all random number generators seeded for an epoch."""
        seed = epoch_seed(self._seed, epoch)
        return self._generators.call(lambda: self._iterate(epoch, seed), seed)

    def _iterate(self, epoch: int, seed: int) -> EpochOrder:
        sampler = self._samplers.outer
        with _seeded_for_epoch(sampler, epoch, seed):
            dataset_size = len(self._dataset) if isinstance(self._dataset, Sized) else 0
            limit = _MAX_LENGTH_FACTOR * self.declared_length + dataset_size
            drawn = itertools.islice(sampler, limit + 1)
            batches = [batch.tolist() if hasattr(batch, "tolist") else batch for batch in drawn]
            declared_length = len(sampler)
        if len(batches) > limit:
            raise DataError(
                f"{self._name} yielded more than {limit} batches in epoch {epoch}, but its length is "
                f"{declared_length}: expected epochs of about that length; make its __iter__ end, or remove its __len__"
            )
        return EpochOrder(self._seed, epoch, len(batches), declared_length, batches, batch_size=None)

    # Shuffles in place -----------------------------------------------------------------------------

    def _repeatable_first_order(self) -> EpochOrder:
        """Return this rank's order of epoch 0. If a second draw gives another, undo the shuffles from now on."""
        initial = SamplerSnapshot(self._samplers.inner, self._dataset)
        first = self._draw(0)
        if first == self._draw(0):
            return first

        initial.undo_shuffles()
        self._shuffles_in_place = True
        if self._shuffles_randomly(initial):
            first = self._draw_and_unshuffle(0)
            if first == self._draw_and_unshuffle(0):
                return first
        raise DataError(
            f"{self._name} gave two orders for the same epoch: expected a sampler that can be seeded; make the "
            "order depend only on random number generators and `set_epoch`, and not on earlier iterations"
        )

    def _shuffles_randomly(self, initial: SamplerSnapshot) -> bool:
        """Return whether the order and each shuffled sequence vary by epoch, if all epochs begin in the same state.

        They don't if the sampler rotates a list, or shuffles it for the next epoch. Undoing that would repeat one
        order forever.
        """
        same_in_all_epochs = self._trial_hashes(0, initial)
        for epoch in range(1, _MAX_TRIAL_EPOCHS):
            same_in_all_epochs &= self._trial_hashes(epoch, initial)
            if not same_in_all_epochs:
                return True
        return False

    def _trial_hashes(self, epoch: int, initial: SamplerSnapshot) -> set[tuple[str, int]]:
        """Draw an epoch and undo its shuffles. Return the named hashes of its order and of each shuffled sequence."""
        order = self._draw(epoch)
        stride = order.length // _HASHED_BATCHES + 1
        order_hash = hash_batch(order.items[::stride])
        sequence_hashes = initial.undo_shuffles()
        return {("order", order_hash), *sequence_hashes.items()}

    def _draw_and_unshuffle(self, epoch: int) -> EpochOrder:
        """Draw an epoch, and put the sampler's indices back into the order that they had before."""
        before = SamplerSnapshot(self._samplers.inner, self._dataset)
        order = self._draw(epoch)
        order = replace(order, items=_copy_indices(order.items))  # a batch may be one of the sampler's lists
        before.undo_shuffles()
        return order


@contextmanager
def _seeded_for_epoch(outer: Any, epoch: int, seed: int) -> Iterator[None]:
    """Context manager that calls `set_epoch`, and seeds the global generators and each sampler's `generator`."""
    with isolated_rng(), ExitStack() as cleanup:
        for sampler in _nested_samplers(outer):
            generator = getattr(sampler, "generator", None)
            if isinstance(generator, torch.Generator):
                cleanup.callback(generator.set_state, generator.get_state())
                # An extra call before seeding, because `set_epoch` may reseed only if the epoch is new, as TRL's does.
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
        seed_all(seed)
        for sampler in _nested_samplers(outer):
            generator = getattr(sampler, "generator", None)
            if isinstance(generator, torch.Generator):
                generator.manual_seed(seed)
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
        yield


def _nested_samplers(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and those that it wraps."""
    while sampler is not None:
        yield sampler
        sampler = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))


def _copy_indices(indices: Any) -> Any:
    """Return a deep copy, without `deepcopy`'s cost for each number, or for a view of a large tensor."""
    if type(indices) is list:
        return [each if isinstance(each, (int, np.integer)) else _copy_indices(each) for each in indices]
    if isinstance(indices, torch.Tensor):
        return indices.clone()
    return copy.deepcopy(indices)


def _merge_rank_orders(own: EpochOrder, ranks: Ranks, dataset: Any) -> EpochOrder:
    """Return the batches of all ranks in turn, or only rank 0's if each rank draws about the entire dataset."""
    messages = ranks.all(encode_state([own.items, own.declared_length]).hex())
    decoded = [decode_state(bytes.fromhex(message)) for message in messages]
    batches_by_rank, declared_lengths = zip(*decoded, strict=True)
    if isinstance(dataset, Sized):
        fewest_samples = min(map(_count_samples, batches_by_rank))
        if fewest_samples > _ENTIRE_DATASET_FRACTION * len(dataset):
            batches_by_rank = batches_by_rank[:1]
            declared_lengths = declared_lengths[:1]
    turns = itertools.zip_longest(*batches_by_rank)
    batches = [batch for turn in turns for batch in turn if batch is not None]
    return replace(own, length=len(batches), declared_length=sum(declared_lengths), items=batches)


def _count_samples(indices: Any) -> int:
    """Return the number of sample indices in nested lists."""
    return sum(map(_count_samples, indices)) if isinstance(indices, list) else 1
