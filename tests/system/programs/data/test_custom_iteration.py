"""Loader subclasses, wrappers and patched fetchers give the batches that iterating over the loader gives."""

import itertools
import random

import pytest
import torch
from cases import in_full
from stream_datasets import plain_epochs, train
from torch.utils.data import DataLoader
from torch.utils.data._utils import fetch

from outlast.programs.data.open_source import open_source
from tests.unit.programs.data.test_custom_iteration import AddsPosition, Rows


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


@pytest.mark.parametrize("workers", [0, *in_full(1)])
def test_a_replaced_fetcher_loads_each_batch_once(monkeypatch, workers):
    class Unpacking(fetch._MapDatasetFetcher):
        def fetch(self, index):
            batch = super().fetch([*itertools.chain(*index)] if isinstance(index[0], list) else index)
            return 2 * batch if torch.is_tensor(batch) else batch

    monkeypatch.setattr(fetch, "_MapDatasetFetcher", Unpacking)
    sampler = [[[0], [1, 2]], [[3, 4], [5]]]
    context = "fork" if workers else None  # no other worker has the patch
    loader = DataLoader(Rows(), batch_sampler=sampler, num_workers=workers, multiprocessing_context=context)
    assert train(lambda: (loader, open_source(loader, 0)), 1) == plain_epochs(loader, 1)
