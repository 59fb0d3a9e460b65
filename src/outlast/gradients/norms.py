"""L2 norms of gradients, bitwise identical for any number of threads and ranks."""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.gradients.numerics.flat_gradients import SMALL
from outlast.parallel import Ranks
from outlast.parallel.shards import local, local_row_range

_ROW = 4096


def sum_of_squares(flat: Tensor) -> float:
    """Return the sum of squares of a flat float32 tensor, bitwise identical for any number of threads.

    A plain reduction splits the elements among threads, so its rounding depends on their number. Here each fixed-length
    row is summed by one thread, and the few row sums are added in float64.
    """
    aligned = flat.numel() // _ROW * _ROW
    rows = [flat[:aligned].view(-1, _ROW), *([flat[aligned:].view(1, -1)] if aligned < flat.numel() else [])]
    for dtype in (None, torch.float64):
        norms = [torch.linalg.vector_norm(part, dim=1, dtype=dtype).double() for part in rows]
        total = _fsum(torch.cat(norms).square())
        if _SMALLEST_SQUARE < total < math.inf:
            break
    return total


_SMALLEST_SQUARE = 1e-26
"""A sum of float32 squares below this may have lost terms to underflow."""


_FSUM_BLOCK = 1 << 16
_HALF_BITS = 26


def _fsum(values: Tensor) -> float:
    """Return the correctly rounded sum of non-negative float64 values, as `math.fsum` does, but vectorized.

    Each value is split into two halves of its significand. Halves with the same exponent add up without rounding.
    """
    terms = list[float]()
    for block in values.cpu().split(_FSUM_BLOCK):
        bits = block.numpy().view(np.int64)
        if len(bits) < 256 or not np.isfinite(block.numpy()).all():
            terms += block.tolist()
            continue
        exponents, high = bits >> 52 & 0x7FF, (bits >> _HALF_BITS << _HALF_BITS).view(np.float64)
        for half in (high, block.numpy() - high):
            sums = np.bincount(exponents, half)
            terms += sums[sums != 0].tolist()
    try:
        return math.fsum(terms)
    except OverflowError:
        return math.inf


def norm_by_rows(grads: Sequence[Tensor], ranks: Ranks) -> float:
    """Return the global L2 norm of gradients. It doesn't depend on their sharding, since no row spans two ranks.

    With a user's mesh it covers all pipeline stages, and its rounding depends on the mesh.
    """
    if layout := ranks.layout:
        own = norm_by_rows([local(g.detach()) for g in grads if layout.is_primary(g)], Ranks(device=ranks.device))
        return math.hypot(*ranks.all(own))
    grads = _stack_small([g if g.layout is torch.strided else g.to_sparse_coo().coalesce().values() for g in grads])
    total = _sum_of_squared_rows(grads, ranks, torch.float32)
    if not _SMALLEST_SQUARE < total < math.inf:
        total = _sum_of_squared_rows(grads, ranks, torch.float64)
    return total**0.5


def _stack_small(grads: Sequence[Tensor]) -> list[Tensor]:
    """Concatenate the rows of small CPU tensors of one shape and dtype. The norm doesn't depend on the rows' order."""
    alike, others = defaultdict[Any, list[Tensor]](list), list[Tensor]()
    for g in grads:
        is_small = type(g) is Tensor and g.is_cpu and g.numel() <= SMALL
        (alike[g.shape, g.dtype] if is_small else others).append(g)
    stacked = [g[0] if len(g) == 1 else torch.cat(g) if shape else torch.stack(g) for (shape, _), g in alike.items()]
    return others + stacked


def _sum_of_squared_rows(grads: Sequence[Tensor], ranks: Ranks, min_dtype: torch.dtype) -> float:
    sizes = [g.shape[0] if g.dim() else 1 for g in grads]
    rows = torch.zeros(sum(sizes), dtype=torch.float64, device=local(grads[0]).device if grads else None)
    is_sharded = any(isinstance(g, DTensor) for g in grads)
    for g, into in zip(grads, rows.split(sizes), strict=True):
        if is_sharded and ranks.rank and not isinstance(g, DTensor):
            continue  # replicated, so only rank 0 counts it
        part, (lo, hi) = local(g.detach()), local_row_range(g) if g.dim() else (0, 1)
        part = torch.view_as_real(part.resolve_conj()) if part.is_complex() else part
        if part.numel():
            matrix = part.to(torch.promote_types(part.dtype, min_dtype)).contiguous().view(hi - lo, -1)
            into[lo:hi] = torch.linalg.vector_norm(matrix, dim=1) if matrix.is_cpu else folded_row_norms(matrix)
    rows = rows.cpu()  # a single device synchronization
    if is_sharded:
        ranks.sum_(rows)
    return _fsum(rows.square_())


def folded_row_norms(matrix: Tensor) -> Tensor:
    """Return the L2 norm of each row, by repeatedly adding one half of the squared columns to the other.

    A GPU's built-in reduction chooses its order from the number of rows and their address, so its result would depend
    on the number of ranks.
    """
    squares = matrix.to(torch.promote_types(matrix.dtype, torch.float32)).square()
    while (width := squares.shape[1]) > 1:
        squares[:, : width // 2].add_(squares[:, width - width // 2 :])
        squares = squares[:, : width - width // 2]
    return squares.sum(1).sqrt_()
