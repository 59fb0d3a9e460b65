"""The terms of a float sum: their chunks, and the arithmetic that adds them."""

# pyright: reportPrivateImportUsage=false

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from outlast.gradients.numerics.flat_gradients import flat_size, flatten_gradient
from outlast.gradients.pieces import Piece
from outlast.gradients.sum_buffer import chunk_size

_ALIGNMENT = 16  # bytes


@dataclass(eq=False)
class Chunk:
    """Gradient elements of one real dtype that are sent together.

    Attributes:
        dtype: That of the parameters' gradients.
        owner: If all ranks of a group hold these parameters, the rank that exchanges the chunk.
        spans: The index of each parameter, with the start and the end of its flat gradient's elements.
        size: The number of elements.
        offset: Where the chunk begins in the bytes of this rank's mean gradient.
    """

    dtype: torch.dtype
    owner: int | None
    spans: list[tuple[int, int, int]] = field(default_factory=list)
    size: int = 0
    offset: int = 0

    def read(self, grads: Sequence[Tensor | None], device: torch.device) -> Tensor:
        """Return the chunk's elements of some gradients, with zeros for missing ones. The result may be a view."""
        parts = [
            torch.zeros(hi - lo, dtype=self.dtype, device=device)
            if (grad := grads[i]) is None
            else flatten_gradient(grad)[lo:hi].to(device, self.dtype)
            for i, lo, hi in self.spans
        ]
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def negate(self, values: Tensor, indices: Collection[int]) -> Tensor:
        """Return the chunk's elements, with those of some parameters negated. `values` stays unchanged."""
        if not any(i in indices for i, _, _ in self.spans):
            return values
        parts = zip(self.spans, values.split([hi - lo for _, lo, hi in self.spans]), strict=True)
        return torch.cat([-part if i in indices else part for (i, _, _), part in parts])

    def write(self, flats: Sequence[Tensor], values: Tensor) -> None:
        """Copy the chunk's elements into flat gradients, one for each parameter."""
        targets = [flats[i][lo:hi] for i, lo, hi in self.spans]
        torch._foreach_copy_(targets, values.split([len(target) for target in targets]))

    def view(self, memory: Tensor) -> Tensor:
        """Return the chunk's part of the bytes of a mean gradient."""
        return memory[self.offset : self.offset + self.size * self.dtype.itemsize].view(self.dtype)


class ChunkLayout:
    """The division of a rank's gradients into chunks. It depends only on the parameters.

    Args:
        params: The trainable parameters.
        device: The device on which chunks are added.
        replicated: The indices of those that all ranks of the group hold, if each rank has other microbatches.
        rank: This rank.
        num_ranks: The number of ranks in the group.

    Attributes:
        all: All chunks.
        own: Those that this rank exchanges with other groups. If the whole model is replicated, the ranks divide them.
        num_bytes: The size of their means.
    """

    def __init__(
        self, params: Sequence[Tensor], device: torch.device, replicated: Collection[int], rank: int, num_ranks: int
    ) -> None:
        self.device, self.buckets, self.all = device, range(len(params)), list[Chunk]()
        self.dtypes = [(getattr(p, "grad_dtype", None) or p.dtype).to_real() for p in params]
        self.is_divided = bool(replicated) and len(replicated) == len(params)
        by_kind, total = defaultdict[tuple[torch.dtype, bool], list[int]](list), sum(p.numel() for p in params)
        for i, dtype in enumerate(self.dtypes):
            by_kind[dtype, i in replicated].append(i)
        num_replicated = 0
        for (dtype, is_replicated), indices in by_kind.items():
            limit, chunk = chunk_size(total, dtype.itemsize, device), None
            for i in indices:
                lo, size = 0, flat_size(params[i])
                while lo < size:
                    if chunk is None or chunk.size == limit:
                        self.all.append(chunk := Chunk(dtype, num_replicated % num_ranks if is_replicated else None))
                        num_replicated += is_replicated
                    hi = min(size, lo + limit - chunk.size)
                    chunk.spans.append((i, lo, hi))
                    chunk.size, lo = chunk.size + hi - lo, hi
        self.own = [chunk for chunk in self.all if chunk.owner == rank or not self.is_divided]
        self.num_chunks, self.num_bytes, self._chunks_of = len(self.own), 0, [range(0)] * len(params)
        for index, chunk in enumerate(self.own):
            chunk.offset = self.num_bytes
            self.num_bytes += -(-chunk.size * chunk.dtype.itemsize // _ALIGNMENT) * _ALIGNMENT
            for i, _, _ in chunk.spans:
                self._chunks_of[i] = range(self._chunks_of[i].start if self._chunks_of[i] else index, index + 1)

    def chunks_of(self, index: int) -> range:
        """Return the positions in `own` of the chunks that hold elements of the parameter with this index."""
        return self._chunks_of[index]


@dataclass
class Term:
    """The summed gradient of some microbatches that a group has computed.

    Attributes:
        slots: Those microbatches.
        factor: The multiplier that turns it into the gradient of their summed, scaled losses. 0 if they have none.
        grads: The gradient of each parameter, as autograd has left it, unless the term is in `stored`.
        stored: Its chunks in host memory, once the device is needed for another term.
        is_sum: Whether it is the sum of the step's first terms, in at least float32.
        piece: Set if it is only a part of a share; see `pieces.py`.
        skipped: The parameters for which only other pieces of that share have a gradient.
    """

    slots: list[int]
    factor: float
    grads: list[Tensor | None]
    stored: dict[Chunk, Tensor] | None = None
    is_sum: bool = False
    piece: Piece | None = None
    skipped: frozenset[int] = frozenset()

    def read(self, chunk: Chunk, device: torch.device) -> Tensor:
        """Return one chunk, which must not be changed.

        A missing gradient reads as 0.0, or as -0.0 if it is `skipped`: adding that leaves even a zero's sign unchanged.
        """
        values = chunk.read(self.grads, device) if self.stored is None else self.stored[chunk].to(device)
        return chunk.negate(values, self.skipped) if self.skipped else values


def sum_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which terms are added."""
    return torch.promote_types(dtype, torch.float32)


def add_in_order(parts: Sequence[Tensor], factors: Sequence[float]) -> Tensor:
    """Return the sum of the same elements of some terms. It has the first of their factors that isn't zero.

    Each operation rounds once per element, so the bits depend neither on the device nor on where a part begins. A sum
    of the first terms can stand for them. `add_(alpha=…)` would fuse a multiplication in some kernels and not others.
    """
    total, first = None, next(filter(None, factors), 0.0)
    for part, factor in zip(parts, factors, strict=True):
        part = part.to(sum_dtype(part.dtype))
        part = part * (factor / first) if factor not in (0.0, first) else part
        total = part if total is None else total + part
    assert total is not None
    return total
