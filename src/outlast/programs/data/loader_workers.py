"""Worker processes that load batches by number, and prefetch the batches that are likely to come next.

Each reader is a `DataLoader` with one worker, which is sent one request at a time. So PyTorch's worker features apply
here too: `worker_init_fn`, `get_worker_info`, shared memory, timeouts.
"""

import os
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from itertools import islice
from pickle import PicklingError
from queue import SimpleQueue
from threading import Thread
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info

from outlast.errors import DataError
from outlast.programs.data.batch_loading import CPU, BatchRequest, pin_batch
from outlast.programs.data.batch_source import ExpectedReads
from outlast.programs.data.worker_start import default_context
from outlast.utils.background import run_into_future
from outlast.utils.processes.forking import without_fork_warning
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.signals import block_stop_signals, shield_loader_workers
from outlast.utils.processes.worker_imports import preload_for_workers

CLOSE_TIMEOUT_S = 5.0
"""Seconds that a data loader worker gets to finish its current batch before it is killed."""
READER_THREAD_NAME = "read-ahead"
MAX_SIMULTANEOUS = 32
"""The most batches that are prefetched beyond a loader's own limit. Each holds shared memory and file descriptors."""


# Prediction ------------------------------------------------------------------------------------------


class BatchPredictor:
    """Predicts which batch numbers will be requested next, by extrapolating the pattern of recent requests.

    A replica group computes the same share of each step, so it requests ranges of equal length at equal distances.
    """

    def __init__(self) -> None:
        self._last = -1
        self._length = 0
        self._last_length = 0
        self._jump = 1

    def observe(self, number: int) -> None:
        """Record that a batch number was requested."""
        if number == self._last + 1:
            self._length += 1
        elif number != self._last:
            self._last_length, self._jump, self._length = self._length, number - self._last, 1
        self._last = number

    def predict(self, count: int) -> list[int]:
        """Return up to `count` batch numbers that are likely to be requested next."""
        number = self._last
        length = self._length
        out = list[int]()
        for _ in range(count):
            number, length = (number + self._jump, 1) if length == self._last_length else (number + 1, length + 1)
            out.append(number)
        return [n for n in dict.fromkeys(out) if n >= 0 and n != self._last]


# Workers ---------------------------------------------------------------------------------------------


class PrefetchPool:
    """A pool of workers that return batches by their index in the epoch, and prefetch the likely next ones.

    Those are the batches that were announced with `expect`. Any other request is predicted to recur in the next step,
    or without announcements, to continue the pattern of the earlier ones.

    One extra worker loads the batches that weren't predicted. So no request waits behind a wrong prediction, and the
    dataset is never used in this process, from which new workers get it.

    Args:
        loader: Provides `num_workers` and `prefetch_factor`.
        batches: What the workers load from.
    """

    def __init__(self, loader: "DataLoader[Any]", batches: Dataset[Any]) -> None:
        self._max_prefetched = loader.num_workers * (loader.prefetch_factor or 1)
        self._pins = loader.pin_memory and torch.accelerator.is_available()
        self._predictor = BatchPredictor()
        self._predicted = list[int]()
        self._expected: list[int] = []
        self._stride = 0
        """The number of batches in a step, or 0 if none have been announced."""
        self._num_ahead = self._max_prefetched
        """How many of the expected batches are prefetched."""
        self._prefetched = dict[int, Future[Any]]()
        self._prefetch_queue = SimpleQueue[Any]()
        self._urgent_queue = SimpleQueue[Any]()
        queues = [self._prefetch_queue] * loader.num_workers + [self._urgent_queue]
        self._stop = weakref.finalize(self, _stop_readers, queues)
        self._stop.atexit = False  # at exit, the workers die with this process
        self._readers = [_Reader(loader, batches, i, len(queues), queue) for i, queue in enumerate(queues)]

    def discard(self) -> None:
        """Drop the prefetched batches."""
        self._predictor = BatchPredictor()
        self._predicted = []
        self._expected = []
        self._stride = 0
        while self._prefetched:
            self._prefetched.popitem()[1].cancel()

    def close(self) -> None:
        """Stop all threads and worker processes, and wait for them."""
        self.discard()
        self._stop()
        for reader in self._readers:
            reader.join()

    def expect(self, reads: ExpectedReads, request_of: Callable[[int], BatchRequest], length: int) -> None:
        """Start prefetching the batches that will be requested next, in an epoch of `length` batches."""
        if not self._stride:  # the predictions so far were meant for the same requests
            self._predicted = []
        self._stride = reads.stride
        num_simultaneous = len(reads.unread) + len(reads.recurring) if reads.are_simultaneous else 0
        self._num_ahead = max(self._max_prefetched, min(num_simultaneous, MAX_SIMULTANEOUS))
        offsets = range(reads.stride, length, reads.stride)[: self._num_ahead]
        later = islice((index + offset for offset in offsets for index in reads.recurring), self._num_ahead)
        self._expected = [index for index in (*reads.unread, *later) if index < length]
        # The requests that no worker has started on are queued again, in the new order.
        self._prefetched = {index: batch for index, batch in self._prefetched.items() if not batch.cancel()}
        self._prefetch(request_of)

    def get(self, index: int, request_of: Callable[[int], BatchRequest], length: int) -> Any:
        """Return a batch of an epoch of `length` batches, and prefetch others. A dataset's error is raised here."""
        batch = self._prefetched.pop(index, None)
        if batch is None or batch.cancel():  # no worker has started on it
            batch = self._submit(self._urgent_queue, request_of(index))
        if index in self._expected:
            self._expected.remove(index)
        else:
            self._predict_after(index, length)
        self._prefetch(request_of)
        return batch.result()

    def _predict_after(self, index: int, length: int) -> None:
        """Follow a request that wasn't announced."""
        if self._stride:
            pending = (other for other in self._predicted if index - self._stride < other != index)
            predicted = dict.fromkeys([*pending, index + self._stride])
        else:
            self._predictor.observe(index)
            predicted = self._predictor.predict(self._max_prefetched)
        self._predicted = [later for later in predicted if later < length]

    def _prefetch(self, request_of: Callable[[int], BatchRequest]) -> None:
        for old in self._prefetched.keys() - {*self._expected, *self._predicted}:
            self._prefetched.pop(old).cancel()
        for new in (*self._expected[: self._num_ahead], *self._predicted[: self._max_prefetched]):
            if new not in self._prefetched:
                self._prefetched[new] = self._submit(self._prefetch_queue, request_of(new))

    def _submit(self, queue: SimpleQueue[Any], request: BatchRequest) -> Future[Any]:
        batch = Future[Any]()
        queue.put((batch, request, torch.accelerator.current_device_index() if self._pins else None))
        return batch


def load_user_seeds(loader: "DataLoader[Any]", batches: Dataset[Any]) -> dict[str, int | None]:
    """Return the result of `batches[None]` in a temporary worker 0."""
    queue = SimpleQueue[Any]()
    seeds = Future[Any]()
    queue.put((seeds, None, None))
    queue.put(None)
    reader = _Reader(loader, batches, 0, loader.num_workers + 1, queue)
    try:
        return seeds.result()
    finally:
        reader.join()


def _stop_readers(queues: list[SimpleQueue[Any]]) -> None:
    for queue in queues:
        queue.put(None)


class _Reader:
    """A thread that takes batch requests from a queue, and loads them in its own `DataLoader` worker process.

    The constructor waits until the worker has started, so that the caller holds no lock during the fork.

    Args:
        loader: Provides the worker options.
        batches: What the worker loads from.
        number: The worker id.
        count: The total number of workers.
        queue: The requests to serve.
    """

    def __init__(
        self, loader: "DataLoader[Any]", batches: Dataset[Any], number: int, count: int, queue: SimpleQueue[Any]
    ) -> None:
        self._queue = queue
        self._requests = list[BatchRequest]()
        self._is_closed = False
        self._options: dict[str, Any] = {
            "dataset": batches,
            "collate_fn": iter,  # hides the finished batch from a patched fetcher, which has already seen it
            "num_workers": 1,
            "persistent_workers": True,
            "timeout": loader.timeout,
            **process_options(loader.multiprocessing_context, loader.worker_init_fn, id=number, num_workers=count),
        }
        started = Future[None]()
        self._thread = Thread(target=self._run, args=(started,), name=READER_THREAD_NAME, daemon=True)
        self._thread.start()
        started.result()

    def join(self) -> None:
        """Wait for the reader thread to exit after a stop request. Kill its worker process if that is stuck."""
        self._is_closed = True
        self._thread.join(CLOSE_TIMEOUT_S)
        if self._thread.is_alive():
            for process in self._iterator._workers:
                process.kill()
            self._thread.join(2 * CLOSE_TIMEOUT_S)  # torch looks for dead workers every 5 s

    def _run(self, started: Future[None]) -> None:
        """Start the worker process, and load the queued batches until the reader is stopped.

        This runs in a separate thread: in the main thread, torch would raise a worker's death anywhere in the script.
        """
        run_into_future(started, self._start_worker)
        if started.exception():
            return
        while item := self._queue.get():
            batch, request, device = item
            if batch.set_running_or_notify_cancel():
                run_into_future(batch, partial(self._read, request, device))
            del item, batch  # don't keep the batch alive while waiting
        self._stop_worker()

    def _stop_worker(self) -> None:
        """Stop the worker process and the thread that feeds its queue. `DataLoader` has no public way to do so."""
        self._iterator._shutdown_workers()
        for queue in self._iterator._index_queues:
            if queue._thread:
                queue._thread.join(CLOSE_TIMEOUT_S)

    def _start_worker(self) -> None:
        """Start a worker process. It starts when its loader is first iterated, and lasts as long as the loader."""
        sentinel = set[None]()  # while this object exists, new workers leave signals to this process
        shield_loader_workers(sentinel)
        self._requests.clear()
        self._worker = DataLoader[Any](**self._options, sampler=self._requests, generator=torch.Generator())
        self._iterator = start_workers(self._worker)

    def _read(self, request: BatchRequest, device: int | None) -> Any:
        try:
            batch = self._submit(request)
        except Exception:  # the worker may have been killed; a dataset's own error is raised again by the retry
            if self._is_closed:
                raise
            self._stop_worker()
            self._start_worker()
            batch = self._submit(request)
        if device is None:
            return batch
        torch.accelerator.set_device_index(device)  # the current device is thread-local
        return pin_batch(batch)

    def _submit(self, request: BatchRequest) -> Any:
        self._requests[:] = [request]
        ((batch,),) = self._worker
        return batch


def process_options(context: Any, user_init_fn: Callable[[int], None] | None, **worker_info: int) -> dict[str, Any]:
    """Return the `DataLoader` arguments for workers that die with this process and look like the user's own.

    The loader's dataset must keep the user's in its attribute `dataset`.

    Args:
        context: The `multiprocessing_context` of the user's loader.
        user_init_fn: The `worker_init_fn` of the user's loader.
        worker_info: The fields of `get_worker_info()` to override, besides `dataset`.
    """
    preload_for_workers()
    context = context or default_context()
    parent = 0 if context.get_start_method() == "forkserver" else os.getpid()  # a fork server exits with this process
    init_fn = partial(_init_worker, parent, worker_info, user_init_fn)
    return {"multiprocessing_context": context, "worker_init_fn": init_fn}


def _init_worker(parent: int, worker_info: dict[str, int], user_init_fn: Callable[[int], None] | None, _: int) -> None:
    die_with_parent(parent or os.getppid())
    info: Any = get_worker_info()
    for name, value in {**worker_info, "dataset": info.dataset.dataset}.items():
        object.__setattr__(info, name, value)  # WorkerInfo is frozen
    if user_init_fn:
        user_init_fn(info.id)


def start_workers(loader: Any) -> Any:
    """Return an iterator over a loader that has `process_options`. Raise `DataError` if its dataset can't be sent."""
    # A forked worker never leaves a device's context, which passes each of its torch calls through Python.
    on_cpu = nullcontext() if torch.get_default_device() == CPU else CPU
    try:
        # Libraries may start threads in a fork before it blocks signals. They inherit this thread's signal mask.
        with on_cpu, without_fork_warning(), block_stop_signals():
            return iter(loader)
    except (TypeError, AttributeError, PicklingError) as e:
        raise DataError(
            f"the dataset can't be sent to a worker process ({e}): make it picklable, or pass "
            'multiprocessing_context="fork"'
        ) from None
