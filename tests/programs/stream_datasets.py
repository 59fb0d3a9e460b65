"""Streams of the kinds that people train on, and drivers that read them as a front end does."""

import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset, get_worker_info

from outlast.core.checkpoint.serialization import flatten, unflatten
from outlast.programs.data.batch_source import BatchSource
from outlast.programs.data.streams import worker as stream_worker


class Numbers(IterableDataset):
    """Yields a range, divided unevenly among workers, and counts what it has decoded in this process."""

    def __init__(self, stop: int, start: int = 0) -> None:
        self.start, self.stop = start, stop
        self.decoded = itertools.count().__next__  # not an attribute that a pass changes

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"decoded": None}  # a counter can't be pickled

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, decoded=itertools.count().__next__)

    def own(self) -> list[int]:
        info, numbers = get_worker_info(), range(self.start, self.stop)
        return [n for n in numbers if not info or min(n % 5, info.num_workers - 1) == info.id]

    def __iter__(self) -> Iterator[Any]:
        for number in self.own():
            self.decoded()
            yield number


class Resumable(Numbers):
    """Has a correct `state_dict`."""

    position = 0

    def __iter__(self) -> Iterator[Any]:
        numbers = self.own()
        while self.position < len(numbers):
            self.position += 1
            self.decoded()
            yield numbers[self.position - 1]
        self.position = 0

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.position = state["position"]


class OffByOne(Resumable):
    """Its state would repeat a sample."""

    def state_dict(self) -> dict[str, Any]:
        return {"position": max(0, self.position - 1)}


class Unsavable(Resumable):
    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position, "file": object()}


class Noisy(Resumable):
    """Draws from a generator of its own, which its state omits and which runs on through the epochs."""

    def __init__(self, stop: int) -> None:
        super().__init__(stop)
        self.rng = random.Random(1)

    def __iter__(self) -> Iterator[Any]:
        return (number + self.rng.random() for number in super().__iter__())


class CountsEpochs(Numbers):
    """Shuffles by a counter that it increments at the end of each pass."""

    passes = 0

    def __iter__(self) -> Iterator[Any]:
        numbers = self.own()
        yield from random.Random(self.passes).sample(numbers, len(numbers))
        self.passes += 1


class Rewinding(Numbers):
    """Keeps its position in an attribute, but has no `state_dict`."""

    position = 0
    __iter__ = Resumable.__iter__


class SeedsItself(Numbers):
    def __iter__(self) -> Iterator[Any]:
        random.seed(5)
        return (number + random.random() for number in self.own())


class Shuffled(Numbers):
    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[Any]:
        numbers = self.own()
        return iter(random.Random(self.epoch).sample(numbers, len(numbers)))


def snapshot_often(worker: int) -> None:
    """Do in a worker what the fixture `frequent_snapshots` does in a test's process."""
    stream_worker.STATE_INTERVAL = 4


def plain(batch: Any) -> Any:
    """Return a batch as lists and dictionaries."""
    if isinstance(batch, dict):
        return {key: plain(value) for key, value in batch.items()}
    if isinstance(batch, list | tuple):
        return [plain(value) for value in batch]
    return batch.tolist() if isinstance(batch, torch.Tensor) else batch


def set_epoch(data: Any, epoch: int) -> None:
    getattr(getattr(data, "dataset", data), "set_epoch", lambda _: None)(epoch)


def plain_epochs(data: Any, epochs: int) -> list[Any]:
    """Return the batches that a plain loop gets."""
    return [plain(batch) for epoch in range(epochs) for _ in [set_epoch(data, epoch)] for batch in data]


def stored(source: BatchSource) -> dict[str, Any]:
    """Return a source's state after a round trip through the checkpoint encoding."""
    tensors = {}
    return unflatten(flatten(source.state_dict(), "source", tensors), {k: t.clone() for k, t in tensors.items()})


def train(
    make: Callable[[], tuple[Any, BatchSource]], epochs: int, step_size: int = 3, restarts: Any = lambda step: False
) -> list[Any]:
    """Return the batches that a run gets, if it is replaced by a new process after the steps that `restarts` picks."""
    (data, source), batches, step = make(), [], 0
    for epoch in range(epochs):
        set_epoch(data, epoch)
        source.refresh()
        start = 0
        while count := source.available(epoch, start, step_size):
            records = [{} for _ in range(count)]
            batches += [plain(source.read(epoch, start + i, record)) for i, record in enumerate(records)]
            start, step = start + count, step + 1
            source.commit(epoch, start, records)
            if restarts(step):
                state = stored(source)
                source.close()
                data, source = make()
                source.load_state_dict(state)
                if count < step_size:  # the front end knows that the epoch has ended
                    break
                set_epoch(data, epoch)
                source.refresh()
    source.close()
    return batches
