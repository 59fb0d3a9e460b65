"""A `BatchSource` over a stream, which every group reads in full."""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import xxhash

from outlast.data.batch_contents import copy_batch, hash_batch
from outlast.data.loader_workers import CPU, isolated_rng
from outlast.data.sample_orders import derive_seed
from outlast.errors import DataError
from outlast.numerics.rng import seed_all


class StreamedSource:
    """The batches of anything that can be iterated once per epoch."""

    is_indexed = False
    compared = False

    def __init__(self, data: Any, seed: int, length: int | None, deliver: Any) -> None:
        self._data, self._seed, self.length, self._deliver = data, seed, length, deliver
        self._state = {"epoch": 0, "index": 0, "hash": 0}
        self._iterator: Iterator[Any] | None = None
        self._epoch, self._first, self._hash = -1, 0, 0
        self._window = deque[tuple[Any, int]]()

    def available(self, epoch: int, start: int, limit: int) -> int:
        if self._epoch != epoch or self._first > start:
            self._iterator, self._epoch, self._first, self._hash = None, epoch, 0, 0
            self._window.clear()
        while self._first < start and (self._window or self._pull()):
            self._drop()
        if start and (self._first, self._hash) != (start, self._state["hash"]):
            raise DataError("the stream isn't reproducible")
        while len(self._window) < limit and self._pull():
            pass
        return min(limit, len(self._window))

    def _pull(self) -> bool:
        with isolated_rng():
            seed_all(derive_seed(self._seed, self._epoch, self._first + len(self._window)), CPU)
            self._iterator = iter(self._data) if self._iterator is None else self._iterator
            for batch in self._iterator:
                self._window.append((copy_batch(batch), hash_batch(batch)))
                return True
        self._iterator = iter(())
        return False

    def _drop(self) -> None:
        self._first += 1
        self._hash = xxhash.xxh3_64_intdigest(str(self._window.popleft()[1]).encode(), self._hash) >> 1

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        batch, record["stream"] = self._window[index - self._first]
        return self._deliver(copy_batch(batch))

    def commit(self, epoch: int, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        start = self._state["index"] if self._state["epoch"] == epoch else 0
        self.available(epoch, start, stop - start)
        while self._first < stop:
            self._drop()
        self._state = {"epoch": epoch, "index": stop, "hash": self._hash}

    def refresh(self) -> None:
        if not self._first:
            self.close()

    def state_dict(self) -> dict[str, Any]:
        return dict(self._state)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._state = dict(state)

    def close(self) -> None:
        self._iterator, self._epoch = None, -1
