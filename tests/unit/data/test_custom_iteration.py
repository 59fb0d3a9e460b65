"""Loader subclasses, wrappers and patched fetchers give the batches that iterating over the loader gives."""

import itertools

import pytest
import torch
from cases import in_full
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


class AddsPosition(DataLoader):
    def __iter__(self):
        return (batch + i for i, batch in enumerate(super().__iter__()))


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


@pytest.mark.parametrize("workers", [0, *in_full(1)])
def test_a_replaced_fetcher_loads_each_batch_once(monkeypatch, workers):
    class Unpacking(fetch._MapDatasetFetcher):
        def fetch(self, index):
            batch = super().fetch([*itertools.chain(*index)] if isinstance(index[0], list) else index)
            return 2 * batch if torch.is_tensor(batch) else batch

    monkeypatch.setattr(fetch, "_MapDatasetFetcher", Unpacking)
    loader = DataLoader(Rows(), batch_sampler=[[[0], [1, 2]], [[3, 4], [5]]], num_workers=workers)
    assert train(lambda: (loader, open_source(loader, 0)), 1) == plain_epochs(loader, 1)


def test_a_run_that_is_only_in_a_store_is_known_to_have_read_by_index(tmp_path):
    model, store = torch.nn.Linear(1, 1), str(tmp_path / "store")
    with outlast.run(tmp_path / "run", model, data=[torch.ones(1)], steps=1, store=store) as run:
        for step in run:
            for x in step:
                model(x).sum().backward()
    assert was_read_by_index(tmp_path / "other host", store) and not was_read_by_index(tmp_path / "other host")
