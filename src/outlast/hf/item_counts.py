"""A step's `num_items_in_batch`, from the counts of its single batches if the trainer's way of counting allows that."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from outlast.data.batch_contents import hash_batch
from outlast.state.tracking.tracker import StateTracker

_MAX_EXACT = 2**24
"""transformers may return a count in float32, which rounds larger ones."""


class ItemCounter:
    """Finds out whether the items of a step are the sum of its batches' items, so that no group needs all batches.

    A subclass of the trainer may count in another way, or use the occasion to change the batches or its own state.

    Args:
        count: Returns the trainer's `num_items_in_batch` for some batches.

    Attributes:
        is_additive: Whether the count is such a sum, and has no other effect. It is None before `check`.
    """

    def __init__(self, count: Callable[[list[Any]], Any]) -> None:
        self._count = count
        self.is_additive: bool | None = None
        self._example: Any = None

    def check(self, batches: list[Any], tracker: StateTracker) -> Any:
        """Return the trainer's count for all batches of a step, and set `is_additive`."""
        state, batches_hash = tracker.program.snapshot(), hash_batch(batches)
        items = self._example = self._count(batches)
        has_effects = bool(tracker.program.changes(state)) or hash_batch(batches) != batches_hash
        total = _as_integer(items)
        counts = None if has_effects or total is None else self.count_each(batches)
        self.is_additive = counts is not None and sum(counts) == total
        return items

    def count_each(self, batches: list[Any]) -> list[int] | None:
        """Return the items of each batch, or None if they don't add up, as when a count of 0 is raised to 1."""
        try:
            counts = [_as_integer(self._count([batch])) for batch in batches]
            twice = _as_integer(self._count(batches * 2))  # so that a single batch is checked too
        except Exception:  # a subclass may rely on getting a complete step
            return None
        integers = [count for count in counts if count is not None]
        return integers if integers == counts and twice == 2 * sum(integers) else None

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
