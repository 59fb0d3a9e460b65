"""The iterator that a script gets in place of torch's. It records the pass, or repeats a recorded one."""

import copy
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Protocol

import torch
from torch.utils.data import _DatasetKind
from torch.utils.data.dataloader import _BaseDataLoaderIter

from outlast.programs.data.batch_contents import hash_on_host
from outlast.programs.data.positions.fetching import Delivery, ObservedFetcher, WorkerSetup, WorkerState
from outlast.programs.data.positions.inputs import LoaderInputs, Values
from outlast.programs.data.positions.loader_pass import LoaderPass
from outlast.utils.patching import replaced

_MAX_HISTORY = 2000
"""How many of a loader's passes the slow way can read again."""
_WORKER_START_TIMEOUT_S = 600
next_index = _BaseDataLoaderIter._next_index
running = threading.local()
"""Its attribute `iterator` is the `ObservedIterator` that is running torch's code in this thread, if any."""


@dataclass
class Rereading:
    """A batch that a replay has read again.

    Attributes:
        expected: Its hash in the earlier process.
        found: Its hash now.
        repeat: Reads the same samples with the same inputs once more and returns their hash, if that is possible.
    """

    expected: str
    found: str
    repeat: Callable[[], str] | None


class Observer(Protocol):
    """What an iterator needs to know about the rest of the program."""

    @property
    def is_replaying(self) -> bool:
        """Whether a loop or a generator is being moved to its stored position right now."""
        ...

    @property
    def is_slow(self) -> bool:
        """Whether the replay takes the slow way."""
        ...

    rereadings: list[Rereading]
    """The batches with a known hash that have been read again."""
    stand_ins: dict[str, Any]
    """A batch of each loader that has been replayed, by its description."""
    on_batch: Callable[[Any], None]
    """Called with each batch that is delivered, except in a replay."""

    def before_read(self, iterator: "ObservedIterator") -> int:
        """Note a read, and give a replayed iterator its record. Return how many recent reads the record must keep."""
        ...

    def on_slow_read(self) -> None:
        """Note that the slow way is about to read a batch."""
        ...


class ObservedLoader:
    """What is known about a loader. It keeps neither the loader nor its iterators alive, since they own the workers."""

    def __init__(self, loader: Any) -> None:
        self.loader = weakref.ref(loader)
        self.dataset = loader.dataset
        self.is_stream = loader._dataset_kind == _DatasetKind.Iterable
        self.iterators = weakref.WeakValueDictionary[int, ObservedIterator]()
        """Its iterators, from the oldest to the newest."""
        self.passes = list[LoaderPass]()
        """Its first passes in all processes so far."""
        self.spans_steps = False
        """Whether a loop's body has read one of its passes for several of the loop's items."""
        self.claimable: LoaderPass | None = None
        """A restored pass that the next iterator continues, because the script creates that only when it needs it."""
        self._batch_size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)

    @cached_property
    def inputs(self) -> LoaderInputs:
        """The loader's inputs. They are searched on first use, which must be while the loader exists."""
        loader: Any = self.loader()
        return LoaderInputs(loader.dataset, loader.collate_fn, loader._index_sampler, loader.generator)

    def open_passes(self) -> list[LoaderPass]:
        """Return the passes that an iterator has, or that the next one will have."""
        records = [self.claimable, *(each.record for each in self.iterators.values())]
        return [record for record in dict.fromkeys(records) if record]

    def history(self) -> list[LoaderPass]:
        """Return the passes that can have left state in the dataset or in its workers.

        Those of the latest prefetching thread are missing, because a restarted script reads them anyway.
        """
        loader = self.loader()
        if loader is None or (loader.num_workers and not loader.persistent_workers):
            return []
        latest = self.passes[-1].thread if self.passes else None
        return [record for record in self.passes if latest is None or record.thread is not latest]

    def read_history(self, history: list[LoaderPass], later: set[LoaderPass], has_time: Callable[[], bool]) -> None:
        """Read an earlier process's `history` again, except for the passes that the replay will come to.

        This process has begun its first passes already, if the script reads its loader before training.
        """
        loader: Any = self.loader()
        own_passes = [*self.passes]
        for index, record in enumerate(history):
            if index < len(own_passes):
                iterator = next((each for each in self.iterators.values() if each.record is own_passes[index]), None)
                if iterator is None:
                    continue
                iterator.adopt(record)
            elif record in later or record.created is None or not has_time():
                continue
            else:
                iterator = loader._get_iterator() if loader._iterator is None else loader._iterator
                if loader.persistent_workers:
                    loader._iterator = iterator
                iterator.follow(record, 0)
            if record not in later:
                iterator.position = record.count
                iterator.catch_up()
                iterator.is_restored = False

    def describe(self) -> str:
        """Return words by which both the user and a restarted process can recognize the loader."""
        length = ""
        with suppress(TypeError, NotImplementedError):
            length = "" if self.is_stream else f" with {len(self.dataset)} samples"
        return f"the DataLoader of {type(self.dataset).__name__}{length} (batch size {self._batch_size})"


def without_batch_size(description: str) -> str:
    """Return the part of a result of `ObservedLoader.describe` that describes the dataset."""
    return description.rpartition(" (")[0]


def _with_dataset(loader: Any, dataset: Any) -> Any:
    """Return a copy of a loader with another dataset, and without its subclass, which may redirect that attribute."""
    base = next(cls for cls in type(loader).__mro__ if "_get_iterator" in vars(cls))
    copied = object.__new__(base)
    vars(copied).update(vars(loader), dataset=dataset)
    return copied


class ObservedIterator:
    """Wraps torch's iterator over a loader, and forwards any other attribute to it.

    In a replay, torch's iterator is created only when a real batch is needed, so that a skipped pass starts no workers.

    Args:
        source: The loader's record.
        create: Returns torch's iterator, given the loader.
        observer: The rest of the program.

    Attributes:
        record: The current pass.
        position: How many batches the script has taken from the pass. It is behind `record.count` in a replay.
        is_restored: Whether `record` was recorded by an earlier process.
        is_cycled: Whether an `itertools.cycle` in a variable reads it, and so needs all of its batches again.
        num_stand_ins: The position up to which a replay that has begun continues with stand-ins.
        readers: The loop and the generator for which the observer counts those.
        iterated_dataset: The dataset that the loader had when it was asked for this iterator.
    """

    def __init__(self, source: ObservedLoader, create: Callable[[Any], Any], observer: Observer) -> None:
        self.source = source
        loader: Any = source.loader()
        self.iterated_dataset = loader.dataset
        self._create = create
        self._observer = observer
        self._inner: Any = None
        self._start_queue: Any = None
        self._last_index: Any = None
        self.is_cycled = False
        self._inputs_now: Values | None = None
        """The inputs at the start of a read, until the sampler is called."""
        self._is_muted = False
        """Whether the sampler seems empty, because the workers are started only to be reset."""
        self.follow(LoaderPass(source.describe()), 0, is_restored=False)
        source.iterators[id(self)] = self

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "record" not in vars(self):
            raise AttributeError(name)
        if name == "_finished" and self._num_read is None:  # torchdata asks at the start of each pass
            return False
        if self._inner is None:
            self.catch_up()
        return getattr(self._inner, name)

    def __iter__(self) -> "ObservedIterator":
        return self

    def __len__(self) -> int:
        return self.__getattr__("_index_sampler").__len__()

    def __next__(self) -> Any:
        num_recent = self._observer.before_read(self)
        if self.position < self.num_stand_ins:
            self.position += 1
            return _copy_containers(self._stand_in)
        record = self.record
        if self.position < record.count:
            self.position += 1
            return self._replay(self.position - 1)
        if record.has_ended and self.is_restored:
            if self._observer.is_replaying and record.ended:
                self.source.inputs.load(record.ended)
            if self._num_read != record.count:
                raise StopIteration
        self.catch_up()
        self.source.inputs.refresh(record.count)
        inputs = self._inputs_now = self.source.inputs.read()
        try:
            batch, state, batch_hash = self._read()
        except StopIteration:
            record.has_ended = True
            record.ended = record.ended or inputs
            raise
        except Exception:  # a script may skip a bad sample, and continue
            record.add(inputs, None, "", num_recent)
            self.position += 1
            raise
        finally:
            self._inputs_now = None
        self._observer.on_batch(batch)
        record.watch(record.count, batch)
        record.add(inputs, state, batch_hash, num_recent)
        self.position += 1
        return batch

    def _reset(self, loader: Any, first_iter: bool = False) -> None:
        """Begin the next pass of persistent workers. `DataLoader.__iter__` calls this."""
        if self.source.claimable is self.record:
            self.source.claimable = None
            return
        is_deferred = self._observer.is_replaying or self._observer.is_slow
        if not is_deferred:
            self.catch_up()
        created = self.record.created
        self.follow(LoaderPass(self.source.describe()), 0, is_restored=False)
        if not is_deferred:
            self._begin(loader)
            self.record.restarted = self.record.created
            self.record.created = created
            self._restart(loader)

    def follow(self, record: LoaderPass, position: int, is_restored: bool = True) -> None:
        """Continue with a given pass, of which the script has taken `position` batches."""
        self.record = record
        if getattr(self.source.loader(), "persistent_workers", False):
            record.persistent_iterator = weakref.ref(self)
        self.position = min(position, record.count)
        self.is_restored = is_restored
        self._num_read: int | None = None
        """How many batches torch's iterator has returned in this pass, or None if it isn't in this pass yet."""
        self.num_stand_ins = 0
        self.readers = list[Any]()
        self._stand_in: Any = None
        self._num_drawn = 0
        self._num_skipped = 0
        self._peeked = list[Any]()

    def adopt(self, record: LoaderPass) -> None:
        """Continue the open pass from where it is, with an earlier process's record of the same pass."""
        if self.source.is_stream and not self.record.num_workers:  # its fetcher has the log
            vars(self.record.stream_draws).update(vars(record.stream_draws))
            record.stream_draws = self.record.stream_draws
        progress = self._num_read, self._num_drawn
        self.follow(record, self.position)
        self._num_read, self._num_drawn = progress

    def read_last_again(self) -> None:
        """Read the record's last batch again, in order to compare it, unless the replay has done so."""
        number = self.record.count - 1
        if self._num_read != self.record.count and self.record.hash_of(number):
            with self.source.inputs.preserved():
                self._read_again(number)

    def catch_up(self) -> None:
        """Make sure that torch's iterator exists, and is at the end of the record."""
        record = self.record
        if self._num_read is None and record.created is None:
            self._begin(self.source.loader())
            self._open(0)
        elif self._num_read != record.count:
            with self.source.inputs.preserved():
                self._move_to(record.count)
                if record.has_ended:
                    next(iter(self._read, None), None)

    def draw(self, inner: Any) -> Any:
        """Return the sampler's next result. This replaces `_next_index` of torch's iterator."""
        if self._is_muted:
            raise StopIteration
        if self._num_skipped:
            self._skip(inner)
        if self.source.is_stream:
            return next_index(inner)
        log = self.record.sampler_draws
        now = self._inputs_now
        self._inputs_now = None
        index = log.call(self._num_drawn, partial(next_index, inner), self.source.inputs, is_sampler=True, now=now)
        self._num_drawn += 1
        self._last_index = index
        return index

    def _skip(self, inner: Any) -> None:
        """Advance the sampler and the workers' turn past the batches that aren't read again."""
        count = inner._num_yielded = self._num_skipped
        self._num_skipped = 0
        if hasattr(inner, "_sampler_iter_yielded"):  # for torchdata's own `state_dict`
            inner._sampler_iter_yielded = count
        if self.record.num_workers:
            last_worker = [-1, *self.record.worker_states_at(count)][-1]
            for _ in range(last_worker + 1 if self.source.is_stream else count % self.record.num_workers):
                next(inner._worker_queue_idx_cycle)
        if not self.source.is_stream:
            entries = self.record.sampler_draws.entries
            sampler = inner._sampler_iter
            for number in range(count - 1):  # as `draw` would, but several times as fast
                if number in entries:
                    self.source.inputs.assign(entries[number])
                next(sampler)
            self._num_drawn = count - 1
            self.draw(inner)

    def _begin(self, loader: Any) -> None:
        """Record the start of a new pass."""
        inputs = self.source.inputs
        inputs.refresh()
        self.record.num_workers = loader.num_workers
        self.record.created = inputs.read()
        self.record.orders = inputs.copy_orders()
        if len(self.source.passes) < _MAX_HISTORY:
            self.source.passes.append(self.record)

    def _move_to(self, count: int) -> None:
        """Bring torch's iterator to where it was after `count` batches of the record."""
        record = self.record
        is_slow = self._observer.is_slow
        is_near = self._num_read is not None and (is_slow or self._num_read >= record.num_settled)
        if self._num_read is None or self._num_read > count or (count >= record.num_settled and not is_near):
            is_known = count >= record.num_settled and (not self.source.is_stream or record.worker_states_at(count))
            self._open(count if is_known and not is_slow else 0)
        assert self._num_read is not None
        for _ in range(count - self._num_read):
            with suppress(Exception):  # a script may skip a bad sample, and the data may have become shorter
                self._read()

    def _open(self, start: int) -> None:
        """Create torch's iterator, and have it skip some batches of the record without reading them."""
        loader: Any = self.source.loader()
        record = self.record
        inputs = self.source.inputs
        if record.num_workers != loader.num_workers:
            record.change_workers(loader.num_workers)
            if self.source.is_stream:
                start = 0
        states = record.worker_states_at(start)
        self._num_drawn = 0
        self._num_skipped = start
        is_later_pass = record.restarted is not None or not self.is_restored
        if self._observer.is_slow and self._inner is not None and loader.persistent_workers and is_later_pass:
            record.restarted = record.restarted or record.created
        else:
            self._create_inner(loader, states)
        if record.restarted is not None:
            inputs.load(record.restarted)
            inputs.load_orders(record.orders)
            self._restart(loader)
        if self._num_skipped:  # without workers, nothing has been drawn yet
            with suppress(StopIteration):
                self._skip(self._inner)
        self._num_read = start

    def _create_inner(self, loader: Any, states: dict[int, WorkerState]) -> None:
        """Create torch's iterator and its workers, with the inputs that they first had."""
        record = self.record
        inputs = self.source.inputs
        self._inner = None
        self._is_muted = record.restarted is not None
        if self.is_restored:
            if hasattr(loader, "next_iter_state"):  # torchdata's, from the script's own checkpoint
                loader.next_iter_state = None
            inputs.load(record.created or {})
            inputs.load_orders(record.orders)
            if loader.dataset is not self.iterated_dataset:  # a replay comes here after `__iter__` has returned
                loader = _with_dataset(loader, self.iterated_dataset)
        with self._fetching(loader, states):
            self._inner = self._run(self._create, loader)
        self._is_muted = False

    def _restart(self, loader: Any) -> None:
        """Make the persistent workers begin a pass, and record the inputs with which they do."""
        self._run(self._inner._reset, loader)
        starts = (self._start_queue.get(timeout=_WORKER_START_TIMEOUT_S) for _ in range(loader.num_workers))
        self.record.worker_starts = dict(starts)
        self._num_read = 0

    @contextmanager
    def _fetching(self, loader: Any, states: dict[int, WorkerState]) -> Iterator[None]:
        """Context manager in which a new iterator of the loader gets `ObservedFetcher`s that start from some states."""
        record = self.record
        create_fetcher = _DatasetKind.create_fetcher

        def create_observed(*arguments: Any) -> Any:
            if arguments[1] is not loader.dataset:  # a loader inside the dataset
                return create_fetcher(*arguments)
            return ObservedFetcher(arguments, self.source.inputs, record.stream_draws, states.get(0), loader.batch_size)

        with ExitStack() as patches:
            if loader.num_workers:
                if loader.persistent_workers:
                    self._start_queue = (loader.multiprocessing_context or torch.multiprocessing).Queue()
                setup = WorkerSetup(
                    init_fn=loader.worker_init_fn,
                    batch_size=loader.batch_size,
                    copies_stream=not hasattr(loader, "state_dict"),
                    start_queue=self._start_queue,
                    restored_pass=int(record.restarted is not None),
                    starts=record.worker_starts,
                    states=states,
                )
                patches.enter_context(replaced(loader, "worker_init_fn", setup))
            elif self.source.is_stream:
                patches.enter_context(replaced(_DatasetKind, "create_fetcher", staticmethod(create_observed)))
            yield

    def _run(self, function: Callable[[Any], Any], argument: Any) -> Any:
        """Call torch's code. With `contextmanager`, its `StopIteration` would tie the workers into a cycle."""
        running.iterator = self
        try:
            return function(argument)
        finally:
            running.iterator = None

    def _read(self) -> tuple[Any, WorkerState | None, str]:
        """Return the next batch of torch's iterator, its worker's state, and its hash."""
        assert self._num_read is not None
        if self._observer.is_slow:
            self._observer.on_slow_read()
        read = partial(self._run, next, self._inner)
        self._num_read += 1
        try:
            if self.source.is_stream or self.record.num_workers:
                result = read()
            else:
                log = self.record.stream_draws
                result = log.call(self._num_read - 1, read, self.source.inputs, is_sampler=False, now=self._inputs_now)
        except StopIteration:
            self._num_read -= 1
            raise
        if isinstance(result, Delivery):
            return result.batch, result.envelope.state, result.envelope.batch_hash
        return result, None, hash_on_host(result)

    def _replay(self, number: int) -> Any:
        """Return a recorded batch if a wrapper may still hold it, and otherwise a stand-in."""
        record = self.record
        is_real = record.is_read_again or self.is_cycled or (self._observer.is_slow and record.created is not None)
        first_real = 0 if is_real else record.num_settled
        if number >= first_real:
            return self._peeked.pop() if self._peeked else self._read_again(number)
        stand_ins = self._observer.stand_ins
        if record.description not in stand_ins:
            if record.recent:
                self._peeked.append(self._read_again(first_real))
                stand_ins[record.description] = _copy_containers(self._peeked[0])
            else:
                other = ObservedIterator(self.source, self._create, self._observer)
                other.catch_up()
                stand_ins[record.description] = other._read()[0]
        self._stand_in = stand_ins[record.description]
        self.num_stand_ins = first_real
        return _copy_containers(self._stand_in)

    def _read_again(self, number: int) -> Any:
        """Return a recorded batch, which is read with the inputs that it first had if those are known."""
        record = self.record
        self._move_to(number)
        inputs = record.recent[number - record.num_settled][0] if number >= record.num_settled else {}
        if inputs:
            self.source.inputs.load(inputs)
        batch, state, batch_hash = self._read()
        record.watch(number, batch)
        is_ordered = record.num_workers <= 1 or self._inner._in_order
        if record.hash_of(number) and is_ordered:
            repeat = None if state else partial(self._hash_of_samples, self._last_index, inputs)
            self._observer.rereadings.append(Rereading(record.hash_of(number), batch_hash, repeat))
        return batch

    def _hash_of_samples(self, index: Any, inputs: Values) -> str:
        with self.source.inputs.preserved():
            self.source.inputs.load(inputs)
            return hash_on_host(self._inner._dataset_fetcher.fetch(index))


def _copy_containers(batch: Any) -> Any:
    """Return a batch that shares only its tensors' memory with another, so that a wrapper may take it apart."""
    if isinstance(batch, torch.Tensor):
        return batch.detach()
    if type(batch) in (list, tuple):
        return type(batch)(map(_copy_containers, batch))
    if type(batch) is dict:
        return {key: _copy_containers(value) for key, value in batch.items()}
    return copy.copy(batch)
