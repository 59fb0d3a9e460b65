"""A sampler may shuffle its own indices, as long as nothing else of an epoch carries over to the next."""

import copy
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset

from outlast.errors import DataError
from outlast.programs.data.indexed_loader import Batches

ROWS: Any = range(12)


class Reordering:
    """A sampler that calls a function with itself, and then yields its indices."""

    def __init__(self, indices: Any, reorder: Callable[[Any], object]) -> None:
        self.indices, self.reorder, self.rng, self.count = indices, reorder, np.random.default_rng(1), 0

    def __len__(self) -> int:
        return len(self.indices)

    def __iter__(self) -> Iterator[Any]:
        self.reorder(self)
        return iter(self.indices)


def shuffle(sampler: Reordering) -> None:
    sampler.rng.shuffle(sampler.indices)


def shuffle_batches(sampler: Reordering) -> None:
    for each in (sampler.indices, *sampler.indices):
        random.shuffle(each)


def permute(sampler: Reordering) -> None:
    sampler.indices = sampler.indices[torch.randperm(len(sampler))]


def rotate(sampler: Reordering) -> None:
    sampler.indices.append(sampler.indices.pop(0))


def shuffle_by_count(sampler: Reordering) -> None:
    sampler.count += 1
    random.Random(sampler.count).shuffle(sampler.indices)


class Copying(Reordering):
    """The same sampler without side effects."""

    def __iter__(self) -> Iterator[Any]:
        temporary = copy.copy(self)
        temporary.indices = copy.deepcopy(self.indices)
        return Reordering.__iter__(temporary)


@pytest.mark.parametrize(
    ("indices", "reorder"),
    [
        ([*ROWS], shuffle),
        (np.arange(12), shuffle),
        (torch.arange(12), permute),
        (np.arange(12).reshape(3, 4).tolist(), shuffle_batches),
    ],
)
def test_shuffling_in_place_gives_the_orders_of_shuffling_a_copy(indices: Any, reorder: Any) -> None:
    def read(sampler: Reordering, epochs: list[int]) -> dict[int, list[int]]:
        is_batched = reorder is shuffle_batches
        loader = DataLoader(ROWS, batch_sampler=sampler) if is_batched else DataLoader(ROWS, 4, sampler=sampler)
        indexed = Batches(loader)
        return {epoch: torch.cat([indexed.read(epoch, i) for i in range(3)]).tolist() for epoch in epochs}

    orders = read(Reordering(copy.deepcopy(indices), reorder), [2, 0, 1, 2])
    assert orders == read(Copying(indices, reorder), [0, 1, 2])
    assert orders[0] != orders[1] != orders[2] and sorted(orders[2]) == [*ROWS]


@pytest.mark.parametrize("reorder", [rotate, shuffle_by_count])
def test_a_sampler_that_would_repeat_its_first_epoch_is_rejected(reorder: Any) -> None:
    with pytest.raises(DataError, match="Reordering gave two orders"):
        Batches(DataLoader(ROWS, 4, sampler=Reordering([*ROWS], reorder)))


def test_a_sampler_that_shuffles_the_dataset_is_rejected() -> None:
    dataset = Subset(ROWS, [*ROWS])
    with pytest.raises(DataError, match="Reordering gave two orders"):
        Batches(DataLoader(dataset, 4, sampler=Reordering(dataset.indices, shuffle)))
