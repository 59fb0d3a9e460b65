"""L2 norms of gradients, bitwise identical for any number of threads and ranks."""

# pyright: reportPrivateImportUsage=false

import math
from collections import defaultdict
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.gradients.numerics.flat_gradients import stacked
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import local

_ROW = 4096
_BLOCK = 1 << 26
"""The most elements of a matrix that are converted and squared at once."""


def sum_of_squares(flat: Tensor) -> float:
    """Return the sum of squares of a flat float32 tensor, bitwise identical for any number of threads.

    A plain reduction splits the elements among threads, so its rounding depends on their number. Here each fixed-length
    row is summed by one thread, and the few row sums are added in float64.
    """
    aligned = flat.numel() // _ROW * _ROW
    rows = [flat[:aligned].view(-1, _ROW), *([flat[aligned:].view(1, -1)] if aligned < flat.numel() else [])]
    for dtype in (None, torch.float64):
        norms = [torch.linalg.vector_norm(part, dim=1, dtype=dtype).double() for part in rows]
        total = _fsum(_exact_terms(torch.cat(norms).square()))
        if _SMALLEST_SQUARE < total < math.inf:
            break
    return total


_SMALLEST_SQUARE = 1e-26
"""A sum of float32 squares below this may have lost terms to underflow."""


_FSUM_BLOCK = 1 << 16
_HALF_BITS = 26


def _exact_terms(values: Tensor) -> list[float]:
    """Return a few numbers with the same exact sum as many non-negative float64 values.

    Each value is split into two halves of its significand. Halves with the same exponent add up without rounding.
    """
    terms = list[float]()
    for block in values.cpu().split(_FSUM_BLOCK):
        bits = block.numpy().view(np.int64)
        if len(bits) < 256 or not np.isfinite(block.numpy()).all():
            terms += block.tolist()
            continue
        exponents = bits >> 52 & 0x7FF
        high = (bits >> _HALF_BITS << _HALF_BITS).view(np.float64)
        for half in (high, block.numpy() - high):
            sums = np.bincount(exponents, half)
            terms += sums[sums != 0].tolist()
    return terms


def _fsum(terms: Sequence[float]) -> float:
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
    dense = [g if g.layout is torch.strided else g.to_sparse_coo().coalesce().values() for g in grads]
    is_sharded = any(isinstance(g, DTensor) for g in dense)
    if is_sharded:  # only rank 0 counts the replicated ones
        dense = [local(g.detach()) for g in dense if isinstance(g, DTensor) or not ranks.rank]
    for min_dtype in (torch.float32, torch.float64):
        terms = _squared_row_norms(dense, min_dtype)
        total = _fsum([term for each in ranks.all(_shortened(terms)) for term in each] if is_sharded else terms)
        if _SMALLEST_SQUARE < total < math.inf:
            break
    return total**0.5


def _shortened(terms: list[float]) -> list[float]:
    """Return the rounded sum of some numbers, followed by what each rounding has lost."""
    result = [_fsum(terms)]
    while 0 < abs(result[-1]) < math.inf:
        result.append(_fsum(terms + [-term for term in result]))
    return result


@torch.no_grad()
def _squared_row_norms(grads: Sequence[Tensor], min_dtype: torch.dtype) -> list[float]:
    """Return numbers whose exact sum is that of the squared norms of all rows. Wait once for each GPU."""
    norms = dict[torch.device, list[Tensor]]()
    for indices, batch in stacked(grads):
        if not batch.numel():
            continue
        batch = torch.view_as_real(batch.resolve_conj()) if batch.is_complex() else batch
        rows = batch.reshape(len(indices) * math.prod(grads[indices[0]].shape[:1]), -1)
        for block in rows.split(max(1, _BLOCK // rows.shape[1])) if rows.numel() > _BLOCK else [rows]:
            matrix = block.to(torch.promote_types(block.dtype, min_dtype)).contiguous()
            found = torch.linalg.vector_norm(matrix, dim=1) if matrix.is_cpu else folded_row_norms(matrix)
            norms.setdefault(matrix.device, []).append(found)
    return [term for each in norms.values() for term in _exact_terms(torch.cat(each).cpu().double().square_())]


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


def norm_by_tensors(grads: Sequence[Tensor], ranks: Ranks) -> float:
    """Return the global L2 norm of gradients with torch's batched kernel. Its rounding depends on their sharding."""
    layout = ranks.layout
    counted = [g for g in grads if (layout.is_primary(g) if layout else isinstance(g, DTensor) or ranks.rank == 0)]
    by_kind = defaultdict[tuple[torch.device, torch.dtype], list[Tensor]](list)
    with torch.no_grad():
        for part in map(local, counted):
            part = part if part.layout is torch.strided else part.to_sparse_coo().coalesce().values()
            by_kind[part.device, torch.promote_types(part.dtype, torch.float32)].append(part)
        norms = [torch.stack(torch._foreach_norm(parts, 2, dtype)).tolist() for (_, dtype), parts in by_kind.items()]
    norm = math.hypot(*ranks.all(math.hypot(*(norm for each in norms for norm in each))))
    return norm if _SMALLEST_SQUARE**0.5 < norm < math.inf else norm_by_rows(grads, ranks)
