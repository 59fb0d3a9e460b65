"""Observes all of a script's loaders, and saves and restores their positions. `__init__.py` has the contract."""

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
from outlast.programs.data.positions.observed_iterator import ObservedIterator, ObservedLoader, next_index, running
from outlast.programs.data.positions.readers import (
    MARKER,
    Reader,
    find_generator,
    outermost_generator,
    suspended_generators,
)
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.utils.import_hooks import patched_when_imported
from outlast.utils.messages.log import logger
from outlast.utils.patching import replaced

_INEXACT = "so a restart may continue with other batches"


class LoaderPositions:
    """The positions of all loaders that a script iterates."""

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
        """The passes that are abandoned, or of which nothing tells how many batches have been used."""
        self._stored: dict[str, Any] | None = None
        self._kept_loaders = weakref.WeakKeyDictionary[ObservedIterator, Any]()
        """The loaders of the iterators that may yet be restored, in case the script drops them."""
        self._problems = dict[tuple[str, str], None]()
        """What the next checkpoint must warn of."""
        self._warned = set[tuple[str, str]]()
        self.stand_ins = dict[str, Any]()
        self.on_batch: Callable[[Any], None] = lambda _: None
        """Called with each batch that a loader delivers, except in a replay."""
        self.num_workers = 0
        """The number of workers of the loader that was read last."""
        self.has_unordered_workers = False
        """Whether that loader delivers its batches in the order in which those finish them."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which every `DataLoader` is observed. torch has no hooks for that."""

        def draw(inner: Any) -> Any:
            iterator = getattr(running, "iterator", None)
            if iterator is None and get_worker_info() is None:
                description = f"the DataLoader of {type(inner._dataset).__name__}"
                self._problems[description, f"creates its iterator in its own way, {_INEXACT}"] = None
            is_observed = iterator is not None and inner._dataset is iterator.source.dataset
            return iterator.draw(inner) if is_observed else next_index(inner)  # pyright: ignore

        with (
            replaced(_BaseDataLoaderIter, "_next_index", draw),
            self._observing(DataLoader),
            patched_when_imported("torchdata.stateful_dataloader", lambda m: self._observing(m.StatefulDataLoader)),
        ):
            yield

    def iterate(self, depth: int, iterable: Iterable[Any]) -> Iterator[Any]:
        """Return an iterator over the items of the training loop at a given depth."""
        loop = self._loops[depth] = Reader()
        if self._stored is None:
            self._kept_loaders.clear()
        elif stored := self._stored["loops"].pop(depth, None):
            self._end_stand_ins()
            loop.begin_replay(stored)
            for generator, num_reads in stored.entered.items():
                self._replay_generator(generator, num_reads)
        with self._reading(loop):
            items = iter(iterable)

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

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the positions, and warn of those that a restart can't restore."""
        sources = self._keyed_sources()
        loops = dict(self._loops)
        generators = self._named_generators()
        readers = [*generators, *loops.values()]
        for reader in readers:
            self._check_reader(reader, is_loop=reader not in generators)
        loaders = {}
        orders = dict[LoaderPass, Any]()
        for key, source in sources.items():
            if "inputs" in vars(source):
                records = [source.claimable] if source.claimable else []
                records += [each.record for each in source.iterators.values() if each.record not in records]
                records = [record for record in records if record not in self._unstored]
                orders |= dict.fromkeys(records, source.inputs.copy_orders() if records else {})
                inputs = source.inputs.read()
                loaders[key] = {"inputs": inputs, "initial": source.inputs.initial_numbers(), "passes": records}
        passes = [*dict.fromkeys([*orders, *(record for reader in readers for record in reader.passes)])]
        for record in passes:
            self._check_draws(record)
        for description, problem in [*self._problems]:
            self.warn(description, problem)
        numbers = {each: number for number, each in enumerate([*passes, *generators])}
        state = {
            "passes": [record.state_dict(orders.get(record, {})) for record in passes],
            "generators": [reader.state_dict(numbers) for reader in generators],
            "loops": {depth: reader.state_dict(numbers) for depth, reader in loops.items()},
            "loaders": {key: each | {"passes": [numbers[p] for p in each["passes"]]} for key, each in loaders.items()},
        }
        return {"encoded": torch.frombuffer(bytearray(encode_state(state)), dtype=torch.uint8)}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        """Begin the replay of an earlier process's `state_dict`."""
        stored = decode_state(state["encoded"].cpu().numpy().tobytes())
        objects: list[Any] = [*map(LoaderPass.from_state_dict, stored["passes"])]
        generators = [Reader.from_state_dict(each, objects) for each in stored["generators"]]
        objects += generators
        for loader in stored["loaders"].values():
            loader["passes"] = [objects[number] for number in loader["passes"]]
        loops = {depth: Reader.from_state_dict(each, objects) for depth, each in stored["loops"].items()}
        self._stored = {"loaders": stored["loaders"], "generators": generators, "loops": loops}

    def finish_replay(self) -> None:
        """Move all iterators that aren't at their stored positions yet, and restore the loaders' generators."""
        if self._stored is None:
            return
        self._end_stand_ins()
        for generator in self._stored["generators"]:
            self._replay_generator(generator, generator.num_reads)
        readers = [*self._loops.values(), *self._generators.values()]
        for reader in readers:
            if (stored := reader.stored) and stored.passes and not reader.is_like(stored):
                problem = "is wrapped in code whose state the restart didn't reproduce, so the batches may differ"
                self.warn(stored.passes[-1].description, problem)
            reader.stored = None
        replayed = {record for reader in readers for record in reader.passes}
        sources = self._keyed_sources()
        for key, stored in self._stored["loaders"].items():
            records = [record for record in stored["passes"] if record not in replayed]
            if key in sources and sources[key].loader() is not None:
                self._restore_loader(sources[key], stored, records)
            elif (key[0], 0) in sources:  # it is an earlier epoch's loader, which something had kept alive
                continue
            elif any(record.spans_steps and not record.has_ended for record in records):
                self.warn(key[0], "didn't exist when training resumed, so it starts over. Create it before the loop")
        self._stored = None
        self._kept_loaders.clear()
        self.stand_ins.clear()

    @property
    def is_replaying(self) -> bool:
        """Whether a loop or a generator is being moved to its stored position right now."""
        return self._active is not None and self._active.stored is not None

    def before_read(self, iterator: ObservedIterator) -> int:
        """Count a read for its loop and its generator, and give a replayed iterator its record."""
        if iterator.position < iterator.num_stand_ins:  # the path of nearly all reads of a replay, so it is short
            for reader in iterator.readers:
                reader.num_reads += 1
            return 0
        if (loader := iterator.source.loader()) is not None:
            self.num_workers = loader.num_workers
            self.has_unordered_workers = loader.num_workers > 1 and not loader.in_order
        if threading.get_ident() != self._thread:
            self._problems[iterator.record.description, f"is read ahead by another thread, {_INEXACT}"] = None
            self._unstored.add(iterator.record)
            return 0
        active = self._active
        reference = self._generator_of.get(iterator.record) or self._reader_of(outermost_generator(sys._getframe(2)))
        generator = reference()
        if active and active.stored and not iterator.is_restored:
            reader = generator if generator and generator.stored else active
            if reader.stored and iterator.record not in reader.known:
                self._follow_next_pass(iterator, reader.stored, len(reader.passes))
        record = iterator.record
        self._generator_of[record] = reference
        loop = None if active is generator else active
        if loop and generator:
            loop.entered.setdefault(generator, generator.num_reads)
        if not active and self._first_item_of.setdefault(record, self._item) != self._item:
            record.spans_steps = True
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

    def warn(self, description: str, problem: str) -> None:
        """Tell the user of a loader's problem, once."""
        if (description, problem) not in self._warned:
            self._warned.add((description, problem))
            logger.warning(f"warning: {description} {problem}")

    @contextmanager
    def _observing(self, cls: Any) -> Iterator[None]:
        """Context manager in which a class registers its loaders, and gives them observed iterators."""
        initialize = cls.__init__
        create = cls._get_iterator

        @wraps(initialize)
        def register(loader: Any, *args: Any, **kwargs: Any) -> None:
            initialize(loader, *args, **kwargs)
            self._source_of(loader)

        with (
            replaced(cls, "__init__", register),
            replaced(cls, "_get_iterator", lambda loader: self._create_iterator(loader, create)),
        ):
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
        if loader.num_workers > 1 and not loader.in_order:
            self._problems[source.describe(), f"has in_order=False, {_INEXACT}"] = None
        if record := source.claimable:
            iterator.follow(record, record.count)
            source.claimable = None
        if not self.is_replaying:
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
        """Return the generators around loaders that the script's variables lead to. Note a problem with any other."""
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
        for reader in unknown:
            if not reader.path and (reader in entered or reader.spans_steps()):
                problem = f"is wrapped in a generator that no variable of the script leads to, {_INEXACT}"
                self._problems[reader.passes[-1].description, problem] = None
        return [reader for reader in generators if reader.path]

    def _check_reader(self, reader: Reader, is_loop: bool) -> None:
        """Decide which passes of a reader a replay must read completely, and note where even that isn't exact."""
        reader.forget_old_passes()
        for record in reader.passes:
            if len(reader.sizes) > 1 or record.is_kept():
                record.is_read_again = is_loop and record.created is not None
                if not record.is_read_again or (record.draws_in_main and not record.stream_draws.num_calls):
                    problem = f"is wrapped in code that keeps or filters its batches, {_INEXACT}"
                    self._problems[record.description, problem] = None

    def _check_draws(self, record: LoaderPass) -> None:
        has_own_state = any(state.get("saved") for state in record.worker_states.values())
        if record.sampler_draws.has_gap or (record.stream_draws.has_gap and not has_own_state):
            problem = f"keeps drawing from a generator that other code uses too, {_INEXACT}. Give it its own generator"
            self._problems[record.description, problem] = None

    def _follow_next_pass(self, iterator: ObservedIterator, stored: Reader, index: int) -> None:
        """Make an iterator repeat the pass that an earlier process's reader had at a given index."""
        assert self._stored is not None
        if index < len(stored.passes):
            record = stored.passes[index]
            iterator.follow(record, stored.starts[index])
            for (description, _), loader in self._stored["loaders"].items():
                if record in loader["passes"] or (description == record.description and not record.spans_steps):
                    iterator.source.inputs.load_initial_numbers(loader["initial"])

    def _replay_generator(self, stored: Reader, num_reads: int) -> None:
        """Advance the generator that is in a stored one's place, until it has made a given number of reads."""
        assert self._stored is not None
        if (generator := find_generator(stored.path, [each.path for each in self._stored["generators"]])) is None:
            # A generator that the script creates later continues the pass, but without its own counters and buffers.
            if stored.spans_steps() and any(type(each) is int for each in stored.variables.values()):
                problem = f"was read through {stored.path}, which didn't exist when training resumed. Create it earlier"
                self.warn(stored.passes[-1].description, problem)
            return
        reader = self._reader_of(generator.gi_frame)()
        assert reader is not None
        if reader.stored is None:
            reader.begin_replay(stored)
            reader.name(generator, stored.path)
            self._adopt_open_passes(reader, stored)
        with self._reading(reader):
            while reader.num_reads < num_reads and next(generator, MARKER) is not MARKER:
                pass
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
        unused = [iterator for iterator in source.iterators.values() if not iterator.is_restored]
        for record in reversed(records):
            if not unused and loader is not None:
                if loader.persistent_workers and loader._iterator is None:
                    with self._reading(Reader(stored=Reader())):  # the workers start when the loader is next used
                        unused.append(loader._get_iterator())
                    loader._iterator = unused[0]
                if record.spans_steps and not record.has_ended:
                    source.claimable = record
            if unused:
                unused.pop().follow(record, record.count)
            if record.count and getattr(loader, "_initial_iter_for_state_dict", False):
                vars(loader)["_initial_iter_for_state_dict"] = False  # or torchdata would take this for its next pass
        source.inputs.load_initial_numbers(stored["initial"])
        for iterator in [each for each in source.iterators.values() if each.is_restored]:
            iterator.position = iterator.record.count
            if not iterator.record.has_ended:
                iterator.catch_up()
        source.inputs.load(stored["inputs"])
