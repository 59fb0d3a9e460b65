"""One worker's pass over a stream: its batches as `DataLoader` would make them, and states from which it can resume.

A loader without worker processes counts as one worker.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch.utils.data import _DatasetKind

from outlast.core.gradients.numerics.rng import generator_states, global_generators, load_generator_states
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.batch_loading import identity
from outlast.programs.data.streams import is_hf_stream
from outlast.programs.data.streams.hidden_state import find_generators, hash_attributes, reachable
from outlast.programs.data.streams.state_encoding import decode_state, encode_state

STATE_INTERVAL = 32
"""The number of a worker's batches between two saved states."""
BYTES_PER_INTERVAL = 1 << 17
"""The interval doubles until a state has at most this size for every `STATE_INTERVAL` batches."""


@dataclass(frozen=True)
class Stream:
    """An iterable, and how its items become batches. The attributes are those of `DataLoader`."""

    dataset: Any
    batch_size: int | None = None
    drop_last: bool = False
    collate_fn: Callable[[Any], Any] = identity

    def generators(self) -> dict[str, Any]:
        """Return the random number generators that belong to the dataset and the collate function."""
        return find_generators(self.dataset, self.collate_fn)


class WorkerState(NamedTuple):
    """A point from which a worker's pass can resume.

    Attributes:
        num_batches: How many batches came before it.
        encoded: The state of the dataset and the generators. None at the start of the pass.
        is_finished: The batches after it have been used too, so the worker only has to reach the end.
    """

    num_batches: int = 0
    encoded: bytes | None = None
    is_finished: bool = False


@dataclass(frozen=True)
class WorkerOutput:
    """A worker's next batch, or the end of its pass.

    Attributes:
        worker: The worker's id.
        batch: The batch.
        is_end: There is no batch, because the pass has ended.
        state: The state after this batch, if one was saved.
        has_changed: The pass has changed the dataset, so the next one may differ from a new process's first.
        problem: Why the dataset's state can't be saved.
    """

    worker: int
    batch: Any = None
    is_end: bool = False
    state: WorkerState | None = None
    has_changed: bool = False
    problem: str = ""


def is_stateful(value: Any) -> bool:
    """Return whether an object has `state_dict` and `load_state_dict`."""
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def read_pass(stream: Stream, worker: int, start: WorkerState) -> Generator[WorkerOutput]:
    """Yield a worker's batches from a saved state on, and then the end. The caller seeds the global generators."""
    dataset = stream.dataset
    before = _fingerprint(stream)
    if is_hf_stream(dataset):
        from outlast.programs.data.streams.resumable_shuffle import private_copy

        dataset = private_copy(dataset)
    try:
        samples = iter(dataset) if start.encoded is None else _resume(stream, dataset, decode_state(start.encoded))
        saves = is_stateful(dataset) or is_stateful(samples)
        interval = STATE_INTERVAL
        generators = {}
        has_changed = True
        for count, (batch, is_full) in enumerate(_batches(stream, samples), start.num_batches + 1):
            if count == start.num_batches + 1:  # some generators are created on first use
                generators = stream.generators()
                has_changed = _has_changed(stream, before)
            state = None
            problem = ""
            if saves and is_full and count % interval == 0:
                try:
                    state = WorkerState(count, encoded := _save(dataset, samples, generators))
                    interval = STATE_INTERVAL << (len(encoded) // BYTES_PER_INTERVAL).bit_length()
                except Exception as e:  # the user's code; replay needs no state
                    problem = f"{type(e).__name__}: {e}"
                    saves = False
            if not start.is_finished:
                yield WorkerOutput(worker, batch, state=state, has_changed=has_changed, problem=problem)
        yield WorkerOutput(worker, is_end=True, has_changed=_has_changed(stream, before))
    finally:
        if start.encoded is not None and dataset is stream.dataset:
            forget_loaded_states(dataset)


def forget_loaded_states(dataset: Any) -> None:
    """Make the `datasets` streams inside a dataset start from the beginning. They apply a loaded state in each pass."""
    for _, inner in reachable(dataset):
        if is_hf_stream(inner):
            inner._starting_state_dict = None  # no public method drops it


def _batches(stream: Stream, samples: Iterator[Any]) -> Iterator[tuple[Any, bool]]:
    """Yield each batch, and whether it is full. After a short one, the dataset may have reset its state."""
    size = stream.batch_size
    kind = _DatasetKind.Iterable
    fetcher: Any = _DatasetKind.create_fetcher(kind, (), bool(size), stream.collate_fn, stream.drop_last)
    fetcher.dataset = stream.dataset
    fetcher.dataset_iter = samples
    with suppress(StopIteration):
        while True:
            yield fetcher.fetch([None] * size if size else None), not fetcher.ended


def _save(dataset: Any, samples: Any, generators: dict[str, Any]) -> bytes:
    owners = {"dataset": dataset} | ({} if samples is dataset else {"iterator": samples})
    states = {name: owner.state_dict() for name, owner in owners.items() if is_stateful(owner)}
    return encode_state(states | {"generators": generator_states(generators | global_generators())})


def _resume(stream: Stream, dataset: Any, state: dict[str, Any]) -> Iterator[Any]:
    if "dataset" in state:
        dataset.load_state_dict(state["dataset"])
    samples = iter(dataset)
    if "iterator" in state:
        samples.load_state_dict(state["iterator"])
    load_generator_states(stream.generators() | global_generators(), state["generators"])
    return samples


def _fingerprint(stream: Stream) -> tuple[int | None, int]:
    # Of a Hugging Face stream, only a copy is iterated.
    attributes = 0 if is_hf_stream(stream.dataset) else hash_attributes(stream.dataset, stages=True)
    return attributes, hash_batch(generator_states(stream.generators()))


def _has_changed(stream: Stream, before: tuple[int | None, int]) -> bool:
    return before[0] is None or _fingerprint(stream) != before
