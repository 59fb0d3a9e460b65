"""Loader subclasses, wrappers and patched fetchers give the batches that iterating over the loader gives."""

import pytest
import torch
from torch.utils.data import DataLoader

import outlast
from outlast.errors import DataError
from outlast.programs.data.open_source import open_source, was_read_by_index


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


def test_a_run_that_is_only_in_a_store_is_known_to_have_read_by_index(tmp_path):
    model, store = torch.nn.Linear(1, 1), str(tmp_path / "store")
    with outlast.run(tmp_path / "run", model, data=[torch.ones(1)], steps=1, store=store) as run:
        for step in run:
            for x in step:
                model(x).sum().backward()
    assert was_read_by_index(tmp_path / "other host", store) and not was_read_by_index(tmp_path / "other host")
