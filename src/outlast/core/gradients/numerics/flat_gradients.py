"""Conversion of gradients to flat real tensors, and back to the form that autograd produces."""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import cache

import torch
from torch import Tensor

from outlast.core.parallel.shards import detached_shard, from_local_like, local

SMALL = 2048
"""The most elements of a CPU tensor for which the fixed cost of an operator outweighs a copy into a batch."""
_BUCKET = 1 << 17
_STACK = 1 << 21


def flat_size(param: Tensor) -> int:
    """Return the number of real elements in this rank's shard of a parameter."""
    return local(param).numel() * (2 if param.is_complex() else 1)


def flat_dtype(params: Sequence[Tensor]) -> torch.dtype:
    """Return the real dtype that holds the gradients of all parameters: float32, or float64 if any needs it."""
    return torch.float64 if any(p.dtype in (torch.float64, torch.complex128) for p in params) else torch.float32


def flatten_gradient(grad: Tensor) -> Tensor:
    """Return this rank's shard of a gradient as a dense real vector, in row-major order regardless of its strides."""
    part = detached_shard(grad)
    if part.layout != torch.strided:
        part = part.to_dense()
    if part.is_complex():
        part = torch.view_as_real(part.resolve_conj())
    return part.reshape(-1)


def buckets(params: Sequence[Tensor]) -> list[slice]:
    """Split parameters into consecutive buckets: small, real CPU parameters of one dtype together, all others alone."""
    result = list[slice]()
    previous = None
    num_elements = 0
    for i, p in enumerate(params):
        size = flat_size(p)
        kind = p.dtype if p.is_cpu and not p.is_complex() and 0 < size <= SMALL else None
        if kind and kind == previous and num_elements + size <= _BUCKET:
            result[-1] = slice(result[-1].start, i + 1)
            num_elements = num_elements + size
        else:
            result.append(slice(i, i + 1))
            previous = kind
            num_elements = size
    return result


def stacked(tensors: Sequence[Tensor], keys: Sequence[Hashable] = ()) -> Iterator[tuple[list[int], Tensor]]:
    """Yield stacks of bounded size of the tensors with one shape, dtype, device and key, each with their indices.

    A large tensor, or an instance of a subclass, is yielded as it is.
    """
    alike = defaultdict[Hashable, list[int]](list)
    for i, t in enumerate(tensors):
        alike[(t.shape, t.dtype, t.device, keys[i] if keys else None) if type(t) is Tensor else i].append(i)
    for indices in alike.values():
        t = tensors[indices[0]]
        size = 1 if t.is_cpu and t.numel() > 8 * SMALL else max(1, _STACK // max(t.numel(), 1024))
        for batch in (indices[start : start + size] for start in range(0, len(indices), size)):
            yield batch, torch.stack([tensors[i] for i in batch]) if len(batch) > 1 else tensors[batch[0]]


def flatten_bucket(grads: Sequence[Tensor | None], sizes: Sequence[int]) -> Tensor | None:
    """Return the concatenated flat gradients of a bucket, with zeros for missing ones, or None if all are missing."""
    if all(grad is None for grad in grads):
        return None
    if len(grads) == 1 and grads[0] is not None:
        return flatten_gradient(grads[0])
    parts = [
        _zeros(size) if g is None else g if type(g) is Tensor and g.layout is torch.strided else flatten_gradient(g)
        for g, size in zip(grads, sizes, strict=True)
    ]
    return torch.cat([part.flatten() for part in parts])


@cache
def _zeros(size: int) -> Tensor:
    return torch.zeros(size, dtype=torch.float32, device="cpu")


@torch.no_grad()
def scale_(grads: Iterable[Tensor | None], factor: float) -> None:
    """Multiply gradients by a factor, as `mul_` does. `_foreach_mul_` may round the factor to a 16-bit dtype."""
    parts = [local(grad) for grad in grads if grad is not None]
    if batched := [part for part in parts if part.dtype is torch.float32]:
        scalar = torch.tensor(factor, dtype=torch.float32, device="cpu")  # or a CPU would convert it for each part
        torch._foreach_mul_(batched, scalar)  # pyright: ignore[reportPrivateImportUsage]
    for part in (part for part in parts if part.dtype is not torch.float32):
        part.mul_(factor)


def sparse_indices(grad: Tensor) -> Tensor:
    """Return the indices that a sparse gradient specifies, int64 [sparse dimensions, count]."""
    return grad.detach().to_sparse_coo().coalesce().indices()


def shaped_like(flat: Tensor, param: Tensor) -> Tensor:
    """Return a view of a flat gradient with the shape of its parameter, sharded like it."""
    shape = local(param).shape
    return from_local_like(flat.view(*shape, 2) if param.is_complex() else flat.view(shape), param)


def empty_gradient(param: Tensor, dtype: torch.dtype) -> Tensor:
    """Return an uninitialized real tensor for this rank's shard of a gradient, with the shape of `shaped_like`."""
    shard = local(param)
    return torch.empty((*shard.shape, 2) if shard.is_complex() else shard.shape, dtype=dtype, device=shard.device)


def gradient_of(param: Tensor, mean: Tensor, indices: Sequence[Tensor] = ()) -> Tensor:
    """Return a gradient with the parameter's dtype, device and strides, without a copy if `mean` already has them.

    Args:
        param: The parameter.
        mean: The mean gradient, as returned by `shaped_like`.
        indices: The sparse indices of each microbatch, if all gradients were sparse. The result is then sparse too.
    """
    if param.is_complex():
        mean = torch.complex(mean[..., 0], mean[..., 1])
    if indices:
        where = torch.cat(list(indices), dim=1).unique(dim=1).to(mean.device)
        values = mean[tuple(where)].to(param.dtype)
        grad = torch.sparse_coo_tensor(
            where, values, param.shape, device=param.device, is_coalesced=True, check_invariants=False
        )
        return grad if param.layout != torch.sparse_csr else grad.to_sparse_csr()
    dtype = getattr(param, "grad_dtype", None) or param.dtype
    if mean.stride() == param.stride():
        return mean if mean.dtype is dtype and mean.is_cpu and param.is_cpu else mean.to(param.device, dtype)
    return torch.empty_like(param, dtype=dtype, requires_grad=False).copy_(mean)


def view_like(memory: Tensor, like: Tensor) -> Tensor | None:
    """Return a view of flat memory with the dtype, shape, strides and sharding of `like`, or None if there is none."""
    part = detached_shard(like)
    if part.layout is not torch.strided or part.is_complex() or part.device != memory.device:
        return None
    if not 0 < part.nbytes <= memory.nbytes or part.itemsize > memory.itemsize:
        return None
    strides = part.stride() if part.is_contiguous() else torch.empty_like(part, device="meta").stride()
    return from_local_like(memory.view(part.dtype).as_strided(part.shape, strides), like)
