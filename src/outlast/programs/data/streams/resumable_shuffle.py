"""A shuffle buffer for `datasets` streams whose `state_dict` resumes it exactly. Uses private names of `datasets`.

The library's own state omits the buffer, so resuming from it loses samples. But a buffer forgets: each refill keeps a
random half, so after about log2(size) refills no earlier sample is left. The state here points to the refill that read
the oldest sample still in the buffer. Resuming starts there, with placeholders for the samples that have since left,
and discards the output up to the saved position. That reads a few buffers' worth of samples, at any position.
"""

import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pyarrow as pa
from datasets import iterable_dataset as library

from outlast.programs.data.streams.state_encoding import decode_state, encode_state


def private_copy(dataset: Any) -> Any:
    """Return a copy of a `datasets` stream that has the same samples, a state of its own, and resumable shuffles."""
    clone = object.__new__(type(dataset))  # with copy.copy, both would have the same __dict__
    vars(clone).update(vars(dataset))
    has_loaded_state = dataset._starting_state_dict is not None  # in the library's format
    clone._ex_iterable = _copy_pipeline(dataset._ex_iterable, not has_loaded_state and _matches_library())
    return clone


def _copy_pipeline(node: Any, replaces_shuffles: bool) -> Any:
    node = copy.copy(node)
    if hasattr(node, "ex_iterable"):
        node.ex_iterable = _copy_pipeline(node.ex_iterable, replaces_shuffles)
    if hasattr(node, "ex_iterables"):
        node.ex_iterables = [_copy_pipeline(child, replaces_shuffles) for child in node.ex_iterables]
    return _resumable(node) if replaces_shuffles and type(node) is library.BufferShuffledExamplesIterable else node


def _resumable(node: Any) -> "ResumableShuffle":
    return ResumableShuffle(node.ex_iterable, node.buffer_size, node.generator)


class ResumableShuffle(library.BufferShuffledExamplesIterable):
    """The library's shuffle buffer, with a state from which the same samples follow."""

    def shift_rngs(self, *args: Any, **kwargs: Any) -> "ResumableShuffle":
        return _resumable(super().shift_rngs(*args, **kwargs))

    def shuffle_data_sources(self, *args: Any, **kwargs: Any) -> "ResumableShuffle":
        return _resumable(super().shuffle_data_sources(*args, **kwargs))

    def shard_data_sources(self, *args: Any, **kwargs: Any) -> "ResumableShuffle":
        return _resumable(super().shard_data_sources(*args, **kwargs))

    def _init_state_dict(self) -> dict[str, Any]:
        self.ex_iterable._init_state_dict()
        # The refill is encoded, because later stages copy this state for every sample.
        self._state_dict = {"refill": None, "yielded": 0}
        return self._state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        state = self._init_state_dict()
        state.update(state_dict)
        return state

    def __iter__(self) -> Iterator[Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._shuffle(_Examples(), lambda: iter(self.ex_iterable))

    def _iter_arrow(self) -> Iterator[Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._shuffle(_Tables(), lambda: self.ex_iterable.iter_arrow())  # pyright: ignore[reportOptionalCall]

    def _shuffle(self, buffer: "_Examples | _Tables", open_input: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        if self._state_dict is None:
            self._init_state_dict()
        state: Any = self._state_dict
        rng = copy.deepcopy(self.generator)
        to_skip = state["yielded"]
        count = 0
        if state["refill"] is not None:
            rng.bit_generator.state, input_state = decode_state(state["refill"])
            self.ex_iterable.load_state_dict(input_state)
            buffer.add_placeholders(self.buffer_size // 2)
        refills = {0: (state["refill"], 0)}  # by number: how to resume there, and the number of outputs before it
        read_by = np.full(buffer.length, -1)  # for each sample in the buffer, the number of the refill that read it
        inputs = open_input()
        number = 0
        is_full = True
        while is_full:
            is_full = any(buffer.add(item) >= self.buffer_size for item in inputs)
            if not buffer.length:
                return
            read_by = np.concatenate([read_by, np.full(buffer.length - len(read_by), number)])
            refills = {n: refill for n, refill in refills.items() if n >= read_by.min()}
            order = rng.permutation(buffer.length)
            kept = self.buffer_size // 2 if is_full else 0
            oldest, count_before = refills[min(refills)]
            for output in buffer.pop(order, len(order) - kept):
                count += 1
                if count > to_skip:
                    state.update(refill=oldest, yielded=count - count_before)
                    yield output
            read_by = read_by[order[len(order) - kept :]]
            number += 1
            refills[number] = encode_state([rng.bit_generator.state, self.ex_iterable.state_dict()]), count


class _Examples:
    """A buffer of (key, example) pairs."""

    def __init__(self) -> None:
        self._examples = list[Any]()

    @property
    def length(self) -> int:
        return len(self._examples)

    def add_placeholders(self, count: int) -> None:
        self._examples = [None] * count

    def add(self, example: Any) -> int:
        """Append an example, and return the new length."""
        self._examples.append(example)
        return self.length

    def pop(self, order: np.ndarray, count: int) -> list[Any]:
        """Reorder the examples, and remove and return the first `count`."""
        shuffled = [self._examples[i] for i in order]
        self._examples = shuffled[count:]
        return shuffled[:count]


class _Tables:
    """A buffer of the rows of (key, Arrow table) pairs."""

    def __init__(self) -> None:
        self._tables = list[pa.Table]()
        self._key = None
        self.length = 0

    def add_placeholders(self, count: int) -> None:
        self.length = count  # the rows are made when the schema is known

    def add(self, item: Any) -> int:
        """Append a table's rows, and return the new length."""
        self._key, table = item
        if self.length and not self._tables:
            self._tables.append(table.take(pa.nulls(self.length, pa.int64())))
        self._tables.append(table)
        self.length += len(table)
        return self.length

    def pop(self, order: np.ndarray, count: int) -> list[Any]:
        """Reorder the rows, and remove and return the first `count` as one table."""
        shuffled = pa.concat_tables(self._tables).take(order)
        self._tables = [shuffled.slice(count)]
        self.length = self.length - count
        return [(self._key, shuffled.slice(0, count))]


@functools.cache
def _matches_library() -> bool:
    """Return whether the installed `datasets` shuffles as `ResumableShuffle` does. Releases differ in that."""

    def tables() -> Iterator[Any]:
        return ((start, pa.table({"x": range(start, start + 3)})) for start in range(0, 60, 3))

    def outputs(kind: Any, size: int) -> list[Any]:
        rows, arrow = (
            kind(library.ArrowExamplesIterable(tables, {}), size, np.random.default_rng(0)) for _ in range(2)
        )
        return [*rows, *((key, table.to_pylist()) for key, table in arrow.iter_arrow())]

    try:
        return all(outputs(ResumableShuffle, n) == outputs(library.BufferShuffledExamplesIterable, n) for n in (7, 99))
    except (AttributeError, TypeError):
        return False
