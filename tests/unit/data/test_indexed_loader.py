"""`outlast.batches`: a number always yields the same batch, in any process and in any order of access."""

import multiprocessing
import os
import random
import subprocess
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

import numpy as np
import pytest
import torch
from forked import Forked, outlast
from hypothesis import given, settings
from hypothesis import strategies as st
from paths import SUPPORT
from runs import alive
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
    get_worker_info,
)
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter  # pyright: ignore[reportPrivateUsage]

from outlast.data.indexed_loader import batches
from outlast.data.loader_workers import BatchPredictor
from outlast.errors import EXIT_OK, EXIT_REFUSED, DataError
from outlast.gradients.numerics.rng import seed_all
from outlast.state.storage import checkpoint_files

SCRIPT = SUPPORT / "own_batches.py"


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


@pytest.mark.full
def test_workers_return_the_same_batches_in_any_order() -> None:
    """Cover right and wrong predictions, distant numbers, and a repeated number."""
    in_process = batches(Noisy(), batch_size=5, seed=4)
    read = batches(DataLoader(Noisy(), 5, shuffle=True, num_workers=2), seed=4)
    numbers = [0, 0, 1, 2, 3, 8, 9, 10, 11, 16, 17, 3, 2, 1000, 18, 19]
    got = {number: as_lists(read[number]) for number in numbers}
    assert got == {number: as_lists(in_process[number]) for number in sorted(numbers, reverse=True)}
    assert len({str(batch) for batch in got.values()}) == len(got), "each batch has a different seed"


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


def test_loading_leaves_the_rng_state_of_the_script_unchanged() -> None:
    def draw() -> list[float]:
        return Noisy()[0]

    for workers in (0, 1):
        seed_all(1)
        undisturbed = draw()
        seed_all(1)
        generator = torch.Generator().manual_seed(8)
        sampler = WeightedRandomSampler([1.0] * 23, 23, generator=generator)
        batches(Noisy(), sampler=sampler, num_workers=workers)[0]
        assert draw() == undisturbed
        assert torch.equal(generator.get_state(), torch.Generator().manual_seed(8).get_state())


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


def test_a_worker_runs_the_worker_init_fn(tmp_path: Path) -> None:
    """Also check that `get_worker_info` returns the user's dataset."""

    def init_worker(number: int) -> None:
        info: Any = get_worker_info()
        info.dataset.length = 100 + number
        assert info.id == number

    def length(_: Any) -> tuple[int, int]:
        info: Any = get_worker_info()
        return info.dataset.length - info.id, info.num_workers

    indexed = batches(DataLoader(Noisy(), 4, num_workers=1, worker_init_fn=init_worker, collate_fn=length))
    assert [indexed[n] for n in range(3)] == [(100, 2)] * 3


def test_a_worker_leaves_signals_to_its_parent_and_is_replaced_if_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_MultiProcessingDataLoaderIter._try_get_data, "__defaults__", (0.2,))  # default: 5 s
    others, threads = (
        {*multiprocessing.active_children()},
        [partial(Thread, target=time.sleep, args=(60,), daemon=True)],
    )
    os.register_at_fork(after_in_child=lambda: [make().start() for make in threads])  # as telemetry libraries do
    in_process, indexed = batches(DataLoader(Noisy(99), 4)), batches(DataLoader(Noisy(99), 4, num_workers=1))
    read = [as_lists(indexed[n]) for n in (0, 1)]  # both workers have started
    threads.clear()
    readers = {*multiprocessing.active_children()} - others
    subprocess.run(["kill", "-TERM", *(str(reader.pid) for reader in readers)], check=True)
    read += [as_lists(indexed[n]) for n in (2, 9)]
    assert {*multiprocessing.active_children()} - others == readers
    for reader in readers:
        reader.kill()
    read += [as_lists(indexed[n]) for n in (20, 21, 22)]
    assert read == [as_lists(in_process[n]) for n in (0, 1, 2, 9, 20, 21, 22)]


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


@pytest.mark.variations
@pytest.mark.parametrize("persistent", [False, True])
def test_changes_between_epochs_reach_workers_as_in_a_dataloader(persistent: bool) -> None:
    def read(with_outlast: bool) -> list[int]:
        dataset, seen = Shifted(), list[int]()
        loader = DataLoader(dataset, None, num_workers=1, persistent_workers=persistent)
        indexed = batches(loader) if with_outlast else None
        for epoch in range(2):
            dataset.offsets[0] = epoch
            seen += [indexed[3 * epoch + i] for i in range(3)] if indexed else list(loader)
        return seen

    assert read(True) == read(False) == ([0, 1, 2] * 2 if persistent else [0, 1, 2, 100, 101, 102])


def test_changes_within_an_epoch_reach_workers_and_close_stops_them() -> None:
    threads, processes = {*threading.enumerate()}, {*multiprocessing.active_children()}
    dataset = Shifted()
    indexed = batches(DataLoader(Subset(dataset, range(3)), None, num_workers=1))
    assert indexed[0] == 0
    dataset.set_epoch(1)
    assert indexed[1] == 11, "a changed attribute is noticed"
    dataset.offsets[0] = 1
    indexed.refresh()
    assert indexed[2] == 112
    indexed.close()
    assert {*threading.enumerate()} <= threads and {*multiprocessing.active_children()} <= processes


def test_starting_in_a_later_epoch_without_set_epoch_warns() -> None:
    with pytest.warns(UserWarning, match="Shifted.set_epoch seems not to have been called"):
        batches(Shifted())[4]


def test_an_epoch_of_another_length_is_rejected() -> None:
    dataset = Noisy(4)
    indexed = batches(dataset)
    dataset.length = 6
    with pytest.raises(DataError, match="6 batches in epoch 1 and had 4"):
        indexed[4]


def test_a_dataset_error_reaches_the_caller() -> None:
    indexed = batches(DataLoader(TensorDataset(torch.zeros(4)), sampler=[0, 9], num_workers=1))
    assert indexed[0]
    with pytest.raises(IndexError, match="worker process"):
        indexed[1]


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


@pytest.mark.full
def test_a_loop_over_a_loader_stays_bitwise_identical_when_a_group_dies(tmp_path: Path) -> None:
    """Also check that the dead group's workers exit with it."""
    (tmp_path / "alone").mkdir()
    out = tmp_path / "alone" / "out.txt"
    assert Forked([str(SCRIPT)], out, None, os.environ, tmp_path / "alone").wait(120.0) == EXIT_OK, out.read_text()
    options = ["--run-dir", str(tmp_path / "run"), "--fault_tolerance.detection=0.2", "--groups", "2"]
    done = outlast("launch", SCRIPT, *options, cwd=tmp_path, DIES="16")
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    readers = (tmp_path / "died").read_text().split()
    assert readers and not any(alive(int(reader)) for reader in readers)
    digests = [checkpoint_files.done_marker(directory / "run") for directory in (tmp_path, tmp_path / "alone")]
    assert digests[0] and digests[1] and digests[0]["digest"] == digests[1]["digest"]
