"""Sends a worker's state along with each of its batches, and returns a new worker to such a state.

A loader that reads a stream without workers counts as having one.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from torch.utils.data import _DatasetKind, get_worker_info

from outlast.programs.data.batch_contents import hash_batch, hash_on_host
from outlast.programs.data.positions.inputs import DrawLog, LoaderInputs, Values
from outlast.programs.data.streams import is_hf_stream
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.programs.data.streams.worker import BYTES_PER_INTERVAL, STATE_INTERVAL, forget_loaded_states, is_stateful

WorkerState = dict[str, Any]
"""A worker's `id` and `inputs` after a batch. For a stream, also the `count` of the worker's batches, the `hash` of the
last one, and `saved`, which is None or an earlier count with the stream's encoded state at that point."""
_create_fetcher = _DatasetKind.create_fetcher


@dataclass
class Envelope:
    """Keeps `pin_memory` from searching a worker's state for tensors."""

    state: WorkerState
    batch_hash: str


class Delivery(NamedTuple):
    """A batch, its hash, and the state of its worker after it."""

    batch: Any
    envelope: Envelope


class ObservedFetcher:
    """Wraps the object with which torch makes the batches of one worker's pass.

    Args:
        arguments: Those of torch's `create_fetcher`.
        inputs: Those of the dataset and the collate function.
        draws: The log of a stream that shares its process's generators with training.
        state: The state from which to continue.
        batch_size: The loader's.
    """

    def __init__(
        self,
        arguments: tuple[Any, ...],
        inputs: LoaderInputs,
        draws: DrawLog | None,
        state: WorkerState | None,
        batch_size: int | None,
    ) -> None:
        self._create = partial(_create_fetcher, *arguments)
        self._is_stream = arguments[0] == _DatasetKind.Iterable
        self._inputs = inputs
        self._draws = draws
        self._id = info.id if (info := get_worker_info()) else 0
        self._count = 0
        self._saved: tuple[int, bytes] | None = None
        self._next_save = STATE_INTERVAL
        if state and self._is_stream:
            self._seek(arguments[1], state, [None] * batch_size if batch_size else None)
        else:
            self._fetcher: Any = self._create()
        if state:
            _load_inputs(inputs, state["inputs"], arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fetcher, name)

    def fetch(self, index: Any) -> Delivery:
        """Return the next batch with the state after it."""
        if self._is_stream and self._count == self._next_save and not self._fetcher.ended:
            self._save()
        batch = self._fetch(index)
        self._inputs.refresh(self._count)
        state: WorkerState = {"id": self._id, "inputs": self._inputs.read()}
        if self._is_stream:
            state |= {"count": self._count, "hash": hash_batch(batch), "saved": self._saved}
        return Delivery(batch, Envelope(state, hash_on_host(batch)))

    def _fetch(self, index: Any) -> Any:
        fetch = partial(self._fetcher.fetch, index)
        self._count += 1
        return self._draws.call(self._count - 1, fetch, self._inputs, is_sampler=False) if self._draws else fetch()

    def _save(self) -> None:
        """Note the stream's own state, if it has one. This precedes a batch, whose hash can therefore verify it."""
        dataset = self._fetcher.dataset
        samples = self._fetcher.dataset_iter
        owners = {"dataset": dataset} | ({} if samples is dataset else {"iterator": samples})
        with suppress(Exception):  # the user's code; without a state, the stream is read from its start
            if states := {name: owner.state_dict() for name, owner in owners.items() if is_stateful(owner)}:
                encoded = encode_state(states | {"inputs": self._inputs.read()})
                self._saved = (self._count, encoded)
                self._next_save += STATE_INTERVAL << (len(encoded) // BYTES_PER_INTERVAL).bit_length()

    def _seek(self, dataset: Any, state: WorkerState, index: Any) -> None:
        """Move to a stream's position by way of its own state, or from its start if that leads to another batch."""
        if state["saved"]:
            start = self._inputs.read()
            own_start = None
            with suppress(Exception):  # the user's code, which the plain script may never run
                own_start = dataset.state_dict() if is_stateful(dataset) else None
                self._load_saved(dataset, *state["saved"])
                if self._read_to(state, index):
                    return
            if own_start is not None:
                dataset.load_state_dict(own_start)
            forget_loaded_states(dataset)
            self._inputs.load(start)
            self._count = 0
            self._saved = None
            self._next_save = -1
        self._fetcher = self._create()
        self._read_to(state, index)

    def _load_saved(self, dataset: Any, count: int, encoded: bytes) -> None:
        saved = decode_state(encoded)
        if "dataset" in saved:
            dataset.load_state_dict(saved["dataset"])
        self._fetcher = self._create()
        if "iterator" in saved:
            self._fetcher.dataset_iter.load_state_dict(saved["iterator"])
        self._inputs.assign({name: value for name, value in saved["inputs"].items() if isinstance(name, str)})
        self._count = count
        self._saved = (count, encoded)
        self._next_save = count + STATE_INTERVAL

    def _read_to(self, state: WorkerState, index: Any) -> bool:
        """Discard the batches up to a state. Return whether the last one was the expected one."""
        batch = None
        with suppress(StopIteration):
            while self._count < state["count"]:
                batch = self._fetch(index)
        if self._saved:
            forget_loaded_states(self._fetcher.dataset)
            self._next_save = max(self._next_save, self._count)
        return hash_batch(batch) == state["hash"]


@dataclass
class WorkerSetup:
    """A `worker_init_fn` that makes its worker use `ObservedFetcher`. Unlike a patch, it reaches a spawned worker too.

    Attributes:
        init_fn: The loader's own `worker_init_fn`.
        batch_size: The loader's.
        copies_stream: Whether to read a `datasets` stream through a copy whose state includes its shuffle buffer.
        start_queue: Receives a persistent worker's id and inputs when it starts a further pass.
        restored_pass: The number of the pass, 0 or 1, to which `starts` and `states` apply.
        starts: The inputs at the start of that pass, by worker.
        states: The states from which to continue, by worker.
    """

    init_fn: Callable[[int], None] | None
    batch_size: int | None
    copies_stream: bool
    start_queue: Any
    restored_pass: int
    starts: dict[int, Values]
    states: dict[int, WorkerState]

    def __call__(self, worker: int) -> None:
        self._worker = worker
        self._num_passes = 0
        self._inputs: LoaderInputs | None = None
        # torch has no hook around a batch: `collate_fn` sees neither the start of a pass nor a stream's iterator.
        _DatasetKind.create_fetcher = self._create_fetcher  # pyright: ignore
        if self.start_queue:
            self.start_queue.cancel_join_thread()
        if self.init_fn:
            self.init_fn(worker)

    def _create_fetcher(self, kind: int, dataset: Any, *options: Any) -> Any:
        arguments = (kind, dataset, *options)
        if dataset is not getattr(get_worker_info(), "dataset", None):  # a loader inside the dataset
            return _create_fetcher(*arguments)
        self._inputs = self._inputs or LoaderInputs(dataset, options[1])
        is_restored = self._num_passes == self.restored_pass
        if is_restored and self._worker in self.starts:
            _load_inputs(self._inputs, self.starts[self._worker], arguments)
        if self._num_passes:
            self.start_queue.put((self._worker, self._inputs.read()))
        self._num_passes += 1
        if self.copies_stream and is_hf_stream(dataset):
            from outlast.programs.data.streams.resumable_shuffle import private_copy

            arguments = (kind, private_copy(dataset), *options)
        state = self.states.get(self._worker) if is_restored else None
        return ObservedFetcher(arguments, self._inputs, None, state, self.batch_size)


def _load_inputs(inputs: LoaderInputs, values: Values, arguments: tuple[Any, ...]) -> None:
    """Load a worker's inputs. If a map-style dataset has changed in its worker, read a sample before that.

    On first use, it may create a generator, or shuffle a list and note that it has.
    """
    kind, _, is_batched, *_ = arguments
    has_changed_numbers = any(isinstance(name, tuple) for name in values)
    if kind == _DatasetKind.Map and (has_changed_numbers or not inputs.has_all(values)):
        with suppress(Exception):  # 0 may not be one of its keys
            _create_fetcher(*arguments).fetch([0] if is_batched else 0)
    inputs.load(values)
