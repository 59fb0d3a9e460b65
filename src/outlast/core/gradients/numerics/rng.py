"""The global RNGs. They are seeded so that a microbatch gets the same random numbers in whichever group computes it."""

import copy
import random
import struct
from collections.abc import Mapping
from functools import cache
from typing import Any

import numpy as np
import torch
import xxhash

from outlast.core.parallel.devices import count_visible_gpus, gpu_offset

GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)


def derive_seed(seed: int, *position: int) -> int:
    """Derive the seed of one position, such as a batch or an epoch, from a base seed."""
    return xxhash.xxh3_64_intdigest(struct.pack(f"<{len(position)}q", *position), seed=seed)


def seed_torch(seed: int) -> None:
    """Seed PyTorch's global generators for the CPU and for all GPUs.

    `torch.manual_seed` also records its caller's stack for each device type that isn't initialized, which costs a tenth
    of a small step's time.
    """
    torch.default_generator.manual_seed(seed)
    if torch.cuda.is_initialized() or _has_gpu():
        torch.cuda.manual_seed_all(seed)


def seed_all(seed: int) -> None:
    """Seed the global generators of PyTorch, Python and NumPy."""
    seed_torch(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)


@cache
def _has_gpu() -> bool:
    return count_visible_gpus() > 0


def global_generators() -> dict[str, Any]:
    """Return the global generators of Python, NumPy and torch by name. The GPUs' are included once CUDA is in use."""
    python, numpy = random.random.__self__, np.random.random.__self__  # pyright: ignore
    gpus = torch.cuda.default_generators if torch.cuda.is_initialized() else ()
    named = {f"cuda+{gpu_offset(generator.device) % len(gpus)}": generator for generator in gpus}
    return {"random": python, "numpy": numpy, "torch": torch.default_generator, **named}


def generator_states(generators: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of each generator's state."""
    states = {}
    for name, generator in generators.items():
        if isinstance(generator, np.random.Generator):
            states[name] = generator.bit_generator.state
        else:
            states[name] = generator.getstate() if isinstance(generator, random.Random) else generator.get_state()
    return states


def load_generator_states(generators: Mapping[str, Any], states: Mapping[str, Any]) -> None:
    """Load the result of `generator_states`. The state of a GPU that this process doesn't use is skipped.

    Raises:
        KeyError: Another generator is missing.
    """
    names = [name for name in states if name in generators or not name.startswith("cuda+")]
    for generator, state in [(generators[name], states[name]) for name in names]:
        if isinstance(generator, np.random.Generator):
            generator.bit_generator.state = state
        elif isinstance(generator, random.Random):
            generator.setstate(state)
        else:
            generator.set_state(state)


class RngState:
    """A snapshot of the global generators."""

    def __init__(self) -> None:
        self._generators = global_generators()
        self._states = generator_states(self._generators)
        self._queued_seeds = None if torch.cuda.is_initialized() else copy.copy(torch.cuda._lazy_seed_tracker)
        """The seeds that torch will give the GPUs when CUDA initializes."""

    def restore(self) -> None:
        """Reset the global generators to this snapshot."""
        load_generator_states(self._generators, self._states)
        if self._queued_seeds and not torch.cuda.is_initialized():
            torch.cuda._lazy_seed_tracker = copy.copy(self._queued_seeds)
        elif self._queued_seeds:
            for apply_seed, _ in filter(None, self._queued_seeds.get_calls()):
                apply_seed()
