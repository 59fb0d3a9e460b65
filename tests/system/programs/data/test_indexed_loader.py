"""`outlast.batches`: a number always yields the same batch, in any process and in any order of access."""

import multiprocessing
import os
import subprocess
import threading
import time
from functools import partial
from threading import Thread
from typing import Any

import pytest
import torch
from cases import in_release
from torch.overrides import has_torch_function
from torch.utils.data import (
    DataLoader,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
    get_worker_info,
)
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter  # pyright: ignore[reportPrivateUsage]

from outlast.core.gradients.numerics.rng import seed_all
from outlast.programs.data import worker_start
from outlast.programs.data.indexed_loader import batches
from tests.unit.programs.data.test_indexed_loader import Noisy, Shifted, as_lists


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


def init_worker(number: int) -> None:
    info: Any = get_worker_info()
    info.dataset.length = 100 + number
    assert info.id == number


def length(_: Any) -> tuple[int, int]:
    info: Any = get_worker_info()
    return info.dataset.length - info.id, info.num_workers


def test_a_worker_runs_the_worker_init_fn() -> None:
    """Also check that `get_worker_info` returns the user's dataset."""
    indexed = batches(DataLoader(Noisy(), 4, num_workers=1, worker_init_fn=init_worker, collate_fn=length))
    assert [indexed[n] for n in range(3)] == [(100, 2)] * 3


def is_forked(_: Any) -> bool:
    parent = multiprocessing.parent_process()
    assert parent
    return parent.pid == os.getppid()


def test_a_worker_has_the_default_start_method_unless_it_cannot_be_pickled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_start, "_has_main_guard", lambda: True)  # a worker of xdist has no script
    loader = DataLoader(range(2), num_workers=1, collate_fn=is_forked)
    assert batches(loader)[0] is next(iter(loader))
    assert batches(range(2), num_workers=1, collate_fn=lambda samples: is_forked(samples))[0]


def is_intercepted(_: Any) -> bool:
    return has_torch_function([torch.zeros(1)])


def test_torch_calls_in_a_forked_worker_are_not_intercepted() -> None:
    loader = DataLoader(range(2), num_workers=1, collate_fn=is_intercepted, multiprocessing_context="fork")
    assert batches(loader)[0] is next(iter(loader)) is False


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_worker_leaves_signals_to_its_parent_and_is_replaced_if_killed(
    monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr(_MultiProcessingDataLoaderIter._try_get_data, "__defaults__", (0.2,))  # default: 5 s
    others, threads = (
        {*multiprocessing.active_children()},
        [partial(Thread, target=time.sleep, args=(60,), daemon=True)],
    )
    os.register_at_fork(after_in_child=lambda: [make().start() for make in threads])  # as telemetry libraries do
    in_process = batches(DataLoader(Noisy(99), 4))
    indexed = batches(DataLoader(Noisy(99), 4, num_workers=1, multiprocessing_context=method))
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


@pytest.mark.parametrize("persistent", [False, *in_release(True)])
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


def test_a_dataset_error_reaches_the_caller() -> None:
    indexed = batches(DataLoader(TensorDataset(torch.zeros(4)), sampler=[0, 9], num_workers=1))
    assert indexed[0]
    with pytest.raises(IndexError, match="worker process"):
        indexed[1]
