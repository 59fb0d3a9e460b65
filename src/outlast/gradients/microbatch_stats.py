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

from outlast.gradients.numerics.fixed_point_ranges import NO_PEAK, Exponents

COUNT, BAD, LOSS, TOKENS, DATA, LENGTH = range(6)
"""Columns of a microbatch's row: times added, non-finite flag, float64 bits of the summed loss, target count, hash of
the samples, size of the side values in bytes."""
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
        slots: int64 [microbatches, 6].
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
        return cls(np.zeros((num_slots, 6), np.int64), np.zeros(params, np.int16), np.full(params, NO_PEAK, np.int16))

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

    def gather(
        self,
        add: Add,
        rank: int,
        size: int,
        limits: Exponents,
        seal: int,
        extra: np.ndarray[Any, np.dtype[np.int64]],
    ) -> tuple["StepCounters", list[Exponents], int]:
        """All-reduce the step's losses, token counts and gradient statistics. All participants call this together.

        The vector `extra` is summed in place, in the same message.

        Returns:
            The combined counters, the limits of each participant that has microbatches, and the sum of their `seal`
            values.
        """
        params = len(limits)
        width = -(-(3 * params + 1) // 4)
        message = np.zeros(1 + self.slots.size + size * width + len(extra), np.int64)
        message[0], message[-len(extra) :] = seal, extra
        slots = message[1 : 1 + self.slots.size].reshape(self.slots.shape)
        rows = message[1 + self.slots.size : -len(extra)].view(np.int16).reshape(size, 4 * width)
        slots[:] = self.slots
        rows[rank, : 3 * params + 1] = np.concatenate((self.layouts, self.peaks, limits, [self.slots[:, COUNT].any()]))
        add(torch.from_numpy(message))
        extra[:] = message[-len(extra) :]
        layouts, peaks, used = (rows[:, i * params : (i + 1) * params] for i in range(3))
        return StepCounters(slots, layouts.max(0), peaks.max(0)), list(used[rows[:, 3 * params] > 0]), int(message[0])

    def gather_values(self, add: Add, local_values: dict[int, bytes]) -> None:
        """All-gather each microbatch's serialized side values into `values`. Nothing is sent if there are none."""
        lengths = self.slots[:, LENGTH].tolist()
        if not any(lengths):
            return
        starts = np.cumsum([0, *lengths]).tolist()
        message = np.zeros(-(-starts[-1] // 8), np.int64)
        data = message.view(np.uint8)
        for slot, encoded in local_values.items():
            data[starts[slot] : starts[slot + 1]] = np.frombuffer(encoded, np.uint8)
        add(torch.from_numpy(message))
        self.values = {slot: data[starts[slot] : starts[slot + 1]].tobytes() for slot, n in enumerate(lengths) if n}
