"""The terms of a float sum: their chunks, and the arithmetic that adds them."""

# pyright: reportPrivateImportUsage=false

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise

import torch
from torch import Tensor
from torch.nn.functional import pad

from outlast.core.gradients.exact.sum_buffer import chunk_size
from outlast.core.gradients.float.pieces import Piece
from outlast.core.gradients.numerics.flat_gradients import flat_size, flatten_gradient
from outlast.core.gradients.numerics.number_formats import NumberFormat, term_format

_ALIGNMENT = 16  # bytes
_SAMPLED_RUNS = 32
_RUN_LENGTH = 2048  # elements


@dataclass(eq=False)
class Chunk:
    """Gradient elements of one real dtype that are sent together.

    Attributes:
        dtype: That of the parameters' gradients.
        format: That to which its complete terms and its means are rounded, and in which they travel.
        owner: If all ranks of a group hold these parameters, the rank that exchanges the chunk.
        capacity: The most elements that a chunk of this dtype has.
        spans: The index of each parameter, with the start and the end of its flat gradient's elements. A gradient
            is padded with zeros to complete blocks of the format, so that no block spans two parameters.
        starts: Where each span begins in the chunk.
        size: The number of elements.
        offset: Where the chunk begins in the bytes of this rank's mean gradient.
    """

    dtype: torch.dtype
    format: NumberFormat
    owner: int | None
    capacity: int
    spans: list[tuple[int, int, int]] = field(default_factory=list)
    starts: list[int] = field(default_factory=list)
    size: int = 0
    offset: int = 0

    @property
    def is_rounded(self) -> bool:
        """Whether the format differs from the gradients' own."""
        return self.format.dtype is not self.dtype

    def format_for(self, is_piece: bool) -> NumberFormat:
        """Return the format in which a piece or a complete term travels."""
        return NumberFormat(self.dtype) if is_piece else self.format

    def divide(self, elements: range, weights: Sequence[int]) -> list[range]:
        """Divide some of the chunk's blocks into consecutive ranges, whose lengths are about as the weights."""
        block = self.format.block
        total = sum(weights)
        bounds = [len(elements) // block * weight // total * block for weight in accumulate(weights, initial=0)]
        return [elements[start:stop] for start, stop in pairwise(bounds)]

    def parts(self, num_groups: int) -> list[range]:
        """Return the elements that each group adds, if their parts are equal."""
        return self.divide(range(self.size), [1] * num_groups)

    def spans_in(self, elements: range) -> list[tuple[int, int, int]]:
        """Return the `spans` of some of the chunk's elements. An empty range has one empty span."""
        spans = list[tuple[int, int, int]]()
        for position in range(bisect_right(self.starts, elements.start) - 1, len(self.spans)):
            (i, lo, hi) = self.spans[position]
            start = self.starts[position]
            spans.append((i, lo + max(0, elements.start - start), min(hi, lo + elements.stop - start)))
            if start + hi - lo >= elements.stop:
                break
        return spans

    def split(self, values: Tensor, elements: range) -> Sequence[Tensor]:
        """Return the values of some of the chunk's elements by parameter."""
        return values.split([hi - lo for _, lo, hi in self.spans_in(elements)])

    def negate(self, by_parameter: Sequence[Tensor], elements: range, indices: Collection[int]) -> list[Tensor]:
        """Return a result of `split` or `views`, with the values of the parameters in `indices` negated."""
        spans = self.spans_in(elements)
        return [-view if i in indices else view for (i, _, _), view in zip(spans, by_parameter, strict=True)]

    def views(self, grads: Sequence[Tensor | None], device: torch.device, elements: range) -> list[Tensor]:
        """Return some of the chunk's elements of some gradients, by parameter, with zeros for missing gradients."""
        return [self._view(grads[i], lo, hi, device) for i, lo, hi in self.spans_in(elements)]

    def _view(self, grad: Tensor | None, lo: int, hi: int, device: torch.device) -> Tensor:
        if grad is None:
            return torch.zeros(hi - lo, dtype=self.dtype, device=device)
        is_plain = type(grad) is Tensor and grad.layout is torch.strided and not grad.requires_grad
        if is_plain and (grad.dtype, grad.device, grad.numel()) == (self.dtype, device, hi - lo):
            return grad.flatten()  # one operator instead of four, for each of an adapter's hundreds of gradients
        values = flatten_gradient(grad)[lo:hi].to(device, self.dtype)
        return values if values.numel() == hi - lo else pad(values, (0, hi - lo - values.numel()))

    def read(self, grads: Sequence[Tensor | None], device: torch.device) -> Tensor:
        """Return all of the chunk's `views` as one tensor, which may be a view too."""
        return _concatenated(self.views(grads, device, range(self.size)))

    def write(self, grads: Sequence[Tensor], values: Tensor) -> None:
        """Copy the chunk's elements into contiguous real gradients, one for each parameter."""
        targets = [_sliced(grads[i].view(-1), lo, hi) for i, lo, hi in self.spans]
        padded = values.split([hi - lo for _, lo, hi in self.spans])
        sources = [_sliced(source, 0, target.numel()) for source, target in zip(padded, targets, strict=True)]
        torch._foreach_copy_(targets, sources)

    def view(self, memory: Tensor) -> Tensor:
        """Return the chunk's part of the bytes of a mean gradient."""
        return memory[self.offset : self.offset + self.size * self.dtype.itemsize].view(self.dtype)


class ChunkLayout:
    """The division of a rank's gradients into chunks. It depends only on the parameters and the codec.

    Args:
        params: The trainable parameters.
        device: The device on which chunks are added.
        replicated: The indices of those that all ranks of the group hold, if each rank has other microbatches.
        rank: This rank.
        num_ranks: The number of ranks in the group.
        codec: The name of the codec that rounds terms and means, if any.

    Attributes:
        all: All chunks.
        own: Those that this rank exchanges with other groups. If the whole model is replicated, the ranks divide them.
        num_bytes: The size of their means.
        encoded_bytes: The size in which a term or the mean travels, before any packing.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        device: torch.device,
        replicated: Collection[int],
        rank: int,
        num_ranks: int,
        codec: str = "",
    ) -> None:
        self.device = device
        self.buckets = range(len(params))
        self.all = list[Chunk]()
        self.dtypes = [(getattr(p, "grad_dtype", None) or p.dtype).to_real() for p in params]
        self.is_divided = bool(replicated) and len(replicated) == len(params)
        by_kind = defaultdict[tuple[torch.dtype, bool], list[int]](list)
        total = sum(p.numel() for p in params)
        for i, dtype in enumerate(self.dtypes):
            by_kind[dtype, i in replicated].append(i)
        num_replicated = 0
        for (dtype, is_replicated), indices in by_kind.items():
            number_format = term_format(codec, dtype)
            limit = round_up(chunk_size(total, dtype.itemsize, device), number_format.block)
            chunk = None
            for i in indices:
                lo = 0
                size = round_up(flat_size(params[i]), number_format.block)
                while lo < size:
                    if chunk is None or chunk.size == limit:
                        owner = num_replicated % num_ranks if is_replicated else None
                        self.all.append(chunk := Chunk(dtype, number_format, owner, limit))
                        num_replicated += is_replicated
                    hi = min(size, lo + limit - chunk.size)
                    chunk.spans.append((i, lo, hi))
                    chunk.starts.append(chunk.size)
                    chunk.size, lo = chunk.size + hi - lo, hi
        self.own = [chunk for chunk in self.all if chunk.owner == rank or not self.is_divided]
        self.encoded_bytes = sum(chunk.format.num_bytes(chunk.size) for chunk in self.own)
        self.num_chunks = len(self.own)
        self.num_bytes = 0
        self._chunks_of = [range(0)] * len(params)
        for index, chunk in enumerate(self.own):
            chunk.offset = self.num_bytes
            self.num_bytes += round_up(chunk.size * chunk.dtype.itemsize, _ALIGNMENT)
            for i, _, _ in chunk.spans:
                self._chunks_of[i] = range(self._chunks_of[i].start if self._chunks_of[i] else index, index + 1)

    def chunks_of(self, index: int) -> range:
        """Return the positions in `own` of the chunks that hold elements of the parameter with this index."""
        return self._chunks_of[index]

    def sample(self, grads: Sequence[Tensor | None]) -> Tensor:
        """Return the bytes of a few evenly spaced runs of the gradients' elements, in host memory."""
        chunks = self.own[:: math.ceil(len(self.own) / _SAMPLED_RUNS)]
        runs = list[Tensor]()
        for chunk in chunks:
            for part in chunk.parts(_SAMPLED_RUNS // len(chunks)):
                runs.append(torch.cat(chunk.views(grads, self.device, part[:_RUN_LENGTH])).view(torch.uint8))
        return torch.cat(runs).cpu()


@dataclass
class Term:
    """The summed gradient of some microbatches that a group has computed.

    Attributes:
        slots: Those microbatches.
        factor: The multiplier that turns it into the gradient of their summed, scaled losses. 0 if they have none.
        grads: The gradient of each parameter, as autograd has left it, unless the term is in `stored`.
        stored: Its chunks in host memory, once the device is needed for another term.
        is_sum: Whether it is the sum of the step's first terms, in at least float32. Those were rounded to their
            chunks' format, and their sum never is.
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

    def read(self, chunk: Chunk, device: torch.device, elements: range | None = None) -> Tensor:
        """Return some or all elements of a chunk on the gradients' device. The result must not be changed."""
        return _concatenated(self._views(chunk, device, elements)).to(device)

    def read_into(self, out: Tensor, chunk: Chunk, device: torch.device, elements: range | None = None) -> None:
        """Copy the result of `read` to any device. A stored term reaches host memory without passing the GPU."""
        views = self._views(chunk, device, elements)
        if views[0].device == out.device:
            torch.cat(views, out=out)
        else:
            out.copy_(_concatenated(views))

    def _views(self, chunk: Chunk, device: torch.device, elements: range | None) -> list[Tensor]:
        """Return consecutive tensors with some or all elements of a chunk, in host memory if the term is stored.

        A missing gradient reads as 0.0, or as -0.0 if it is `skipped`: adding that leaves even a zero's sign unchanged.
        """
        elements = range(chunk.size) if elements is None else elements
        if self.stored is None:
            views = chunk.views(self.grads, device, elements)
        else:
            views = [self.stored[chunk][elements.start : elements.stop]]
        if not self.skipped:
            return views
        by_parameter = views if self.stored is None else chunk.split(views[0], elements)
        return chunk.negate(by_parameter, elements, self.skipped)


def round_up(number: int, multiple: int) -> int:
    """Return the smallest multiple of `multiple` that is at least `number`."""
    return -(-number // multiple) * multiple


def _sliced(vector: Tensor, lo: int, hi: int) -> Tensor:
    """Return `vector[lo:hi]`, without an operator in the usual case that a chunk has all of a gradient."""
    return vector if vector.numel() == hi - lo else vector[lo:hi]


def _concatenated(vectors: list[Tensor]) -> Tensor:
    return vectors[0] if len(vectors) == 1 else torch.cat(vectors)


def sum_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which terms are added."""
    return torch.promote_types(dtype, torch.float32)


def add_in_order(parts: Sequence[Tensor], factors: Sequence[float], out: Tensor | None = None) -> Tensor:
    """Return the sum of the same elements of some terms. It has the first of their factors that isn't zero.

    Each operation rounds once per element, so the bits depend neither on the device nor on where a part begins. A sum
    of the first terms can stand for them. `add_(alpha=…)` would fuse a multiplication in some kernels and not others.

    If there are several parts, the sum is written to `out`, or else to one new tensor.
    """
    total = None
    first = next(filter(None, factors), 0.0)
    for part, factor in zip(parts, factors, strict=True):
        part = part.to(sum_dtype(part.dtype))
        part = part * (factor / first) if factor not in (0.0, first) else part
        if total is None:
            total = part
        else:
            total = out = torch.add(total, part, out=out)
    assert total is not None
    return total
