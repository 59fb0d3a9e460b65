"""A loader's workers continue after a restart with the random numbers that they would have drawn."""

import multiprocessing
from functools import partial
from typing import Any

import pytest
from cases import by_check
from loader_scripts import LOADERS, SCRIPTS, Noisy, StatefulStream, check_resumes, forever, run
from torch.utils.data import DataLoader

from tests.unit.programs.data.test_positions import Capture, next_of, one_loop, resume_after

CASES = [("shuffled", "with_validation", True), ("endless", "enumerate", False), ("stream", "next_of_iterator", True)]


class Counted(Noisy):
    """Counts the reads of all workers."""

    def __init__(self, length: int, reads: Any) -> None:
        super().__init__(length)
        self.reads = reads

    def __getitem__(self, index: int) -> Any:
        with self.reads.get_lock():
            self.reads.value += 1
        return super().__getitem__(index)


@pytest.mark.parametrize(("loader", "script", "is_persistent"), CASES)
def test_a_restart_changes_no_bit(loader: str, script: str, is_persistent: bool, capsys: Capture) -> None:
    make = partial(LOADERS[loader], 13, batch_size=2, num_workers=2, persistent_workers=is_persistent)
    check_resumes(SCRIPTS[script], make, every=by_check(8, full=1))
    assert "warning" not in capsys.readouterr().out


def test_the_workers_read_only_a_few_batches_again() -> None:
    reads = multiprocessing.Value("i")

    def make() -> Any:
        reads.value = 0
        return DataLoader(Counted(100, reads), shuffle=True, num_workers=2)

    assert resume_after(71, one_loop(iter), make)
    assert 0 < reads.value <= 3 + 3 + 2 * 4  # the steps, the replay, and the prefetching of two iterators


def test_each_worker_resumes_its_stream_from_its_own_state(capsys: Capture) -> None:
    assert resume_after(105, one_loop(iter), lambda: DataLoader(StatefulStream(120), num_workers=2))
    assert "warning" not in capsys.readouterr().out


def test_a_shuffled_stream_of_datasets_resumes(capsys: Capture) -> None:
    rows = pytest.importorskip("datasets").Dataset.from_dict({"x": range(90)})

    def make() -> Any:
        return DataLoader(rows.to_iterable_dataset(4).shuffle(0, buffer_size=8), num_workers=1)

    assert resume_after(89, next_of(forever, 95), make)
    assert "warning" not in capsys.readouterr().out


def test_a_restart_with_other_workers_keeps_the_order() -> None:
    def make(num_workers: int) -> Any:
        return DataLoader(Noisy(20, is_random=False), shuffle=True, num_workers=num_workers)

    first = run(one_loop(iter), partial(make, 2), saves=(9).__eq__)
    assert run(one_loop(iter), partial(make, 1), start=first.checkpoints[0]).steps == first.steps[9:]
