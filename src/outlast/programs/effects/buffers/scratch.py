"""Scratch memory for buffers, so that a forward pass never writes the committed state that peers may be copying."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

MAX_BATCHED_ELEMENTS = 1 << 16
"""The size up to which tensors are concatenated to be compared in one pass."""


def is_swappable(t: Tensor) -> bool:
    """Return whether a tensor is plain and dense, so that its memory can be exchanged through `.data`."""
    is_dense = type(t) is Tensor and t.layout == torch.strided
    return is_dense and not (t.is_meta or t.is_quantized or t.is_nested or t.is_inference())


def differing[Key](old: Mapping[Key, Tensor | None], new: Mapping[Key, Tensor | None]) -> list[Key]:
    """Return the keys of `old` under which `new` has another shape, dtype or content. Small tensors share a sync."""
    changed = set[Key]()
    batches = dict[object, list[tuple[Key, Tensor, Tensor]]]()
    for key, a in old.items():
        b = new.get(key)
        if a is None or b is None or (a.shape, a.dtype, a.device) != (b.shape, b.dtype, b.device):
            changed |= set() if a is b else {key}
        else:
            batch = (a.dtype, a.device) if a.numel() <= MAX_BATCHED_ELEMENTS else key
            batches.setdefault(batch, []).append((key, a, b))
    for batch in batches.values():
        _, before, after = zip(*batch, strict=True)
        if not torch.equal(_bits(before), _bits(after)):
            changed |= {key for key, a, b in batch if len(batch) == 1 or not torch.equal(_bits([a]), _bits([b]))}
    return [key for key in old if key in changed]


def _bits(tensors: Sequence[Tensor]) -> Tensor:
    flat = [t.detach().flatten() for t in tensors]
    joined = torch.cat(flat) if len(flat) > 1 or flat[0].stride() != (1,) else flat[0]
    return joined.view(torch.int32 if joined.itemsize == 4 else torch.uint8) if joined.numel() else joined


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
                torch._foreach_copy_([self._copies[i] for i in indices], [values[i] for i in indices])  # pyright: ignore[reportPrivateImportUsage]
            return
        kinds = dict[object, list[int]]()
        for i, t in enumerate(values):
            kinds.setdefault((t.dtype, t.device), []).append(i)
        self._copies = [t.clone() for t in values]
        self._by_kind = list(kinds.values())
        self._layout = layout
