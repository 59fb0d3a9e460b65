"""Loader subclasses, wrappers and patched fetchers give the batches that iterating over the loader gives."""

import itertools
import random

import pytest
from stream_datasets import plain_epochs, train
from torch.utils.data import DataLoader

from outlast.data.open_source import open_source
from tests.unit.data.test_custom_iteration import AddsPosition, Rows


class ScalesByEpoch(DataLoader):
    def __iter__(self):
        return ((1 + self.dataset.epoch) * batch for batch in super().__iter__())


class CountsPasses(DataLoader):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return (batch * self.passes for batch in super().__iter__())


class ReversesDataset(DataLoader):
    def __iter__(self):
        self.dataset.values.reverse()
        return super().__iter__()


class Shortened(DataLoader):
    def __len__(self):
        return 5

    def __iter__(self):
        return itertools.islice(super().__iter__(), 5)


class KeepsIterator(DataLoader):
    def __init__(self, *args):
        super().__init__(*args)
        self.endless = itertools.cycle([*super().__iter__()][:5])

    def __iter__(self):
        return itertools.islice(self.endless, len(self))


class OwnGenerator(DataLoader):
    def __init__(self, *args):
        super().__init__(*args)
        self.rng = random.Random(0)

    def __iter__(self):
        return (batch * (self.rng.random() < 0.9) for batch in super().__iter__())


class OwnIterator(DataLoader):
    def _get_iterator(self):
        return (-batch for batch in super()._get_iterator())


class OwnIndices(DataLoader):
    @property
    def _index_sampler(self):
        return [*self.batch_sampler][::-1]


STREAMED = [
    AddsPosition,
    CountsPasses,
    ReversesDataset,
    Shortened,
    KeepsIterator,
    OwnGenerator,
    OwnIterator,
    OwnIndices,
]


@pytest.mark.parametrize("kind", [ScalesByEpoch, *STREAMED])
def test_what_a_subclass_overrides_takes_effect_through_restarts(kind):
    def make():
        return (loader := kind(Rows(), 2)), open_source(loader, 0)

    assert make()[1].is_indexed == (kind not in STREAMED)
    assert train(make, 3, restarts=lambda step: step % 2) == plain_epochs(kind(Rows(), 2), 3)
