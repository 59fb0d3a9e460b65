"""Observes all of a script's loaders, and saves and restores their positions. `__init__.py` has the contract."""

import io
import itertools
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info
from torch.utils.data.dataloader import _BaseDataLoaderIter

from outlast.programs.data.positions.loader_pass import LoaderPass
from outlast.programs.data.positions.observed_iterator import (
    ObservedIterator,
    ObservedLoader,
    Rereading,
    next_index,
    running,
    without_batch_size,
)
from outlast.programs.data.positions.readers import (
    MARKER,
    Reader,
    find_generator,
    outermost_generator,
    suspended_generators,
)
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.utils.import_hooks import patched_when_imported
from outlast.utils.patching import replaced

_KEPT_RANDOM_BATCHES = (
    "has batches that the script keeps, and whose random numbers come from a generator that training uses too"
)
_NUM_UNFORGOTTEN = 8
"""How many of a loader's latest passes may be forgotten when it begins another. A checkpoint looks at all."""
_MAX_SUMMARY_BYTES = 32 << 20
"""How much a checkpoint may grow for the slow way. A pass usually takes about ten kilobytes."""


class LoaderPositions:
    """The positions of all loaders that a script iterates.

    Attributes:
        needs_slow_way: What earlier resumes have shown: whether only the slow way gives the right batches, or None.
        has_stored_reads: Whether the loaded state has anything for the slow way to read.
        rereadings: The batches with a known hash that the last replay has read again.
    """

    def __init__(self) -> None:
        self._sources = weakref.WeakKeyDictionary[Any, ObservedLoader]()
        self._ordered_sources = weakref.WeakValueDictionary[int, ObservedLoader]()
        """The loaders from the oldest to the newest, including those of which only an iterator is left."""
        self._loops = weakref.WeakValueDictionary[int, Reader]()
        self._generators = weakref.WeakValueDictionary[int, Reader]()
        self._generator_of = weakref.WeakKeyDictionary[LoaderPass, Callable[[], Reader | None]]()
        self._first_item_of = weakref.WeakKeyDictionary[LoaderPass, int]()
        self._active: Reader | None = None
        """The loop that is getting its next item, or the generator that is being replayed."""
        self._item = 0
        """A serial number of the items that the loops have asked for."""
        self._thread = threading.get_ident()
        self._unstored = weakref.WeakSet[LoaderPass]()
        """The passes that are abandoned, or that another thread reads ahead, and reads again after a restart."""
        self._stored: dict[str, Any] | None = None
        self._kept_loaders = weakref.WeakKeyDictionary[ObservedIterator, Any]()
        """The loaders of the iterators that may yet be restored, in case the script drops them."""
        self._lost = dict[str, str]()
        self._replayed = list[tuple[Reader, Reader]]()
        """Each reader that the last replay has moved, with the stored one."""
        self._on_slow_read: Callable[[], None] | None = None
        self.needs_slow_way: bool | None = None
        self.has_stored_reads = False
        self.rereadings = list[Rereading]()
        self.stand_ins = dict[str, Any]()
        self.on_batch: Callable[[Any], None] = lambda _: None
        """Called with each batch that a loader delivers, except in a replay."""
        self.is_suspended: Callable[[], bool] = lambda: False
        """Returns whether a trainer or `outlast.run` is reading the data, and keeps its position itself."""
        self.num_workers = 0
        """The number of workers of the loader that was read last."""
        self.has_unordered_workers = False
        """Whether that loader delivers its batches in the order in which those finish them."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which every `DataLoader` is observed. torch has no hooks for that."""

        def draw(inner: Any) -> Any:
            iterator = getattr(running, "iterator", None)
            is_observed = iterator is not None and inner._dataset is iterator.iterated_dataset
            return iterator.draw(inner) if is_observed else next_index(inner)  # pyright: ignore

        with (
            replaced(_BaseDataLoaderIter, "_next_index", draw),
            self._observing(DataLoader),
            patched_when_imported("torchdata.stateful_dataloader", lambda m: self._observing(m.StatefulDataLoader)),
        ):
            yield

    def iterate(
        self, depth: int, iterable: Iterable[Any], on_iterator: Callable[[Iterator[Any]], None] = lambda _: None
    ) -> Iterator[Any]:
        """Return an iterator over the items of the training loop at a depth. `on_iterator` gets the one behind it."""
        loop = self._loops[depth] = Reader()
        if self._stored is None:
            self._kept_loaders.clear()
        elif stored := self._stored["loops"].pop(depth, None):
            self._end_stand_ins()
            self._adopt_cycled_passes()
            loop.begin_replay(stored)
            for generator, num_reads in stored.entered.items():
                self._replay_generator(generator, num_reads)
        with self._reading(loop):
            items = iter(iterable)
        on_iterator(items)

        def next_item() -> Any:  # not a generator, which would count as one of the script's
            num_reads = loop.num_reads
            num_passes = len(loop.passes)
            outer = self._active
            self._active = loop
            self._item += 1
            try:
                return next(items)
            finally:
                self._active = outer
                self._item += 1
                if not loop.stored:
                    loop.count_item(loop.num_reads - num_reads, is_typical=0 < num_passes == len(loop.passes))

        return itertools.starmap(next_item, itertools.repeat(()))

    def restores(self, value: Any) -> bool:
        """Return whether a value is an iterator whose position is part of this state."""
        frame = getattr(value, "gi_frame", None) if isinstance(value, Iterator) else None
        return isinstance(value, ObservedIterator) or (frame is not None and MARKER in frame.f_locals)

    def is_in_pass(self, value: Any) -> bool:
        """Return whether a value is a loader with an open pass, from which a loop's body reads in several steps."""
        source = self._sources.get(value) if issubclass(type(value), DataLoader) else None
        return source is not None and any(each.spans_steps and not each.has_ended for each in source.open_passes())

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the positions."""
        sources = self._keyed_sources()
        loops = dict(self._loops)
        generators = self._named_generators()
        readers = [*generators, *loops.values()]
        for reader in readers:
            reader.forget_old_passes()
        for loop in loops.values():
            for record in loop.passes:
                if len(loop.sizes) > 1 or record.is_kept():
                    record.is_read_again = record.created is not None
        loaders = {}
        orders = dict[LoaderPass, Any]()
        for key, source in sources.items():
            if "inputs" in vars(source):
                records = [record for record in source.open_passes() if record not in self._unstored]
                orders |= dict.fromkeys(records, source.inputs.copy_orders() if records else {})
                self._forget_finished(source, source.passes)
                loaders[key] = {
                    "inputs": source.inputs.read(),
                    "initial": source.inputs.initial_numbers(),
                    "passes": records,
                    "history": source.history(),
                }
        others = [*(each.passes for each in readers), *(each["history"] for each in loaders.values())]
        passes = [*dict.fromkeys(itertools.chain(orders, *others))]
        self._lost = {each.description: _KEPT_RANDOM_BATCHES for each in passes if each.has_lost_batches()}
        numbers = {each: number for number, each in enumerate([*passes, *generators])}
        for loader in loaders.values():
            loader |= {name: [numbers[record] for record in loader[name]] for name in ("passes", "history")}
        summaries = [record.summary for record in passes]
        if sum(map(len, summaries)) > _MAX_SUMMARY_BYTES:
            summaries = []
        state = {
            "passes": [record.state_dict(orders.get(record, {})) for record in passes],
            "generators": [reader.state_dict(numbers) for reader in generators],
            "loops": {depth: reader.state_dict(numbers) for depth, reader in loops.items()},
            "loaders": loaders,
            "summary_sizes": [*map(len, summaries)],
            "needs_slow_way": self.needs_slow_way,
        }
        # The summaries are compressed already, and encoding them again would make each checkpoint slower than the last.
        parts = {"encoded": encode_state(state), "summaries": b"".join(summaries)}
        return {name: torch.frombuffer(bytearray(part), dtype=torch.uint8) for name, part in parts.items() if part}

    def lost_values(self) -> dict[str, str]:
        """Return the loaders that the last `state_dict` certainly can't restore, each with a clause that says why."""
        return dict(self._lost)

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        """Begin the replay of an earlier process's `state_dict`."""
        parts = {name: tensor.cpu().numpy().tobytes() for name, tensor in state.items()}
        stored = decode_state(parts["encoded"])
        passes = [*map(LoaderPass.from_state_dict, stored["passes"])]
        summaries = io.BytesIO(parts.get("summaries", b""))
        for record, size in zip(passes, stored.get("summary_sizes", ()), strict=False):
            record.summary = summaries.read(size)
        generators = [Reader.from_state_dict(each, passes) for each in stored["generators"]]
        for loader in stored["loaders"].values():
            loader |= {name: [passes[number] for number in loader.get(name, ())] for name in ("passes", "history")}
        objects = [*passes, *generators]
        loops = {depth: Reader.from_state_dict(each, objects) for depth, each in stored["loops"].items()}
        self._stored = {"loaders": stored["loaders"], "generators": generators, "loops": loops, "passes": passes}
        self.needs_slow_way = stored.get("needs_slow_way")
        self.has_stored_reads = any(record.count for record in passes)
        self.rereadings = []

    def stored_passes_by_depth(self) -> dict[int, int]:
        """Return from how many passes the header of each loop had read, before the replay of any has begun."""
        return {depth: len(loop.passes) for depth, loop in self._stored["loops"].items()} if self._stored else {}

    def has_other_batch_size(self) -> bool:
        """Return whether a loader that was in the middle of a pass now exists only with another batch size."""
        stored = self._stored["loaders"] if self._stored else {}
        unfinished = {key[0] for key, loader in stored.items() if not all(each.has_ended for each in loader["passes"])}
        present = {description for description, _ in self._keyed_sources()}
        datasets = {*map(without_batch_size, present)}
        return any(without_batch_size(description) in datasets for description in unfinished - present)

    def discard_stored(self) -> None:
        """Give up the replay, so that all loaders begin with a new pass."""
        for reader in (*self._loops.values(), *self._generators.values()):
            reader.stored = None
        self._stored = None
        self._on_slow_read = None

    def take_slow_way(self, on_read: Callable[[], None], has_time: Callable[[], bool]) -> None:
        """Make the replay really read all batches, and begin with the earlier passes of the loaders that exist.

        Args:
            on_read: Called before each read.
            has_time: Returns whether to read a further earlier pass. Later ones matter more, so it may have to give up.
        """
        assert self._stored is not None
        self._on_slow_read = on_read
        self.needs_slow_way = True
        for record in self._stored["passes"]:
            record.recall()
        readers = [*self._stored["generators"], *self._stored["loops"].values()]
        replayed = {record for reader in readers for record in reader.passes}
        for key, source in self._keyed_sources().items():
            stored = self._stored["loaders"].get(key)
            if stored and source.loader() is not None:
                source.inputs.load_initial_numbers(stored["initial"])
                with source.inputs.preserved():
                    source.read_history(stored["history"], {*replayed, *stored["passes"]}, has_time)

    def finish_replay(self) -> None:
        """Move all iterators that aren't at their stored positions yet, and restore the loaders' generators."""
        if self._stored is None:
            return
        self._end_stand_ins()
        for generator in self._stored["generators"]:
            self._replay_generator(generator, generator.num_reads, generator.num_later_items)
        readers = [*self._loops.values(), *self._generators.values()]
        self._replayed = [(reader, reader.stored) for reader in readers if reader.stored and reader.stored.passes]
        for reader in readers:
            reader.stored = None
        replayed = {record for reader in readers for record in reader.passes}
        sources = self._keyed_sources()
        for key, stored in self._stored["loaders"].items():
            if key in sources and sources[key].loader() is not None:
                records = [record for record in stored["passes"] if record not in replayed and not record.is_cycled]
                self._restore_loader(sources[key], stored, records)
        for record in self._stored["passes"]:
            if record.summary:
                record.forget()
        self._stored = None
        self._on_slow_read = None
        self._kept_loaders.clear()
        self.stand_ins.clear()

    def create_idle(self, loader: Any) -> ObservedIterator:
        """Return a new iterator that has drawn nothing and started no worker, for `finish_replay` to give a pass."""
        with self._reading(Reader(stored=Reader())):
            iterator = loader._get_iterator()
        if loader.persistent_workers:
            loader._iterator = iterator
        return iterator

    def has_other_wrappers(self) -> bool:
        """Return whether the last replay has left a wrapper with other counters or buffers than it first had."""
        return not all(reader.is_like(stored) for reader, stored in self._replayed)

    def end_comparison(self) -> None:
        """Release what `rereadings` and `has_other_wrappers` refer to."""
        self.rereadings = []
        self._replayed = []

    @property
    def is_slow(self) -> bool:
        """Whether a replay is under way that takes the slow way."""
        return self._on_slow_read is not None

    def on_slow_read(self) -> None:
        """Note that the slow way is about to read a batch."""
        if self._on_slow_read and threading.get_ident() == self._thread:
            self._on_slow_read()

    @property
    def is_replaying(self) -> bool:
        """Whether a loop or a generator is being moved to its stored position right now."""
        return self._active is not None and self._active.stored is not None

    def before_read(self, iterator: ObservedIterator) -> int:
        """Count a read for its loop and its generator, and give a replayed iterator its record."""
        if iterator.position < iterator.num_stand_ins:  # the path of nearly all reads of a replay, so it is short
            for reader in iterator.readers:
                reader.num_reads += 1
                reader.num_later_items = 0
            return 0
        if (loader := iterator.source.loader()) is not None:
            self.num_workers = loader.num_workers
            self.has_unordered_workers = loader.num_workers > 1 and not loader.in_order
        if threading.get_ident() != self._thread:
            iterator.record.thread = threading.current_thread()
            self._unstored.add(iterator.record)
            return 0
        if iterator.is_cycled:
            iterator.record.is_cycled = True
            return 1
        if not iterator.position and self._stored is None:
            self._forget_finished(iterator.source, iterator.source.passes[-_NUM_UNFORGOTTEN:])
        active = self._active
        reference = self._generator_of.get(iterator.record)
        reference = reference or self._reader_of(outermost_generator(sys._getframe(2), iterator))
        generator = reference()
        if active and active.stored and not iterator.is_restored:
            reader = generator if generator and generator.stored else active
            if reader.stored and iterator.record not in reader.known:
                self._follow_next_pass(iterator, reader.stored, len(reader.passes))
        self._generator_of[iterator.record] = reference
        return self._count_read(iterator, active, generator)

    def _count_read(self, iterator: ObservedIterator, active: Reader | None, generator: Reader | None) -> int:
        """Count a read for the reader that is being advanced and for the generator around it, if there are any."""
        record = iterator.record
        loop = None if active is generator else active
        if loop and generator:
            loop.entered.setdefault(generator, generator.num_reads)
        if not active and self._first_item_of.setdefault(record, self._item) != self._item:
            record.spans_steps = True
        if not active:  # a pass that has only just begun will be read like the one before it
            record.spans_steps = iterator.source.spans_steps = record.spans_steps or iterator.source.spans_steps
        readers = [reader for reader in (loop, generator) if reader]
        for reader in readers:
            if record not in reader.known and self._stored is None:  # in a replay, the records are ahead of the reads
                reader.forget_old_passes()
        if generator:
            generator.is_read_by_body |= active is None
            generator.count_read(record, iterator.position, None if active is generator else self._item)
        if loop:
            loop.count_read(record, iterator.position, self._item)
        iterator.readers = readers if iterator.position < record.count else []
        return max((reader.num_recent for reader in readers), default=1)

    @contextmanager
    def _observing(self, cls: Any) -> Iterator[None]:
        """Context manager in which a class registers its loaders, and gives them observed iterators."""
        initialize = cls.__init__
        create = cls._get_iterator

        @wraps(initialize)
        def register(loader: Any, *args: Any, **kwargs: Any) -> None:
            initialize(loader, *args, **kwargs)
            self._source_of(loader)

        @wraps(create)  # so that a later trainer doesn't take this for the method of a subclass
        def create_observed(loader: Any) -> Any:
            return create(loader) if self.is_suspended() else self._create_iterator(loader, create)

        with replaced(cls, "__init__", register), replaced(cls, "_get_iterator", create_observed):
            yield

    def _source_of(self, loader: Any) -> ObservedLoader:
        if loader not in self._sources:
            source = self._sources[loader] = ObservedLoader(loader)
            self._ordered_sources[id(source)] = source
        return self._sources[loader]

    def _keyed_sources(self) -> dict[tuple[str, int], ObservedLoader]:
        """Return the loaders by their description and by how many newer ones have the same."""
        num_newer = Counter[str]()
        sources = {}
        for source in reversed([*self._ordered_sources.values()]):
            description = source.describe()
            sources[description, num_newer[description]] = source
            num_newer[description] += 1
        return sources

    def _create_iterator(self, loader: Any, create: Callable[[Any], Any]) -> Any:
        if getattr(running, "iterator", None) is not None or get_worker_info():  # a loader inside a dataset
            return create(loader)
        source = self._source_of(loader)
        iterator = ObservedIterator(source, create, self)
        if self._stored is not None or self._item == 0:
            self._kept_loaders[iterator] = loader
        if record := source.claimable:
            iterator.follow(record, record.count)
            source.claimable = None
        if not (self.is_replaying or self.is_slow):
            iterator.catch_up()
        return iterator

    @contextmanager
    def _reading(self, reader: Reader) -> Iterator[None]:
        outer = self._active
        self._active = reader
        try:
            yield
        finally:
            self._active = outer

    def _reader_of(self, frame: Any) -> Callable[[], Reader | None]:
        """Return a weak reference to the reader of a generator's frame."""
        if frame is None:
            return lambda: None
        reader = frame.f_locals.setdefault(MARKER, Reader())
        self._generators[id(reader)] = reader
        return weakref.ref(reader)

    def _named_generators(self) -> list[Reader]:
        """Return the generators around loaders that the script's variables lead to."""
        entered = {generator: count for loop in self._loops.values() for generator, count in loop.entered.items()}
        generators = [*self._generators.values()]
        # The replay of a loop is enough for a generator that only this loop has read.
        unknown = [each for each in generators if not each.path and (entered.get(each) != 0 or each.is_read_by_body)]
        found = suspended_generators() if unknown else {}
        paths = {generator.gi_frame.f_locals.get(MARKER): path for path, generator in found.items()}
        for reader in generators:
            if reader in paths and (reader.path or reader in unknown):
                reader.name(found[paths[reader]], paths[reader])
            elif reader.path in found and reader not in entered:  # the script has replaced it, but the tracker holds it
                self._unstored.update(reader.passes)
                reader.path = ""
                del self._generators[id(reader)]
        return [reader for reader in generators if reader.path]

    def _forget_finished(self, source: ObservedLoader, records: list[LoaderPass]) -> None:
        """Forget those of a loader's passes that neither an iterator nor a reader refers to."""
        readers = [*self._loops.values(), *self._generators.values()]
        open_passes = source.open_passes()
        for record in records:
            is_needed = record in open_passes or any(record in reader.known for reader in readers)
            if record.created is not None and not is_needed:
                record.forget()

    def _adopt_cycled_passes(self) -> None:
        """Give the iterators inside an `itertools.cycle` their records, before anything advances that."""
        assert self._stored is not None
        for key, source in self._keyed_sources().items():
            records = [each for each in self._stored["loaders"].get(key, {}).get("passes", ()) if each.is_cycled]
            iterators = [each for each in source.iterators.values() if each.is_cycled]
            for iterator, record in zip(reversed(iterators), reversed(records), strict=False):
                if iterator.record is not record:
                    source.inputs.load_initial_numbers(self._stored["loaders"][key]["initial"])
                    iterator.follow(record, iterator.position)

    def _follow_next_pass(self, iterator: ObservedIterator, stored: Reader, index: int) -> None:
        """Make an iterator repeat the pass that an earlier process's reader had at a given index."""
        assert self._stored is not None
        if index < len(stored.passes):
            record = stored.passes[index]
            iterator.follow(record, stored.starts[index])
            for (description, _), loader in self._stored["loaders"].items():
                if record in loader["passes"] or (description == record.description and not record.spans_steps):
                    iterator.source.inputs.load_initial_numbers(loader["initial"])

    def _replay_generator(self, stored: Reader, num_reads: int, num_later_items: int = 0) -> None:
        """Advance the generator that is in a stored one's place by some reads, and then by some further items."""
        assert self._stored is not None
        if (generator := find_generator(stored.path, [each.path for each in self._stored["generators"]])) is None:
            return  # one that the script creates later continues the pass
        reader = self._reader_of(generator.gi_frame)()
        assert reader is not None
        if reader.stored is None:
            reader.begin_replay(stored)
            reader.name(generator, stored.path)
            self._adopt_open_passes(reader, stored)
        with self._reading(reader):
            while reader.num_reads < num_reads and next(generator, MARKER) is not MARKER:
                pass
            for _ in range(num_later_items - reader.num_later_items):
                next(generator, None)
        self._end_stand_ins()

    def _end_stand_ins(self) -> None:
        """Make each iterator look up its readers again, because another one is about to be replayed."""
        for source in self._ordered_sources.values():
            for iterator in source.iterators.values():
                iterator.num_stand_ins = 0
                iterator.readers = []

    def _adopt_open_passes(self, reader: Reader, stored: Reader) -> None:
        """Replace the passes that a generator has begun before the replay, as for a look at the first batch."""
        iterators = {
            each.record: each for source in self._ordered_sources.values() for each in source.iterators.values()
        }
        for index, (own, record) in enumerate(zip([*reader.passes], stored.passes, strict=False)):
            if own is not record:
                if (iterator := iterators.get(own)) is not None:
                    position = iterator.position
                    self._follow_next_pass(iterator, stored, index)
                    iterator.position = min(position, record.count)
                reader.passes[index] = record
                reader.known[record] = len(reader.passes)
                self._generator_of[record] = weakref.ref(reader)

    def _restore_loader(self, source: ObservedLoader, stored: dict[str, Any], records: list[LoaderPass]) -> None:
        """Restore a loader's inputs, and give those of its passes that weren't replayed to its other iterators."""
        loader = source.loader()
        source.passes = [*stored["history"], *(record for record in source.passes if record.thread)]
        iterators = [each for each in source.iterators.values() if not (each.is_cycled or each.record.thread)]
        unused = [iterator for iterator in iterators if not iterator.is_restored]
        records = [record for record in records if all(record is not each.record for each in iterators)]
        for record in reversed(records):
            if not unused and loader is not None:
                if loader.persistent_workers and loader._iterator is None:
                    unused.append(self.create_idle(loader))
                # An older pass may be one that the script has replaced, and that only the tracker has kept alive.
                if record is records[-1] and record.spans_steps and not record.has_ended:
                    source.claimable = record
            if unused:
                unused.pop().follow(record, record.count)
            if record.count and getattr(loader, "_initial_iter_for_state_dict", False):
                vars(loader)["_initial_iter_for_state_dict"] = False  # or torchdata would take this for its next pass
        source.inputs.load_initial_numbers(stored["initial"])
        for iterator in [each for each in source.iterators.values() if each.is_restored and not each.is_cycled]:
            iterator.position = iterator.record.count
            if not iterator.record.has_ended:
                iterator.read_last_again()
            if not iterator.record.has_ended or (self.is_slow and not iterator.record.summary):
                iterator.catch_up()
        source.inputs.load(stored["inputs"])
