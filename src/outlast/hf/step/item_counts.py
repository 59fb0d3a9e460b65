"""A step's `num_items_in_batch`, from the counts of its single batches if the trainer's way of counting allows that."""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.effects.program_watch import ProgramWatch
from outlast.programs.state.tracking.tracker import StateTracker

_MAX_EXACT = 2**24
"""transformers may return a count in float32, which rounds larger ones."""


class ItemCounter:
    """Finds out whether the items of a step are the sum of its batches' items, so that no group needs all batches.

    A subclass of the trainer may count in another way, or use the occasion to change the batches or its own state.

    Args:
        count: Returns the trainer's `num_items_in_batch` for a number of copies of a batch.
        num_batches: The number of batches in a full step.

    Attributes:
        is_additive: Whether the count is such a sum, and has no other effect. It is None before `check`.
    """

    def __init__(self, count: Callable[[Any, int], Any], num_batches: int) -> None:
        self._count = count
        self._num_batches = num_batches
        self.is_additive: bool | None = None
        self._example: Any = None
        self._extremes: tuple[float, float] = math.inf, -math.inf
        """The fewest and the most items of a batch whose count has added up in a whole step of its copies."""

    def check(self, batches: list[Any], count_step: Callable[[list[Any]], Any], tracker: StateTracker) -> Any:
        """Return the result of `count_step` for all batches of a step, and set `is_additive`."""
        watch = ProgramWatch(tracker.program)
        batches_hash = hash_batch(batches)
        items = self._example = count_step(batches)
        has_effects = bool(watch.changes()) or hash_batch(batches) != batches_hash
        total = _as_integer(items)
        counts = [None] if has_effects or total is None else [*map(self.count_one, batches)]
        self.is_additive = None not in counts and sum(filter(None, counts)) == total
        return items

    def count_one(self, batch: Any) -> int | None:
        """Return the items of a batch, or None if those of several copies of it don't add up.

        That finds a count with a lower or an upper limit, even if no earlier step has reached the limit.
        """
        fewest, most = self._extremes
        try:
            if (count := _as_integer(self._count(batch, 1))) is None:
                return None
            copies = 2 if fewest <= count <= most else self._num_batches
            if _as_integer(self._count(batch, copies)) != copies * count:
                return None
        except Exception:  # a subclass may rely on getting a complete step
            return None
        self._extremes = min(fewest, count), max(most, count)
        return count

    def from_total(self, total: int | None) -> Any:
        """Return a sum of counts with the type that the trainer gives it, or None if all batches must be counted."""
        if total is None or total >= _MAX_EXACT or not self.is_additive:
            return None
        example = self._example
        return torch.full_like(example, total) if isinstance(example, Tensor) else type(example)(total)


def _as_integer(items: Any) -> int | None:
    """Return a count as an integer, or None if it is something else or may have been rounded."""
    if isinstance(items, Tensor) and items.numel() == 1 and items.dtype.itemsize >= 4:
        items = items.item()
    is_count = type(items) in (int, float) and 0 <= items < _MAX_EXACT and items == int(items)
    return int(items) if is_count else None
