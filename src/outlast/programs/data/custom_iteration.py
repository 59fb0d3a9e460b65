"""Runs the `__iter__` of a `DataLoader` subclass on batches that were read by index, if that gives the same result."""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from operator import length_hint
from typing import Any

from torch.utils.data import DataLoader

from outlast.core.gradients.numerics.rng import generator_states, global_generators, load_generator_states, seed_all
from outlast.errors import DataError
from outlast.programs.data.batch_contents import copy_batch, hash_batch
from outlast.programs.data.batch_loading import isolated_rng
from outlast.programs.data.streams.hidden_state import find_generators, hash_attributes
from outlast.utils.patching import replaced

PROBED_BATCHES = 4
"""On how many batches an `__iter__` is tested. The test misses behavior that begins later."""
_INTERNALS = ("_get_iterator", "_index_sampler", "_auto_collation")


def overrides(loader: Any, names: Sequence[str] = ("__iter__", *_INTERNALS)) -> bool:
    """Return whether a loader's class replaces any of the methods or properties with which PyTorch iterates."""
    members = (getattr(type(loader), name) for name in names)
    return not all(getattr(m, "fget", m).__module__.startswith(("torch.", "torchdata.")) for m in members)


def needs_own_iterator(loader: "DataLoader[Any]") -> bool:
    """Return whether a loader's class selects its batches otherwise than by one pass over its sampler."""
    sampler: Any = loader._index_sampler
    has_iterator = any(isinstance(value, Iterator) for name, value in vars(loader).items() if name != "_iterator")
    return overrides(loader) and (has_iterator or overrides(loader, _INTERNALS) or len(loader) != length_hint(sampler))


def apply_iter(loader: "DataLoader[Any]", batch: Any, seed: int) -> Any:
    """Return what a loader's `__iter__` makes of one batch.

    Raises:
        DataError: It drops or divides the batch.
    """
    with isolated_rng():
        seed_all(seed)
        results = _iterate(loader, [batch])
    if len(results) != 1:
        raise DataError(
            f"{type(loader).__name__}.__iter__ dropped or divided a batch: expected one result per batch, as for the "
            "first ones; wrap the loader in a class that isn't a DataLoader, which is then read as a stream"
        )
    return results[0]


def is_per_batch(loader: "DataLoader[Any]", load: Callable[[int], list[Any]]) -> bool:
    """Return whether a loader's `__iter__` keeps no state, and treats batches one by one as it does in one pass.

    Args:
        loader: A map-style loader. Changes to its attributes, and to theirs, are undone.
        load: Returns up to a given number of its batches.
    """
    if needs_own_iterator(loader):
        return False
    batches = load(PROBED_BATCHES)
    generators = find_generators(loader)
    parts = [part for part in (loader, *vars(loader).values()) if type(getattr(part, "__dict__", None)) is dict]
    saved = [(vars(part), dict(vars(part))) for part in parts]
    states = generator_states(generators)

    def state() -> list[Any]:
        held = [id(value) for part in parts for value in vars(part).values()]
        return [held, *map(hash_attributes, parts), hash_batch(generator_states(generators))]

    def outcome(passes: list[list[Any]]) -> list[Any]:
        seed_all(0)
        results = [result for each in passes for result in _iterate(loader, copy_batch(each))]
        return [len(results), state(), hash_batch([results, generator_states(global_generators())])]

    try:
        for attributes, values in saved:
            attributes.update({name: v.copy() for name, v in values.items() if type(v) in (list, dict, set)})
        with isolated_rng():
            before, together = state(), outcome([batches])
            return together[:2] == [len(batches), before] and outcome([[batch] for batch in batches]) == together
    except Exception:  # the override needs more than the batches; any error of its own recurs in its iterator
        return False
    finally:
        load_generator_states(generators, states)
        for attributes, values in saved:
            attributes.clear()
            attributes.update(values)


def _iterate(loader: "DataLoader[Any]", batches: list[Any]) -> list[Any]:
    """Iterate over a loader, whose base class yields the given batches instead of loading any."""
    with replaced(loader, "_get_iterator", batches.__iter__), replaced(loader, "persistent_workers", False):
        return [*islice(loader, len(batches) + 1)]
