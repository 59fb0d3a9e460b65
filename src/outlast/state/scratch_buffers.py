"""Scratch memory for buffers, so that a forward pass never writes the committed state that peers may be copying."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor


def is_swappable(t: Tensor) -> bool:
    """Return whether a tensor is plain and dense, so that its memory can be exchanged through `.data`."""
    is_dense = type(t) is Tensor and t.layout == torch.strided
    return is_dense and not (t.is_meta or t.is_quantized or t.is_nested or t.is_inference())


class ScratchMemory:
    """Points tensors at copies of their memory. The copies are reused, so their addresses are stable."""

    def __init__(self) -> None:
        self._layout: list[object] = []
        self._copies: list[Tensor] = []
        self._by_kind: list[list[int]] = []

    @contextmanager
    def swapped_in(self, tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
        """Context manager in which writes to `tensors` go to scratch memory. It yields their committed values.

        The tensor objects stay the same, so tied buffers and references that a script holds see the writes too.
        """
        committed = [t.data for t in tensors]
        self._fill(committed)
        for t, scratch in zip(tensors, self._copies, strict=True):
            t.data = scratch
        try:
            yield committed
        finally:
            for t, memory in zip(tensors, committed, strict=True):
                t.data = memory

    def _fill(self, values: Sequence[Tensor]) -> None:
        layout: list[object] = [(t.shape, t.stride(), t.dtype, t.device) for t in values]
        if layout == self._layout:
            for indices in self._by_kind:  # one kernel launch for each
                torch._foreach_copy_([self._copies[i] for i in indices], [values[i] for i in indices])
            return
        kinds = dict[object, list[int]]()
        for i, t in enumerate(values):
            kinds.setdefault((t.dtype, t.device), []).append(i)
        self._layout, self._copies, self._by_kind = layout, [t.clone() for t in values], list(kinds.values())
