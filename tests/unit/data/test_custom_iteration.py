"""Loader subclasses, wrappers and patched fetchers give the batches that iterating over the loader gives."""

import itertools
import random

import pytest
import torch
from stream_datasets import plain_epochs, train
from torch.utils.data import DataLoader
from torch.utils.data._utils import fetch

import outlast
from outlast.data.open_source import open_source, was_read_by_index
from outlast.errors import DataError


class Rows:
    def __init__(self):
        self.values, self.epoch = [*range(12)], 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        return self.values[index]


class ScalesByEpoch(DataLoader):
    def __iter__(self):
        return ((1 + self.dataset.epoch) * batch for batch in super().__iter__())


class AddsPosition(DataLoader):
    def __iter__(self):
        return (batch + i for i, batch in enumerate(super().__iter__()))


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


def test_the_draws_of_a_custom_iter_depend_only_on_the_batch_number():
    class Noisy(DataLoader):
        def __iter__(self):
            return (batch + torch.rand(()) for batch in super().__iter__())

    batches = outlast.batches(Noisy([0] * 6))
    assert batches[5] == batches[5] != batches[4]


def test_a_batch_that_is_dropped_after_the_trial_is_an_error():
    class Filtered(DataLoader):
        def __iter__(self):
            return (batch for batch in super().__iter__() if batch != 9)

    with pytest.raises(DataError, match="dropped or divided"):
        open_source(Filtered(Rows()), 0).read(0, 9, {})


def test_a_stored_run_keeps_reading_by_index_with_a_warning(capsys):
    assert open_source(AddsPosition(Rows()), 0, was_indexed=True).is_indexed
    assert "AddsPosition iterates has no effect" in capsys.readouterr().out


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.full)])
def test_a_replaced_fetcher_loads_each_batch_once(monkeypatch, workers):
    class Unpacking(fetch._MapDatasetFetcher):
        def fetch(self, index):
            batch = super().fetch([*itertools.chain(*index)] if isinstance(index[0], list) else index)
            return 2 * batch if torch.is_tensor(batch) else batch

    monkeypatch.setattr(fetch, "_MapDatasetFetcher", Unpacking)
    loader = DataLoader(Rows(), batch_sampler=[[[0], [1, 2]], [[3, 4], [5]]], num_workers=workers)
    assert train(lambda: (loader, open_source(loader, 0)), 1) == plain_epochs(loader, 1)


@pytest.mark.full
@pytest.mark.parametrize("values", [[0, 0, 7], [7, 7, 7]], ids=["changed later", "changed before the first batch"])
def test_wrapped_persistent_workers_keep_the_first_epochs_dataset_after_a_restart(values):
    class Wrapper:
        def __init__(self):
            self.loader = DataLoader(Rows(), 2, num_workers=1, persistent_workers=True)

        def set_epoch(self, epoch):
            self.loader.dataset.values[0] = values[epoch]

        def __iter__(self):
            return (2 * batch for batch in self.loader)

    def make():
        return (data := Wrapper()), open_source(data, 0)

    assert train(make, 3, restarts=lambda step: step > 3) == plain_epochs(Wrapper(), 3)


def test_a_run_that_is_only_in_a_store_is_known_to_have_read_by_index(tmp_path):
    model, store = torch.nn.Linear(1, 1), str(tmp_path / "store")
    with outlast.run(tmp_path / "run", model, data=[torch.ones(1)], steps=1, store=store) as run:
        for step in run:
            for x in step:
                model(x).sum().backward()
    assert was_read_by_index(tmp_path / "other host", store) and not was_read_by_index(tmp_path / "other host")
