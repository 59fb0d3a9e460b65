"""A torchtitan data loader as a stream of microbatches, with a state that holds only plain values.

torchtitan's loaders put pickles into their states. Those of this process's own loaders are unpacked here, and packed
again from plain values, so bytes from a peer or a checkpoint never reach a loader.
"""

import itertools
import os
import pickle
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from outlast.programs.data.streams.reader import StreamReader
from outlast.programs.data.streams.worker import Stream
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.signals import block_stop_signals, shield_loader_workers

_PICKLED = "outlast.pickled"


def unpack_state(value: Any) -> Any:
    """Return the state of one of this process's loaders with its pickles unpacked.

    Raises:
        TypeError: The state has other bytes, which the loader might unpickle.
    """
    if isinstance(value, bytes):
        if not value.startswith(pickle.PROTO):
            raise TypeError("it has bytes that aren't a pickle")
        return {_PICKLED: unpack_state(pickle.loads(value))}  # noqa: S301  # made by this process's loader
    return _map_items(unpack_state, value)


def pack_state(value: Any) -> Any:
    """Rebuild a loader's state from the result of `unpack_state`, which may come from another process.

    Raises:
        TypeError: The state has bytes.
    """
    if isinstance(value, bytes):
        raise TypeError("a loader's saved state has bytes")
    if isinstance(value, Mapping) and _PICKLED in value:
        return pickle.dumps(pack_state(value[_PICKLED]))
    return _map_items(pack_state, value)


def _map_items(function: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: function(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(item if type(item) is int else function(item) for item in value)
    return value


class LoaderStream:
    """An iterable of microbatches, each a list of a loader's batches. Every pass has a new loader.

    torchtitan's loaders can't be rewound: a second pass continues the first, and loading an earlier state doesn't undo
    a later epoch's shuffle.

    Args:
        build: Returns a new loader.
        size: The number of batches in a microbatch.

    Attributes:
        origin: The loader's state at the stream's start, as from `unpack_state`. None for a new loader's.
    """

    __slots__ = ("_pass", "build", "origin", "size")  # hides the loader from the search for state outside state_dict

    def __init__(self, build: Callable[[], Any], size: int, origin: Any = None) -> None:
        self.build = build
        self.size = size
        self.origin = origin
        self._pass: LoaderPass | None = None

    def __iter__(self) -> "LoaderPass":
        self.close()
        self._pass = LoaderPass(self.build, self.size, self.origin)
        return self._pass

    def close(self) -> None:
        """Stop the current loader's threads and processes."""
        if self._pass:
            self._pass.close()


class LoaderReader(StreamReader):
    """Reads a `LoaderStream`, which messages call `name`, and closes its loader."""

    def __init__(self, stream: LoaderStream, seed: int, name: str) -> None:
        super().__init__(Stream(stream), seed, {})
        self.name = name
        self._close_loader = stream.close

    def close(self) -> None:
        """Stop the loader's threads and processes."""
        self._close_loader()


class LoaderPass:
    """One pass over a `LoaderStream`. The loader is built when the first microbatch is requested."""

    def __init__(self, build: Callable[[], Any], size: int, start: Any) -> None:
        self._build = build
        self._size = size
        self._start = start
        self._loader: Any = None
        self._batches: Iterator[Any] | None = None

    @property
    def loader(self) -> Any:
        """The loader, at this pass's position."""
        if self._loader is None:
            self._loader = self._build()
            if self._start is not None:
                self._loader.load_state_dict(pack_state(self._start))
        return self._loader

    def __iter__(self) -> "LoaderPass":
        return self

    def __next__(self) -> list[Any]:
        if self._batches is None:
            self._batches = _iterate(self.loader)
        batches = list(itertools.islice(self._batches, self._size))
        if len(batches) < self._size:
            raise StopIteration
        return batches

    def state_dict(self) -> Any:
        """Return the loader's state as plain values."""
        return unpack_state(self.loader.state_dict())

    def load_state_dict(self, state: Any) -> None:
        """Make this pass start from a state."""
        self.close()
        self._start = state

    def close(self) -> None:
        """Stop the loader's threads and processes."""
        loader, self._loader = self._loader, None
        batches, self._batches = self._batches, None
        if hasattr(batches, "_shutdown_workers"):
            batches._shutdown_workers()  # pyright: ignore  # DataLoader has no public way to do so
        if hasattr(loader, "close"):
            loader.close()


def _iterate(loader: Any) -> Iterator[Any]:
    """Start iterating over a loader. Its workers ignore signals to the entire job, and die with this process."""
    has_workers = isinstance(loader, DataLoader) and loader.num_workers > 0
    if has_workers:
        loader.worker_init_fn = partial(_init_worker, loader.worker_init_fn)
        shield_loader_workers(loader)
    with block_stop_signals() if has_workers else nullcontext():
        return iter(loader)


def _init_worker(user_init_fn: Callable[[int], None] | None, worker: int) -> None:
    """Make a worker end with its parent, whose connections to peers it would keep open."""
    die_with_parent(os.getppid())
    if user_init_fn:
        user_init_fn(worker)
