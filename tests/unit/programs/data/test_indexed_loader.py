"""`outlast.batches`: a number always yields the same batch, in any process and in any order of access."""

import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    WeightedRandomSampler,
)

from outlast.errors import EXIT_REFUSED, DataError
from outlast.programs.data.indexed_loader import batches
from outlast.programs.data.loader_workers import BatchPredictor


class Noisy(Dataset[list[float]]):
    """Samples that draw from all three global generators."""

    def __init__(self, length: int = 23) -> None:
        self.length = length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> list[float]:
        return [index, random.random(), np.random.rand(), torch.rand(1).item()]


def as_lists(batch: Any) -> list[list[float]]:
    """Return a batch's samples as comparable lists."""
    return torch.stack(batch, 1).tolist()


def indices(batch: Any) -> list[int]:
    return [int(sample[0]) for sample in as_lists(batch)]


@settings(max_examples=20, deadline=None)
@given(st.integers(1, 30), st.integers(1, 7), st.booleans(), st.booleans(), st.integers(0, 3))
def test_an_epoch_has_each_sample_once(length: int, size: int, shuffle: bool, drop_last: bool, epoch: int) -> None:
    size = min(size, length)
    indexed = batches(Noisy(length), batch_size=size, shuffle=shuffle, drop_last=drop_last, seed=1)
    assert len(indexed) == (length // size if drop_last else -(-length // size))
    numbers = range(epoch * len(indexed), (epoch + 1) * len(indexed))
    seen = [index for number in numbers for index in indices(indexed[number])]
    assert len(seen) == len({*seen}) == (length // size * size if drop_last else length)
    assert shuffle or seen == [*range(len(seen))]


def test_each_epoch_and_seed_has_a_different_order() -> None:
    one, other = (batches(Noisy(), batch_size=23, seed=seed) for seed in (1, 2))
    assert len({tuple(indices(b)) for b in (one[0], one[1], one[2], other[0])}) == 4


class ByEpoch(Sampler[int]):
    """A sampler whose order depends on the epoch."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return 4

    def __iter__(self) -> Iterator[int]:
        return iter([(self.epoch + i) % 4 for i in range(4)])


def test_every_kind_of_sampler_supports_access_by_number() -> None:
    rotating = batches(Noisy(), sampler=ByEpoch(), batch_size=4)
    assert [indices(rotating[n]) for n in (2, 0, 1)] == [[2, 3, 0, 1], [0, 1, 2, 3], [1, 2, 3, 0]]
    for sampler in (
        BatchSampler(RandomSampler(range(23)), 4, False),
        BatchSampler(RandomSampler(range(23), replacement=True), 4, False),
        BatchSampler(WeightedRandomSampler([1.0] * 23, 23), 4, False),
    ):
        one, other = (batches(Noisy(), batch_sampler=sampler, seed=3) for _ in range(2))
        assert [as_lists(one[n]) for n in range(14)] == [as_lists(other[n]) for n in reversed(range(14))][::-1]
    single = batches(Noisy(), batch_size=None, shuffle=False)
    assert len(single) == 23 and single[25][0] == 2


class Shifted(Dataset[int]):
    """Samples that depend on an attribute and on the contents of a list."""

    def __init__(self) -> None:
        self.epoch, self.offsets = 0, [0]

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return 3

    def __getitem__(self, index: int) -> int:
        return 100 * self.offsets[0] + 10 * self.epoch + index


def test_starting_in_a_later_epoch_without_set_epoch_warns() -> None:
    with pytest.warns(UserWarning, match="Shifted.set_epoch seems not to have been called"):
        batches(Shifted())[4]


def test_an_epoch_of_another_length_is_rejected() -> None:
    dataset = Noisy(4)
    indexed = batches(dataset)
    dataset.length = 6
    with pytest.raises(DataError, match="6 batches in epoch 1 and had 4"):
        indexed[4]


class Counting:
    """A sampler whose order changes on every iteration, regardless of seeds."""

    count = 0

    def __len__(self) -> int:
        return 4

    def __iter__(self) -> Iterator[int]:
        self.count += 1
        return iter([(self.count + i) % 4 for i in range(4)])


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(9))


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (Stream(), {}, "Stream, which can only be read in order"),
        (DataLoader(Stream()), {}, "Stream, which can only be read in order"),
        (iter([1, 2]), {}, "list_iterator, which can only be read in order"),
        (iter(DataLoader([1, 2])), {}, "Iter, which can only be read in order"),  # pyright: ignore
        (Noisy(), {"sampler": Counting()}, "Counting gave two orders for the same epoch"),
        (Noisy(), {"sampler": DistributedSampler(Noisy(), 2, 0)}, "gives each rank different samples"),
        (Noisy(), {"sampler": iter([1, 2])}, "list_iterator has no length"),
        (Noisy(), {"batchsize": 3}, "unexpected keyword argument 'batchsize'"),
        (Noisy(3), {"batch_size": 4, "drop_last": True}, "the loader has no batch"),
        (Noisy(0), {}, "without samples"),
        (DataLoader(Noisy()), {"shuffle": True}, "a DataLoader was given; set the option on the DataLoader"),
    ],
)
def test_data_without_access_by_number_is_rejected_in_one_line(
    data: Any, options: Any, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_info:
        batches(data, **options)
    assert exit_info.value.code == EXIT_REFUSED
    stderr = capfd.readouterr().err
    assert message in stderr and stderr.count("\n") == 1, stderr


def test_the_next_numbers_are_predicted_from_the_share_of_each_step() -> None:
    """Predictions may be wrong for one share after the share changes, and are right from then on."""
    predictor, wrong = BatchPredictor(), []
    shares = [*range(0, 40, 8)], [*range(42, 98, 8)]  # another group's death moves this group's share
    for start, length in [(s, 4) for s in shares[0]] + [(s, 6) for s in shares[1]]:
        for number in range(start, start + length):
            if predictor.predict(1) != [number]:
                wrong.append(number)
            predictor.observe(number)
    assert wrong == [8, 42, 46, 50], wrong
