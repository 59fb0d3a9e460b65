"""Seeding of the random number generators that a map-style dataset, a collate function or a sampler has of its own."""

import dis
import functools
import gc
import operator
import random
import threading
import types
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, ClassVar, TypeVar

import numpy as np
import torch
import xxhash
from torch import nn

from outlast.data.batch_contents import hash_batch
from outlast.data.streams.hidden_state import MAX_ITEMS, MAX_OBJECTS, children_of, find_generators
from outlast.gradients.numerics.rng import GENERATORS, generator_states, load_generator_states
from outlast.utils.user_sources import is_user_module

T = TypeVar("T")
_DATA = (int, float, str, bytes, type(None), torch.Tensor, np.ndarray, np.generic)
_CONTAINERS = (dict, list, tuple, deque)
_MODULE_INTERNALS = frozenset(vars(nn.Module()))


class PrivateGenerators:
    """Makes the draws of the generators that some objects use depend only on a seed and on the user's seeds.

    Args:
        roots: The objects and functions to search.

    Attributes:
        user_seeds: A hash of each generator's seed by path, or None if it has none. They are recorded once, because
            a later seed or state may depend on the worker, or on what else the process has drawn.
    """

    were_found: ClassVar[bool] = False
    """Whether a dataset in this process has private generators, so that older numerics gave it other batches."""

    def __init__(self, *roots: Any) -> None:
        self._roots, self.user_seeds = roots, dict[str, int | None]()
        self._search: _Search | None = None
        self._recreated = set[str]()
        """The paths at which every call puts a new generator."""

    def record_seeds(self, function: Callable[[], object] = lambda: None) -> dict[str, int | None]:
        """Set and return `user_seeds`, including those of the generators that `function` creates."""
        self.user_seeds = {path: _user_seed(generator) for path, generator in self._find().items()}
        with suppress(Exception):  # an error that lasts is raised when the result is needed
            self._seeded(function, 0, self._find())
        self.user_seeds = {path: _user_seed(generator) for path, generator in self._find().items()} | self.user_seeds
        return self.user_seeds

    def call(self, function: Callable[[], T], seed: int) -> T:
        """Call a function with all generators seeded, then restore their states. Repeat it if it has created one."""
        generators, created = self._find(), set[str]()
        while True:
            result = self._seeded(function, seed, generators)
            seeded, generators = generators, self._find()
            new = {
                path for path, generator in generators.items() if generator is not seeded.get(path)
            } - self._recreated
            self._recreated |= new & created
            if new <= created:
                return result
            created |= new

    def _find(self) -> dict[str, Any]:
        if not (self._search and self._search.is_current()):
            self._search = _Search(self._roots)
        return self._search.generators

    def _seeded(self, function: Callable[[], T], seed: int, generators: Mapping[str, Any]) -> T:
        states, paths = generator_states(generators), dict[int, str]()
        try:
            for path, generator in sorted(generators.items()):
                # Generators in equal states keep drawing alike, as for an image and its mask.
                key = self.user_seeds.get(path) or paths.setdefault(_state_hash(states[path]), path)
                _seed(generator, xxhash.xxh3_64_intdigest(str(key).encode(), seed))
            return function()
        finally:
            load_generator_states(generators, states)


def reseed_unseeded(generators: Iterable[Any]) -> None:
    """Give new random seeds to the generators that the operating system has seeded, as another process would have."""
    for generator in generators:
        if not isinstance(generator, torch.Generator) and _user_seed(generator) is None:
            _seed(generator, random.SystemRandom().getrandbits(63))


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, random.Random):
        generator.seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        generator.set_state(type(generator._bit_generator)(seed).state)


def _state_hash(state: Any) -> int:
    return hash(state[1]) if isinstance(state, tuple) and isinstance(state[1], tuple) else hash_batch(state)


def _user_seed(generator: Any) -> int | None:
    """Return a hash of a generator's seed, or else of its state. Return None if the operating system seeded it."""
    if isinstance(generator, torch.Generator):
        seed = generator.initial_seed()
        return None if seed == torch.Generator().initial_seed() else hash_batch(seed)
    if isinstance(generator, random.Random):
        return None if _is_unseeded(generator) else _state_hash(generator.getstate())
    if (sequence := generator._bit_generator._seed_seq) is None:
        return _state_hash(generator._bit_generator.state)
    return None if isinstance(sequence.entropy, int) and sequence.entropy >> 96 else hash_batch(sequence.pool)


def _is_unseeded(generator: random.Random) -> bool:
    """Return whether a generator is unused and has a seed as long as its state, by inverting `init_by_array`."""
    *words, position = generator.getstate()[1]
    state, base = np.array(words, np.uint32), np.array(np.random.RandomState(19650218).get_state()[1])  # pyright: ignore
    mixed = (state + np.arange(len(words), dtype=np.uint32)) ^ np.roll((state ^ state >> 30) * 1566083941, 1)
    seed = mixed - (base ^ np.roll((mixed ^ mixed >> 30) * 1664525, 1))  # a shorter seed is repeated
    return position == len(words) and len(set(seed)) > len(words) // 2


class _Search:
    """The generators that some objects refer to, and a record of the references, which is much faster to compare."""

    def __init__(self, roots: tuple[Any, ...]) -> None:
        self._owners, self._globals = list[Any](), list[tuple[dict[str, Any], str]]()
        self._num_visited = 0
        self.generators = find_generators(*roots, children=self._children)
        if self.generators and self._num_visited == MAX_OBJECTS:
            warnings.warn(
                f"{type(roots[0]).__name__} refers to more than {MAX_OBJECTS} objects, so some of its random number "
                "generators may not be seeded, and a restart may change its batches: share one generator",
                stacklevel=1,
            )
        self._values = self._read()

    def is_current(self) -> bool:
        """Return whether another search would find the same generators."""
        old, self._values = self._values, self._read()
        changed = (value for pair in zip(old, self._values, strict=True) if pair[0] is not pair[1] for value in pair)
        return len(old) == len(self._values) and (
            all(map(operator.is_, old, self._values)) or all(isinstance(value, _DATA) for value in changed)
        )

    def _read(self) -> list[Any]:
        return [*gc.get_referents(*self._owners), *(namespace.get(name) for namespace, name in self._globals)]

    def _children(self, owner: Any) -> list[tuple[Any, Any]]:
        self._num_visited += 1
        if isinstance(owner, (*GENERATORS, types.ModuleType)):
            return []
        if isinstance(owner, types.FunctionType):
            self._owners += owner.__closure__ or ()
            found = [*children_of(owner), ("keywords", owner.__kwdefaults__), *self._used_globals(owner)]
        elif isinstance(owner, types.MethodType | functools.partial):
            found = children_of(owner)
        elif isinstance(owner, types.BuiltinMethodType | staticmethod | classmethod | property):
            found = [(name, getattr(owner, name, None)) for name in ("__self__", "__func__", "fget")]
        elif isinstance(owner, type):
            found = [(name, vars(owner).get(name)) for name in ("__getitem__", "__call__", "__iter__")]
            if is_user_module(owner.__module__):
                self._owners += gc.get_referents(vars(owner))
                found = [*vars(owner).items(), ("bases", owner.__bases__)]
        else:
            found = self._members(owner)
        return [(name, value) for name, value in found if not isinstance(value, _DATA)]

    def _members(self, owner: Any) -> list[tuple[Any, Any]]:
        kind = type(owner)
        attributes = getattr(owner, "__dict__", {}) if kind.__dictoffset__ or isinstance(owner, threading.local) else {}
        self._owners.append(attributes)
        found = [*attributes.items(), ("class", kind)]
        if isinstance(owner, _CONTAINERS):
            if len(owner) > MAX_ITEMS:
                return [*found, *enumerate(_distinct_items(owner))]
            self._owners.append(owner)
            return found + [(k if isinstance(k, str) else i, v) for i, (k, v) in enumerate(children_of(owner))]
        if getattr(kind, "__slots__", None) and not isinstance(owner, set | frozenset):
            self._owners.append(owner)
            found += enumerate(value for value in gc.get_referents(owner) if value is not attributes)
        if isinstance(owner, nn.Module):  # a transform, unless it has parameters
            layers = owner._modules.items()
            found = [item for item in found if item[0] not in _MODULE_INTERNALS]
            self._owners.append(owner._modules)
            return found + [(name, m) for name, m in layers if m is not None and next(m.parameters(), None) is None]
        if not is_user_module(kind.__module__) and not _may_load(owner):  # such as a trainer, which leads to everything
            return [(name, v) for name, v in found if isinstance(v, GENERATORS) or callable(v)]
        return found

    def _used_globals(self, function: types.FunctionType) -> list[tuple[str, Any]]:
        """Return the global variables that a user's function reads, in its own module and in imported ones."""
        if not is_user_module(function.__globals__.get("__name__", "")):
            return []
        variables, attributes = _names(function.__code__)
        used = [(function.__globals__, name) for name in variables]
        for module in [function.__globals__.get(name) for name in variables]:
            if isinstance(module, types.ModuleType) and is_user_module(module.__name__):
                used += [(vars(module), name) for name in attributes]
        self._globals += used
        return [(f"{namespace.get('__name__')}.{name}", namespace.get(name)) for namespace, name in used]


def _distinct_items(container: Any) -> list[Any]:
    """Return a long container's first item, or all if each has its own generator, as in a `ConcatDataset`."""
    kind: Any = next(kind for kind in _CONTAINERS if isinstance(container, kind))  # a subclass may load data
    items = [*islice(getattr(kind, "values", kind.__iter__)(container), MAX_OBJECTS)]
    found = {frozenset(map(id, find_generators(item).values())) for item in items[:2]}
    return items if len(found) > 1 else items[:1]


def _may_load(value: Any) -> bool:
    return callable(value) or hasattr(type(value), "__getitem__") or hasattr(type(value), "__iter__")


@functools.lru_cache(4096)
def _names(code: types.CodeType) -> tuple[list[str], list[str]]:
    """Return the global variables that some code loads, and all its names, including those of nested functions."""
    variables = {each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL"}
    nested = [_names(constant) for constant in code.co_consts if isinstance(constant, types.CodeType)]
    return sorted(variables.union(*(n[0] for n in nested))), sorted({*code.co_names}.union(*(n[1] for n in nested)))
