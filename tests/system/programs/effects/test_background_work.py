"""The work that repeated code leaves to other threads is awaited, and threads that never end are not."""

import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from outlast.programs.effects import background_work
from outlast.programs.effects.background_work import awaiting_background_work

Job = Callable[[], object]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def warnings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.setattr(background_work.logger, "warning", (lines := list[str]()).append)
    return lines


def save_slowly(file: Path) -> None:
    time.sleep(0.2)
    file.touch()


def serve(jobs: "queue.Queue[Job | None]") -> None:
    while job := jobs.get():
        job()


@pytest.mark.parametrize("kind", ["thread", "queue", "thread pool", "process pool"])
def test_a_job_is_awaited(tmp_path: Path, stack: ExitStack, warnings: list[str], kind: str) -> None:
    jobs = queue.Queue[Job | None]()
    threading.Thread(target=serve, args=(jobs,)).start()
    stack.callback(jobs.put, None)
    with awaiting_background_work():  # until that thread waits for its queue
        pool = stack.enter_context(ProcessPoolExecutor(1) if kind == "process pool" else ThreadPoolExecutor(1))
        time.sleep(0.05)
    job = partial(save_slowly, tmp_path / "saved")
    with awaiting_background_work():
        if kind == "thread":
            threading.Thread(target=job, daemon=True).start()
        elif kind == "queue":
            jobs.put(job)
        else:
            pool.submit(job)
    assert (tmp_path / "saved").exists() and not warnings


def test_threads_that_never_end_are_not_awaited(stack: ExitStack, warnings: list[str]) -> None:
    has_ended = threading.Event()
    batches = queue.Queue[int](maxsize=1)

    def poll() -> None:
        while not has_ended.is_set():
            time.sleep(0.5)

    def prefetch() -> None:
        for batch in range(2):
            batches.put(batch)

    with awaiting_background_work():
        threading.Thread(target=poll).start()
        stack.callback(has_ended.set)
        stack.enter_context(ThreadPoolExecutor(1)).submit(prefetch)
        stack.callback(batches.get)
        items = iter(DataLoader(range(100), num_workers=1))
    assert next(items) == 0 and not warnings


def test_the_wait_has_a_limit(monkeypatch: pytest.MonkeyPatch, warnings: list[str]) -> None:
    monkeypatch.setattr(background_work, "TIMEOUT_S", 0.0)
    with awaiting_background_work():
        (thread := threading.Thread(target=lambda: time.sleep(1), name="saver")).start()
    assert "the thread saver is still working" in warnings[0]
    thread.join()
