"""Seeding of the random number generators that a map-style dataset, a collate function or a sampler has of its own.

Any group must get the same batch for the same number, so outlast seeds the global generators before it loads one. That
doesn't reach a *private* generator, such as a dataset's `self.rng = np.random.default_rng(0)`. Its draws would depend
on which batches this process has loaded before, and so a restart would change the training data.

`PrivateGenerators.call` therefore finds those generators (`generator_search`), seeds them for one call, and restores
their states afterwards. Each seed is derived from the call's seed and from the one that the user gave the generator.
So another user seed still gives other draws, and generators with the same seed still draw alike, as those for an image
and its mask must.
"""

import random
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
import xxhash

from outlast.core.gradients.numerics.rng import generator_states, load_generator_states
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.generator_search import GeneratorSearch

_MAX_USER_SEED_BITS = 96
"""NumPy takes 128 bits from the operating system if it gets no seed. Users choose much smaller numbers."""


class PrivateGenerators:
    """Makes the draws of the generators that some objects use depend only on a seed and on the user's seeds.

    Args:
        roots: The objects and functions to search.

    Attributes:
        user_seeds: A hash of each generator's seed, or None if it has none, by its path from the roots. They are
            recorded once, because a later seed or state may depend on the worker, or on what the process has drawn.
    """

    def __init__(self, *roots: Any) -> None:
        self._roots = roots
        self.user_seeds = dict[str, int | None]()
        self._search: GeneratorSearch | None = None
        self._recreated = set[str]()
        """The paths at which every call puts a new generator."""

    def __getstate__(self) -> dict[str, Any]:
        """Omit the search, because a worker that isn't a fork has its own global variables."""
        return vars(self) | {"_search": None}

    def record_seeds(self, function: Callable[[], object] = lambda: None) -> dict[str, int | None]:
        """Set and return `user_seeds`, including those of the generators that `function` creates."""
        self.user_seeds = self._read_seeds()
        with suppress(Exception):  # an error that lasts is raised when the result is needed
            self._call_seeded(function, 0, self._find())
        self.user_seeds = self._read_seeds() | self.user_seeds
        return self.user_seeds

    def call[T](self, function: Callable[[], T], seed: int) -> T:
        """Call a function with all generators seeded, then restore their states.

        A function may create a generator on first use, and draw from it before it could be seeded. The call is then
        repeated. If it replaces the same generator again, it does so every time, and no repetition would help.
        """
        before = self._find()
        created_earlier = set[str]()
        while True:
            result = self._call_seeded(function, seed, before)
            after = self._find()
            created = {path for path, generator in after.items() if generator is not before.get(path)}
            self._recreated |= created & created_earlier
            if created <= self._recreated:
                return result
            before = after
            created_earlier |= created

    def _read_seeds(self) -> dict[str, int | None]:
        return {path: _user_seed(generator) for path, generator in self._find().items()}

    def _find(self) -> dict[str, Any]:
        """Return the generators by path. Search again only if the objects have changed."""
        if not (self._search and self._search.is_current()):
            self._search = GeneratorSearch(self._roots)
        return self._search.generators

    def _call_seeded[T](self, function: Callable[[], T], seed: int, generators: Mapping[str, Any]) -> T:
        """Seed some generators, call a function once, and restore their states."""
        states = generator_states(generators)
        first_path_by_state = dict[int, str]()
        try:
            for path, generator in sorted(generators.items()):
                key = self.user_seeds.get(path)
                if not key:  # its state differs between processes, but its path doesn't; copies share the first path
                    key = first_path_by_state.setdefault(_state_hash(states[path]), path)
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
    else:  # a np.random.RandomState
        generator.set_state(type(generator._bit_generator)(seed).state)


def _state_hash(state: Any) -> int:
    is_python_state = isinstance(state, tuple) and isinstance(state[1], tuple)
    return hash(state[1]) if is_python_state else hash_batch(state)


def _user_seed(generator: Any) -> int | None:
    """Return a hash of a generator's seed, or of its state if it keeps no seed. Return None if the user gave none."""
    if isinstance(generator, torch.Generator):
        seed = generator.initial_seed()
        default_seed = torch.Generator().initial_seed()
        return None if seed == default_seed else hash_batch(seed)
    if isinstance(generator, random.Random):
        return None if _is_unseeded(generator) else _state_hash(generator.getstate())
    return _numpy_user_seed(generator._bit_generator)


def _numpy_user_seed(bit_generator: Any) -> int | None:
    sequence = bit_generator._seed_seq
    if sequence is None:  # `RandomState(seed)` doesn't keep its seed
        return _state_hash(bit_generator.state)
    is_from_system = isinstance(sequence.entropy, int) and sequence.entropy.bit_length() > _MAX_USER_SEED_BITS
    return None if is_from_system else hash_batch(sequence.pool)


def _is_unseeded(generator: random.Random) -> bool:
    """Return whether the operating system has seeded a generator of Python's, and nothing has been drawn from it.

    Python doesn't keep the seed, but it can be recovered until the first draw. A seed from the operating system has as
    many words as the state, and nearly all of them differ. A user's has one or a few, which are repeated.
    """
    *words, position = generator.getstate()[1]
    is_unused = position == len(words)
    return is_unused and len(set(_recover_seed_words(words))) > len(words) // 2


def _recover_seed_words(words: list[int]) -> np.ndarray:
    """Return what the seed has added to each word of a new Mersenne Twister's state. The first few results are wrong.

    This inverts `init_by_array` of the reference implementation, whose constants these are. That function starts from
    a fixed state, and twice mixes each word with its predecessor. The first pass also adds the seed, and the second
    subtracts the word's index.
    """

    def predecessor_terms(state: np.ndarray, multiplier: int) -> np.ndarray:
        return np.roll((state ^ (state >> 30)) * multiplier, 1)

    initial = np.array(np.random.RandomState(19650218).get_state()[1])  # pyright: ignore
    final = np.array(words, np.uint32)
    indices = np.arange(len(words), dtype=np.uint32)
    after_first_pass = (final + indices) ^ predecessor_terms(final, 1566083941)
    return after_first_pass - (initial ^ predecessor_terms(after_first_pass, 1664525))
