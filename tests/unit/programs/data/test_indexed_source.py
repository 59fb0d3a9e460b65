"""An indexed source gives the batches of `outlast.batches`, also if a sampler's length is an estimate."""

import random

import pytest
import torch
from stream_datasets import train
from torch.utils.data import DataLoader

import outlast
from outlast.errors import DataError
from outlast.programs.data.open_source import open_source


class Budget:
    """A batch sampler whose epochs have 2, 3, 4, 2, … batches."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 3

    def __iter__(self):
        return (part.tolist() for part in torch.arange(12).chunk(2 + self.epoch % 3))


class ExactBudget(Budget):
    def __len__(self):
        return 2 + self.epoch % 3


def noisy(samples):
    return [sample + random.random() for sample in samples]


def test_the_source_reads_the_batches_of_outlast_batches():
    loader = DataLoader(range(7), 2, shuffle=True, collate_fn=noisy)
    batches = outlast.batches(loader, seed=3)
    assert train(lambda: (None, open_source(loader, 3)), 3) == [batches[i] for i in range(12)]


def test_batches_beyond_the_estimate_have_their_own_random_numbers():
    loader = DataLoader(range(12), batch_sampler=Budget(), collate_fn=lambda _: random.random())
    assert len(set(train(lambda: (None, open_source(loader, 0)), 4))) == 11


def test_a_sampler_that_the_script_changes_cant_be_numbered_across_epochs():
    batches = outlast.batches(DataLoader(range(12), batch_sampler=(sampler := [[0], [1]])))
    sampler.append([2])
    with pytest.raises(DataError, match="3 batches in epoch 1 and had 2 at the start"):
        batches[2]


def test_a_sequences_items_are_batches():
    assert train(lambda: (None, open_source(range(3), 0)), 2) == [0, 1, 2, 0, 1, 2]
