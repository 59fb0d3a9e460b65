"""A stream that a restart can't repeat is found at the first start, and the check changes no stream."""

import os
import random
import time

import numpy as np
import pytest
import torch
from cases import by_check
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import outlast
from outlast.errors import EXIT_REFUSED
from outlast.programs.data.open_source import open_source
from outlast.programs.data.streams import repeatability
from outlast.programs.data.streams.reader import StreamReader


class Items(IterableDataset):
    def __init__(self, make, generator=None):
        self.make, self.generator = make, generator

    def __iter__(self):
        return iter(self.make(self))


def shuffled(seed):
    return lambda _: random.Random(seed()).sample(range(64), 64)


def permuted(dataset):
    return dataset.generator.permutation(64).tolist()


def seed_worker(_):
    info = get_worker_info()
    info.dataset.generator = np.random.default_rng(info.seed)


def from_datasets(**options):
    import datasets

    return DataLoader(datasets.Dataset.from_dict({"x": range(64)}).to_iterable_dataset().shuffle(**options), 8)


@pytest.fixture
def first_batch(monkeypatch):
    """Return a function that gives a loader's first batch, and whether the check has found a difference."""
    monkeypatch.setattr(StreamReader, "has_checked", False)
    monkeypatch.setattr(repeatability, "WAIT_S", 120.0)

    def read(loader):
        source = open_source(loader, 0)
        source.available(0, 0, 1)
        batch = source.read(0, 0, {})
        check = repeatability.StreamCheck.current
        is_different = bool(check and check.find_problem())
        source.close()
        return batch, is_different

    return read


CASES = {
    "unseeded": (lambda: DataLoader(Items(shuffled(lambda: None)), 8), True),
    "seeded": (lambda: DataLoader(Items(shuffled(lambda: 1)), 8), False),
    "clock, as in WebDataset": (lambda: Items(lambda _: [shuffled(lambda: os.getpid() + time.time())(_)]), True),
    "global generator": (lambda: DataLoader(Items(lambda _: random.sample(range(64), 64)), 8), False),
    "unseeded attribute": (lambda: DataLoader(Items(permuted, np.random.default_rng()), 8), True),
    "seeded attribute": (lambda: DataLoader(Items(permuted, np.random.default_rng(0)), 8), False),
    "seeded by worker": (
        lambda: DataLoader(Items(permuted, np.random.default_rng()), 8, num_workers=1, worker_init_fn=seed_worker),
        False,
    ),
    "datasets, unseeded": (from_datasets, True),
    "datasets, seeded": (lambda: from_datasets(seed=0), False),
}


@pytest.mark.parametrize("name", by_check(["unseeded", "seeded"], full=CASES))
def test_only_a_stream_that_differs_between_processes_is_found(first_batch, name):
    make, is_different = CASES[name]
    assert first_batch(make())[1] == is_different


def test_a_run_on_such_a_stream_ends_at_its_first_checkpoint(first_batch, tmp_path, capsys):
    def train(name):
        StreamReader.has_checked = False
        torch.manual_seed(0)
        model = torch.nn.Linear(8, 1)
        optimizer = torch.optim.SGD(model.parameters(), 1e-6)
        data = CASES[name][0]()
        with outlast.run(str(tmp_path / name), model, optimizer, data=data, steps=4, checkpoint_every=2) as run:
            for step in run:
                for batch in step:
                    model(batch.float()).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

    with pytest.raises(SystemExit) as stop:
        train("unseeded")
    assert stop.value.code == EXIT_REFUSED
    assert "step 2 is incomplete, because Items gives other batches in each process" in capsys.readouterr().err
    train("seeded")


def test_the_check_neither_consumes_an_open_file_nor_writes(first_batch, tmp_path):
    def lines(_):
        first = int(file.readline() or 0)
        with (tmp_path / "cache").open("a") as cache:
            cache.write("x")
        yield first

    (tmp_path / "data").write_text("1\n2\n3\n")
    with (tmp_path / "data").open("rb", buffering=0) as file:
        assert first_batch(Items(lines)) == (1, False)
    assert (tmp_path / "cache").read_text() == "x"
