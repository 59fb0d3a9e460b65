"""The state that a stream keeps outside any `state_dict`: random number generators, and attributes such as counters.

The paths that `reachable` yields are a format: they name the generators in stored positions, and seed unseeded ones.
"""

import functools
import itertools
import logging
import random
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from outlast.core.gradients.numerics.rng import GENERATORS, global_generators
from outlast.programs.data.batch_contents import hash_batch

MAX_OBJECTS = 5000
"""How many objects a search visits."""
MAX_ITEMS = 64
"""How many items of a container a search visits. A longer one holds data, not state."""

Children = Callable[[Any], Iterable[tuple[Any, Any]]]
_SCALARS = (bool, int, float, str, bytes, type(None))
_OPAQUE = (type, types.ModuleType, logging.Logger, torch.nn.Module, torch.Tensor, np.ndarray, *_SCALARS, *GENERATORS)


def find_generators(*roots: Any, children: Children | None = None) -> dict[str, Any]:
    """Return the generators that objects or functions refer to, except the global ones, by the path to each."""
    shared = [*map(id, global_generators().values())]
    return {
        path: value
        for path, value in reachable(*roots, children=children)
        if isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom) and id(value) not in shared
    }


def hash_attributes(dataset: Any, stages: bool = False) -> int | None:
    """Hash a sample of the attributes of a dataset and of those that it wraps.

    Args:
        dataset: The dataset.
        stages: Whether to include the objects that aren't iterable, such as a pipeline's stages. Their dictionaries
            and iterators are skipped, because those are usually caches and log files.

    Returns:
        None if the dataset reads from an iterator that outlives an epoch, whose position can't be seen.
    """
    values = list[Any]()

    def sample(owner: Any) -> Iterator[tuple[Any, Any]]:
        is_stage = stages and not hasattr(type(owner), "__iter__")
        for name, value in children_of(owner):
            if is_stage and isinstance(value, dict | Iterator):
                continue
            if isinstance(value, torch.Tensor | np.ndarray):
                values.append(value[:MAX_ITEMS] if value.ndim == 1 else value if value.ndim == 0 else value.shape)
            elif isinstance(value, _SCALARS):
                values.append(value[:1000] if isinstance(value, str | bytes) else value)
            elif hasattr(type(value), "__iter__") or (name == "dataset" and isinstance(owner, DataLoader)):
                values.append(len(value) if isinstance(value, list | dict | set | deque) else None)
                yield name, value
            elif stages and type(value).__dictoffset__ and not isinstance(value, types.FunctionType):
                yield name, value

    has_iterator = any(isinstance(owner, Iterator) for _, owner in reachable(dataset, children=sample))
    return None if has_iterator else hash_batch(values)


def reachable(*roots: Any, children: Children | None = None) -> Iterator[tuple[str, Any]]:
    """Yield the nearest objects that the roots refer to through attributes, items and closures, with their paths."""
    pending = deque((str(i), root) for i, root in enumerate(roots))
    seen = {id(root) for root in roots}
    for _ in range(MAX_OBJECTS):
        if not pending:
            return
        path, owner = pending.popleft()
        yield path, owner
        for name, value in (children or children_of)(owner):
            if not isinstance(value, _SCALARS) and id(value) not in seen:
                seen.add(id(value))
                # An optimizer's state is keyed by parameters. Printing one is slow, and waits for the GPU.
                label = "tensor" if isinstance(name, torch.Tensor) else name
                pending.append((f"{path}.{label}", value))


def children_of(owner: Any) -> list[tuple[Any, Any]]:
    """Return the objects that an object refers to directly, with their names."""
    if isinstance(owner, _OPAQUE):
        return []
    if issubclass(type(owner), dict):
        # A subclass's own `items` may compute its values, as a registry does that imports each of them.
        return [*itertools.islice(dict.items(owner), MAX_ITEMS)]
    if isinstance(owner, list | tuple | deque):
        return [*enumerate(itertools.islice(owner, MAX_ITEMS))]
    if isinstance(owner, types.MethodType):
        return [("self", owner.__self__), ("function", owner.__func__)]
    if isinstance(owner, functools.partial):
        return [("function", owner.func), ("args", owner.args), ("keywords", owner.keywords)]
    if isinstance(owner, types.FunctionType):
        return _variables(owner)
    methods = [(name, vars(type(owner)).get(name)) for name in ("__iter__", "__call__")]
    return [*getattr(owner, "__dict__", {}).items(), *methods]


def _variables(function: types.FunctionType) -> list[tuple[Any, Any]]:
    """Return a function's closure, its defaults, and the global generators that it names."""
    found = [(name, function.__globals__.get(name)) for name in function.__code__.co_names]
    found = [(name, value) for name, value in found if isinstance(value, GENERATORS)]
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            found.append((name, cell.cell_contents))
        except ValueError:  # not assigned yet
            continue
    return [*found, ("defaults", function.__defaults__)]
