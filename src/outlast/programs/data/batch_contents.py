"""Copies and hashes of batches, which may be any nesting of containers, objects, tensors and arrays."""

import copy
import dataclasses
import math
import types
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np
import torch
import xxhash
from torch import Tensor

from outlast.core.gradients.numerics.tensor_hash import tensor_bytes

_SCALARS = (bool, int, float, complex, str, bytes, type(None))
_CODE = (type, types.ModuleType, types.FunctionType, types.MethodType)
_MAX_COUNTED_LEAVES = 1000
_ROUNDED_ELEMENTS = 64
_ROUNDED_LEVELS = 8


def tensors_in(batch: Any) -> list[Tensor]:
    """Return all tensors of a batch."""
    return [leaf for leaf in _leaves(batch, set()) if isinstance(leaf, Tensor)]


def count_elements(batch: Any) -> int:
    """Return the number of elements in a batch's tensors and arrays. Of a very large structure, only a part counts."""
    leaves = islice(_leaves(batch, set()), _MAX_COUNTED_LEAVES)
    arrays = (leaf for leaf in leaves if isinstance(leaf, Tensor | np.ndarray))
    return sum(array.numel() if isinstance(array, Tensor) else array.size for array in arrays)


def copy_batch(batch: Any) -> Any:
    """Return a copy of a batch that the script may change in place, or the batch itself if it can't be copied."""
    # deepcopy alone would copy the entire storage of a tensor that is a slice of the dataset.
    memo = {id(t): t.detach().clone().requires_grad_(t.requires_grad) for t in tensors_in(batch)}
    try:
        return copy.deepcopy(batch, memo)
    except (TypeError, RuntimeError):
        return batch


def hash_batch(batch: Any) -> int:
    """Return a 63-bit hash of a batch's values that is the same in every process."""
    h = xxhash.xxh3_64()
    for leaf in _plain_leaves(batch):
        if isinstance(leaf, Tensor):
            h.update(f"{leaf.dtype}".encode())
            for part in leaf.unbind() if leaf.is_nested else [leaf]:
                h.update(f"{tuple(part.shape)}".encode())
                h.update(_tensor_bytes(part))
        elif isinstance(leaf, np.ndarray | np.generic):
            h.update(f"{leaf.dtype}{leaf.shape}".encode() + leaf.tobytes())
        else:
            h.update(leaf if isinstance(leaf, bytes) else ascii(leaf).encode())
    return h.intdigest() >> 1


def hash_without_rounding(batch: Any) -> str:
    """Return a hash of a batch that is the same on another host, which may round otherwise and have other paths."""
    return f"{hash_batch([*map(_without_rounding, _plain_leaves(batch))]):x}"


def hash_on_host(batch: Any) -> str:
    """Like `hash_without_rounding`, but omit the tensors on a GPU, for which the host would have to wait."""
    leaves = (leaf for leaf in _plain_leaves(batch) if not isinstance(leaf, Tensor) or leaf.is_cpu)
    return f"{hash_batch([*map(_without_rounding, leaves)]):x}"


def _without_rounding(leaf: Any) -> Any:
    match leaf:
        case Tensor() if leaf.is_nested:
            return [*map(_without_rounding, leaf.unbind())]
        case Tensor() if leaf.is_floating_point() or leaf.is_complex():
            values = leaf if leaf.layout == torch.strided else leaf.to_sparse_coo().coalesce().values()
            return [[*leaf.shape], coarse_sample(values.real)]
        case np.ndarray() | np.generic() if leaf.dtype.kind in "fc":
            return _without_rounding(torch.tensor(leaf.real.astype(np.float64), device="cpu"))
        case float():
            return f"{leaf:.3g}"
        case str():
            return leaf.rpartition("/")[2]
        case list():
            return [*map(_without_rounding, leaf)]
    return leaf


def coarse_sample(tensor: Tensor) -> str:
    """Return a few evenly spaced elements, in steps so large that a difference in rounding very rarely changes one."""
    flat = tensor.detach().flatten()
    sample = flat[:: len(flat) // _ROUNDED_ELEMENTS + 1].cpu().double().nan_to_num(0.0, 0.0, 0.0)
    if not sample.any():
        return ""
    step = 2.0 ** round(math.log2(sample.abs().max().item())) / _ROUNDED_LEVELS
    return repr([step, (sample / step).round().long().tolist()])


def _tensor_bytes(t: Tensor) -> memoryview:
    if t.layout != torch.strided:
        t = t.to_sparse_coo().coalesce().values()
    is_plain = t.is_cpu and not (t.requires_grad or t.is_conj() or t.is_neg())  # which saves four operator calls
    return tensor_bytes(t if is_plain else t.detach().cpu().resolve_conj().resolve_neg())


def _plain_leaves(batch: Any) -> Iterator[Any]:
    """Yield a batch's leaves, with ordinary tensors in place of subclasses, whose methods may refuse to be sliced."""
    for leaf in _leaves(batch, set()):
        if type(leaf) is not Tensor and isinstance(leaf, Tensor):
            with torch._C.DisableTorchFunctionSubclass():
                leaf = leaf.detach()
        yield leaf


def _leaves(value: Any, parents: set[int]) -> Iterator[Any]:
    """Yield the tensors, arrays and plain values in a batch, in an order that is the same in every process."""
    if isinstance(value, (Tensor, np.generic, *_SCALARS)) or (
        isinstance(value, np.ndarray) and not value.dtype.hasobject
    ):
        yield value
    elif isinstance(value, list | tuple) and set(map(type, value)).issubset(_SCALARS):
        yield list(value)  # token ids, without a call for each
    elif id(value) not in parents and not isinstance(value, _CODE):
        parents.add(id(value))
        for part in _parts(value):
            yield from _leaves(part, parents)
        parents.remove(id(value))


def _parts(value: Any) -> list[Any]:
    if isinstance(value, Mapping):  # the order of keys may come from a set, and so differ between processes
        return [part for key in sorted(value, key=str) for part in (key, value[key])]
    if isinstance(value, list | tuple):
        return [len(value), *value]
    if isinstance(value, set | frozenset):
        return sorted(map(hash_batch, value))
    if isinstance(value, np.ndarray):
        return value.ravel().tolist()
    if callable(getattr(type(value), "tobytes", None)):  # a PIL image, an array.array
        return [value.tobytes()]
    if callable(getattr(type(value), "to_pylist", None)):  # an Arrow table
        return value.to_pylist()
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return [getattr(value, "__dict__", None)]
