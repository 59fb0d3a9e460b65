"""The positions of the iterators, files and queues in a script's variables, apart from those of its `DataLoader`s.

An iterator can't be saved. So outlast observes how far it has come (`iterator_parts.py`), and a restarted process
advances its own as far. It has one of its own if the iterator is *known*: made before training, or by the code between
two loops that a resume repeats. Any other is made again from its recipe (`iterator_recipes.py`).
"""

import inspect
import io
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from types import CodeType, FunctionType, GeneratorType
from typing import Any

import torch

from outlast.config.context.loop_plan import has_training_loop
from outlast.programs.data.positions.generator_counts import CountedGenerator, counted_of
from outlast.programs.data.positions.iterator_parts import Position, advance, parts_of, position_of, reads_loader
from outlast.programs.data.positions.iterator_recipes import Recipe, Recipes
from outlast.programs.data.positions.loader_positions import LoaderPositions
from outlast.programs.data.positions.new_loaders import NewLoaders, recreate_iterators
from outlast.programs.data.positions.observed_iterator import ObservedIterator
from outlast.programs.data.positions.prefetch_queues import PrefetchQueues, is_bounded_queue
from outlast.programs.data.positions.readers import assign_on_stack, members_of, values_on_stack
from outlast.programs.data.streams.hidden_state import reachable
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.utils.references import reference_to
from outlast.utils.user_sources import is_user_module

_KEPT_RANDOM_ITEMS = "keeps items whose random numbers come from a generator that training uses too"


@dataclass
class _Found:
    """An iterator, a file or a queue that was in a variable when a loop was entered or began a pass.

    Attributes:
        value: Returns that object, or None if it is gone. Only a built-in iterator is kept alive.
        depth: The depth of the loop before which a restarted process makes it, or None if it doesn't.
        cycled_loaders: The loaders' iterators in its `itertools.cycle`s, which drop them at their ends.
        cycled_generators: Likewise, what was observed of the generators in these.
    """

    value: Callable[[], Any]
    depth: int | None
    cycled_loaders: list[ObservedIterator] = field(default_factory=list)
    cycled_generators: list[CountedGenerator] = field(default_factory=list)


class IteratorPositions:
    """The positions of the iterators that the script's variables lead to.

    Attributes:
        recipes: By path, the recipes that belong to the last `state_dict`. The caller saves them with the other values.
    """

    def __init__(self) -> None:
        self.recipes = dict[str, Recipe]()
        self._maker = Recipes(self._known)
        self._counts = self._maker.counts
        self._queues = PrefetchQueues()
        self._new_loaders = NewLoaders()
        self._found = dict[str, _Found]()
        self._headers = dict[int, tuple[Any, list[_Found]]]()
        """By depth, the value of each open loop's header, and the iterators that existed when it was entered."""
        self._made = dict[str, Any]()
        """The iterators that a replay has made."""
        self._lost = dict[str, str]()
        self._taken_before_pass = dict[str, int]()
        """How many items each queue had given when the outermost loop began its pass."""
        self._stored: dict[str, Any] = {}

    # Observing -------------------------------------------------------------------------------------

    def find(self, depth: int) -> None:
        """Note the iterators that are new when the loop at some depth is entered. All processes make those there."""
        values = values_on_stack(enters_iterators=False)
        if not depth:
            # The first step may make an iterator that is kept, in a variable that is None now.
            for code in _generator_codes(value for _, value in values):
                self._counts.watch(code)
            self._queues.open()
            self._new_loaders = NewLoaders(values)
        self._update(values, depth)
        if not depth:  # before the values of a later pass are restored, which the threads would use too early
            self._taken_before_pass = self._stored.get("taken_before_pass", {})
            self._advance_queues(self._taken_before_pass)

    def note_header(self, depth: int, iterable: Any) -> None:
        """Note what the loop at some depth is about to iterate over."""
        self._headers[depth] = iterable, [*self._found.values()]

    def leave(self, depth: int) -> None:
        """Note that the loop at some depth has ended."""
        self._headers.pop(depth, None)

    def begin_pass(self, depth: int) -> None:
        """Note that an outer loop begins a pass. A resume in it doesn't repeat what earlier passes have made."""
        self._update(values_on_stack(enters_iterators=False), None)
        for found in self._found.values():
            if found.depth is not None and found.depth > depth:
                found.depth = None
        if not depth:
            self._taken_before_pass = self._taken_from_queues()

    def begin_step(self) -> None:
        """Note that a step has ended, or that the replay has."""
        self.recipes.clear()
        self._counts.begin_step()
        for found in self._found.values():
            for generator in _generators_in(found.value()):
                if counted := counted_of(generator):
                    counted.begin_step(generator)

    def end_first_step(self) -> None:
        """Stop counting the generators of the functions whose results the script doesn't keep."""
        kept = [value for _, value in values_on_stack(enters_iterators=False) if _is_iterator(value)]
        parts = [
            part for value in (*kept, *(each.value() for each in self._found.values())) for part in parts_of(value)
        ]
        if not any(type(part) is itertools.chain for part in parts):  # which may go on to any generator
            self._counts.unwatch(kept=[part.gi_code for part in parts if isinstance(part, GeneratorType)])

    def await_prefetching(self) -> None:
        """Wait until the threads that read ahead are at rest. Call this before the RNGs are read or written."""
        self._queues.await_producers()

    def note_loader_read(self) -> None:
        """Note that a `DataLoader` has delivered a batch. A generator that has read it is left to `LoaderPositions`."""
        self._counts.note_loader_read()

    def close(self) -> None:
        """Stop counting."""
        self._counts.unwatch()
        self._queues.close()

    def _update(self, values: list[tuple[str, Any]], depth: int | None) -> None:
        earlier = {id(found.value()): found for found in self._found.values()}
        self._found = {}
        for path, value in values:
            if id(value) in earlier:
                self._found[path] = earlier[id(value)]
            elif _is_iterator(value) or is_bounded_queue(value):
                self._found[path] = _Found(reference_to(value), depth)
                if depth is not None:
                    self._watch(path, value)

    def _known(self) -> dict[str, Any]:
        known = {path: found.value() for path, found in self._found.items() if found.depth is not None}
        return {path: value for path, value in known.items() if value is not None}

    def _watch(self, path: str, iterator: Any) -> None:
        """Begin to count a known iterator's generators, and note what it cycles through."""
        logs = [*self._stored.get("iterators", {}).get(path, {}).get("logs", ())]
        for generator in _generators_in(iterator):
            self._counts.count(generator)
            self._maker.note_function(generator)
            counted = counted_of(generator)
            names = [name for name, _ in logs]
            if counted and counted.name in names:
                counted.load_state_dict(logs.pop(names.index(counted.name))[1])
        found = self._found[path]
        for cycle in (part for part in parts_of(iterator) if type(part) is itertools.cycle):
            found.cycled_generators += filter(None, map(counted_of, _generators_in(cycle)))
            found.cycled_loaders += [part for part in parts_of(cycle) if isinstance(part, ObservedIterator)]
        for each in found.cycled_loaders:
            each.is_cycled = True

    # Saving ----------------------------------------------------------------------------------------

    def restores(self, value: Any) -> bool:
        """Return whether a value is an iterator or a file whose position is part of this state, or the loops' own."""
        if _is_iterator(value) and any(has_training_loop(each.gi_code) for each in _generators_in(value)):
            return True
        if _is_iterator(value) and self._is_made_by_header(value):
            return True
        if not _is_iterator(value) or position_of(value) is None:
            return False
        is_known = any(value is each for each in self._known().values())
        return is_known or reads_loader(value) or self._maker.describe(value) is not None

    def _is_made_by_header(self, iterator: Any) -> bool:
        """Return whether an iterator is new in an open loop's iterable. Skipping the items then makes and moves it."""
        for iterable, earlier in self._headers.values():
            is_new = all(found.value() is not iterator for found in earlier)
            if is_new and any(part is iterator for _, part in reachable(iterable, children=_parts_of_iterable)):
                return True
        return False

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the positions, and fill in `recipes`."""
        self.recipes.clear()
        self._lost = {}
        known = self._known()
        iterators = {}
        ended = list[str]()
        values = values_on_stack(enters_iterators=False)
        for path, value in values:
            known_path = next((each for each in known if known[each] is value), None)
            position = position_of(value) if _is_iterator(value) else None
            if position is None or (reads_loader(value) and len(parts_of(value)) == 1):
                continue
            if known_path or reads_loader(value):  # an earlier wrapper of the same loader is as good
                iterators[known_path or path] = self._describe_known(known_path or path, value, position)
            elif _is_exhausted(value):
                ended.append(path)
            elif recipe := self._maker.describe(value):
                self.recipes[path] = recipe
        state = {
            "iterators": iterators,
            "taken": self._taken_from_queues(),
            "taken_before_pass": self._taken_before_pass,
            "ended": ended,
            "of_new_loaders": self._new_loaders.describe(values),
            "has_recipes": bool(self.recipes),
        }
        if not any(state.values()):
            return {}
        return {"encoded": torch.frombuffer(bytearray(encode_state(state)), dtype=torch.uint8)}

    def lost_values(self) -> dict[str, str]:
        """Return the iterators that the last `state_dict` certainly can't restore, although `restores` is true."""
        return dict(self._lost)

    def _describe_known(self, path: str, iterator: Any, position: Position) -> dict[str, Any]:
        found = self._found.get(path) or _Found(reference_to(iterator), None)
        if any(counted.draws.has_gap for counted in found.cycled_generators):
            self._lost[path.removeprefix("<module>.")] = _KEPT_RANDOM_ITEMS
        generators = dict.fromkeys([*found.cycled_generators, *map(counted_of, _generators_in(iterator))])
        return {
            "position": [*position],
            "logs": [(counted.name, counted.state_dict()) for counted in generators if counted],
            "reads_loader": reads_loader(iterator) or bool(found.cycled_loaders),
        }

    def _taken_from_queues(self) -> dict[str, int]:
        counts = {path: self._queues.num_taken(value) for path, value in self._known().items()}
        return {path: count for path, count in counts.items() if count}

    # Restoring -------------------------------------------------------------------------------------

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        """Adopt an earlier process's positions, before the first call of `find`."""
        if state:
            self._stored = decode_state(state["encoded"].cpu().numpy().tobytes())
            self._counts.stored_logs = {
                n: log for each in self._stored["iterators"].values() for n, log in each["logs"]
            }

    def discard_loader_readers(self) -> None:
        """Leave the iterators that read a `DataLoader` at their starts."""
        stored = self._stored.get("iterators", {})
        self._stored["iterators"] = {path: each for path, each in stored.items() if not each["reads_loader"]}

    def finish_replay(self, loaders: LoaderPositions, restore_values: Callable[[], None]) -> None:
        """Move the iterators to their stored positions. The caller then restores the RNGs and the other values.

        Args:
            loaders: Moves the loaders' iterators, which only works after their wrappers have been advanced.
            restore_values: Gives the script the checkpoint's values, including `recipes`.
        """
        self._advance_known(around_loaders=True)
        self._advance_queues(self._stored.get("taken", {}))
        self._made = recreate_iterators(self._stored.get("of_new_loaders", {}), loaders.create_idle, restore_values)
        loaders.finish_replay()
        self._made |= {path: iter(()) for path in self._stored.get("ended", ()) if path in self._found}
        if self._stored.get("has_recipes"):
            restore_values()
        for path, recipe in [*self.recipes.items()]:
            with suppress(Exception):  # a file may be gone, or a function edited. If that matters, the check will tell
                self._made[path] = self._maker.follow(recipe)
        self._advance_known(around_loaders=False)
        self._stored = {}
        self._counts.stored_logs = {}

    def assign_made(self) -> None:
        """Put the iterators that `finish_replay` has made into their variables, once all other values are restored."""
        for path, iterator in self._made.items():
            assign_on_stack(path, iterator)
        self._made = {}

    def _advance_queues(self, counts: dict[str, int]) -> None:
        for path, value in self._known().items():
            if path in counts and is_bounded_queue(value):
                self._queues.advance(value, counts[path])
        self.await_prefetching()

    def _advance_known(self, around_loaders: bool) -> None:
        stored = self._stored.get("iterators", {})
        known = {path: value for path, value in self._known().items() if path in stored and _is_iterator(value)}
        # One that reads another must be advanced first.
        order = sorted(known, key=lambda path: _precedence(known[path]), reverse=True)
        for path in order:
            if stored[path]["reads_loader"] == around_loaders:
                advance(known[path], Position(*stored[path]["position"]), self._counts.begin_step)


def _is_iterator(value: Any) -> bool:
    """Return whether a value is an iterator or a file, other than one of a loader, which this must not keep alive."""
    return isinstance(value, Iterator | io.IOBase) and not isinstance(value, ObservedIterator)


def _parts_of_iterable(owner: Any) -> list[tuple[Any, Any]]:
    """Return the objects in another. The variables of a generator count, because `__iter__` may be one."""
    if isinstance(owner, GeneratorType) and owner.gi_frame:
        return [*owner.gi_frame.f_locals.items()]
    return members_of(owner, enters_iterators=True)


def _is_exhausted(iterator: Any) -> bool:
    return isinstance(iterator, GeneratorType) and iterator.gi_frame is None


def _generators_in(iterator: Any) -> list[Any]:
    return [part for part in parts_of(iterator) if isinstance(part, GeneratorType)]


def _precedence(iterator: Any) -> tuple[bool, int]:
    """Return a key that is larger for an iterator than for those that it reads."""
    return bool(_generators_in(iterator)), len(_sources_of(iterator, depth=4))


def _sources_of(iterator: Any, depth: int) -> set[int]:
    """Return the ids of the iterators that one wraps, or that its generators have in variables or name as globals."""
    sources = parts_of(iterator)[1:]
    for frame in filter(None, (each.gi_frame for each in _generators_in(iterator))):
        named = [*frame.f_locals.values(), *map(frame.f_globals.get, frame.f_code.co_names)]
        sources += [each for each in named if _is_iterator(each) and each is not iterator]
    deeper = [_sources_of(each, depth - 1) for each in sources] if depth else []
    return set(map(id, sources)).union(*deeper)


def _generator_codes(values: Iterable[Any]) -> list[CodeType]:
    """Return the code of the script's generator functions and methods that are in its modules or among some values."""
    modules = [module for name, module in [*sys.modules.items()] if is_user_module(name)]
    candidates = [*values, *(value for module in modules for value in getattr(module, "__dict__", {}).values())]
    classes = {each if issubclass(type(each), type) else type(each) for each in candidates}
    candidates += [member for cls in classes if is_user_module(cls.__module__) for member in vars(cls).values()]
    functions = [each for each in candidates if type(each) is FunctionType and inspect.isgeneratorfunction(each)]
    return [each.__code__ for each in functions if is_user_module(each.__module__)]
