"""Undoes a sampler's shuffles of its own indices, so that an epoch's order doesn't depend on earlier iterations."""

from collections import Counter, deque
from collections.abc import Sized
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer

from outlast.core.gradients.numerics.rng import GENERATORS
from outlast.programs.effects.watch import watch_members, watch_objects
from outlast.programs.state.tracking.objects import MISSING, Scope
from outlast.programs.state.tracking.snapshot import MAX_OBJECTS, Limits

_MAX_INDICES_PER_SAMPLE = 16
"""Bounds the size of the arrays that are copied. A larger one holds data, and not indices."""
_DATASET_LIMITS = Limits(objects=1000, length=10_000, elements=0, hashed_bytes=None)


class SamplerSnapshot:
    """A copy of a sampler's lists, arrays and tensors.

    It omits those of the dataset, because their order may decide which sample an index stands for.
    """

    def __init__(self, sampler: Any, dataset: Any) -> None:
        scope = Scope(follows_code=False, opaque_types=(nn.Module, Optimizer, *GENERATORS))
        of_dataset = watch_objects({"dataset": dataset}, scope, _DATASET_LIMITS, outside=watch_members({"": sampler}))
        num_samples = len(dataset) if isinstance(dataset, Sized) else 0
        limits = Limits(items=MAX_OBJECTS, elements=_MAX_INDICES_PER_SAMPLE * num_samples)
        self._watch = watch_objects({"sampler": sampler}, scope, limits, outside=of_dataset)

    def undo_shuffles(self) -> dict[str, int]:
        """Restore each sequence that has only been reordered. Return a hash of the order that it had, by name.

        Any other change stays, because a sampler whose counter was reset would repeat its first epoch forever.
        """
        shuffles = [
            change
            for change in self._watch.changes()
            if _has_same_items(change.entry.contents if change.key is MISSING else change.old, change.value)
        ]
        orders = {change.name: hash(tuple(_items(change.value))) for change in shuffles if not change.is_equal}
        self._watch.undo(shuffles)
        return orders


def _has_same_items(old: Any, new: Any) -> bool:
    """Return whether two values are sequences that differ at most in the order of their items."""
    sequences = list | tuple | deque | range | np.ndarray | Tensor
    if not (isinstance(old, sequences) and isinstance(new, sequences)):
        return False
    return Counter(_items(old)).items() == Counter(_items(new)).items()  # much faster than comparing the counters


def _items(sequence: Any) -> list[Any]:
    """Return the numbers and strings in a sequence, and the ids of its other items."""
    items = sequence.flatten().tolist() if isinstance(sequence, np.ndarray | Tensor) else sequence
    return [item if isinstance(item, (int, float, str, np.generic)) else id(item) for item in items]
