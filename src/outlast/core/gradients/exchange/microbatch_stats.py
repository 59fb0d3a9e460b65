"""Per-microbatch bookkeeping that accompanies a step's gradient sum: losses, token counts, hashes and side values.

Each microbatch has a slot that only the process that computed it fills. Summing the counters therefore gathers them:
losses aren't rounded, and side values stay in microbatch order.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from outlast.core.gradients.numerics.fixed_point_ranges import NO_PEAK, Exponents

COUNT, BAD, LOSS, TOKENS, DATA, LENGTH, _VALUES = range(7)
"""Columns of a microbatch's row: times added, non-finite flag, float64 bits of the summed loss, target count, hash of
the samples, size of the side values in bytes, and from there on their bytes, if they fit."""
_MAX_VALUE_WORDS = 32
_MAX_TOTAL_VALUE_WORDS = 8192
ABSENT, SPARSE, DENSE = range(3)
"""Layouts of a parameter's gradient. As in autograd, a step's layout is the maximum over its microbatches."""

Add = Callable[[Tensor], None]
"""All-reduces an int64 tensor in place, by summation."""


class IncompleteStepError(Exception):
    """The all-reduced gradient sums of a step don't contain each of its microbatches exactly once."""


@dataclass
class StepCounters:
    """The losses, token counts and gradient statistics of a step's microbatches, for one process or for all.

    Attributes:
        slots: int64, with a row per microbatch.
        layouts: The layout of each parameter's gradient.
        peaks: The exponent of each parameter's largest gradient element; see `fixed_point_ranges.py`.
        values: The encoded side values of each microbatch that has any.
    """

    slots: np.ndarray[Any, np.dtype[np.int64]]
    layouts: Exponents
    peaks: Exponents
    values: dict[int, bytes] = field(default_factory=dict)

    @classmethod
    def empty(cls, num_slots: int, params: int) -> "StepCounters":
        """Return counters in which no microbatch is recorded."""
        slots = np.zeros((num_slots, _VALUES + min(_MAX_VALUE_WORDS, _MAX_TOTAL_VALUE_WORDS // num_slots)), np.int64)
        return cls(slots, np.zeros(params, np.int16), np.full(params, NO_PEAK, np.int16))

    @property
    def losses(self) -> np.ndarray[Any, np.dtype[np.float64]]:
        """A writable view of each microbatch's summed loss."""
        return self.slots.view(np.float64)[:, LOSS]

    def mean_loss(self, rows: slice) -> float:
        """Return the mean loss over the targets of some microbatches; 0 without targets."""
        with np.errstate(all="ignore"):
            return float(self.losses[rows].sum()) / max(int(self.slots[rows, TOKENS].sum()), 1)

    def loss_hashes(self, num_microbatches: int) -> str:
        """Return four hex digits for the loss of each training microbatch, to locate a wrong one."""
        words = self.slots[:num_microbatches].view(np.uint16)[:, 4 * LOSS : 4 * LOSS + 4]
        return np.bitwise_xor.reduce(words, axis=1).tobytes().hex()

    def merge(self, other: "StepCounters") -> None:
        """Add the losses, token counts and gradient statistics of the microbatches in `other` to these counters."""
        self.slots += other.slots
        np.maximum(self.layouts, other.layouts, out=self.layouts)
        np.maximum(self.peaks, other.peaks, out=self.peaks)
        self.values |= other.values

    def set_values(self, slot: int, encoded: bytes) -> None:
        """Record a microbatch's serialized side values. Short ones travel in its row."""
        self.slots[slot, LENGTH] = len(encoded)
        self.values[slot] = encoded
        if len(encoded) <= len(inline := self.slots[slot, _VALUES:].view(np.uint8)):
            inline[: len(encoded)] = np.frombuffer(encoded, np.uint8)

    def gather_values(self, add: Add, local_values: dict[int, bytes]) -> None:
        """Fill `values` after `slots` was all-reduced. Nothing is sent if all side values fit in their rows."""
        inline = self.slots[:, _VALUES:].view(np.uint8)
        lengths = {slot: n for slot, n in enumerate(self.slots[:, LENGTH].tolist()) if n}
        self.values = {slot: inline[slot, :n].tobytes() for slot, n in lengths.items()}
        if not (long := {slot: n for slot, n in lengths.items() if n > inline.shape[1]}):
            return
        message = np.zeros(-(-sum(long.values()) // 8), np.int64)
        parts = dict(zip(long, np.split(message.view(np.uint8), np.cumsum([*long.values()])), strict=False))
        for slot in long.keys() & local_values.keys():
            parts[slot][:] = np.frombuffer(local_values[slot], np.uint8)
        add(torch.from_numpy(message))
        self.values |= {slot: part.tobytes() for slot, part in parts.items()}
