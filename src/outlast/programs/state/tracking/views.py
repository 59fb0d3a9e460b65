"""Tensors and arrays that share memory, such as a slice, the result of `detach()` or that of `numpy()`."""

import bisect
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.gradients.numerics.tensor_hash import dtype_named
from outlast.programs.state.tracking.snapshot import is_readable


def by_allocation(values: Iterable[Any]) -> dict[Any, list[Any]]:
    """Return the tensors and arrays among some objects, grouped by the memory that they are part of."""
    groups = defaultdict[Any, list[Any]](list)
    for value in values:
        if issubclass(type(value), Tensor | np.ndarray) and (allocation := _allocation(value)):
            groups[allocation].append(value)
    return groups


class SharedMemory:
    """Finds out which new tensors and arrays must be stored as views of others.

    Args:
        known: The result of `by_allocation` for the objects that every process has.

    Attributes:
        owners: For each allocation in which new values overlap, the value that spans them. After one is found, the
            values must be passed to `base_of` again.
    """

    def __init__(self, known: Mapping[Any, list[Any]]) -> None:
        self._known = known
        self._copied = defaultdict(list)
        self.owners = dict[Any, Any]()

    def base_of(self, value: Any) -> tuple[Any, list[Any] | None] | None:
        """Return what a value overlaps, and the arguments for `make_view` if it lies within that. None for a copy."""
        if 0 in value.shape or not (allocation := _allocation(value)):
            return None
        owner = self.owners.get(allocation)
        if owner is value:
            return None
        if owner is not None:
            return owner, _layout(value, owner, is_copied=True)
        copied = self._copied[allocation]
        if not copied and not self._known.get(allocation):
            copied.append(value)
            return None
        (low, high) = _extent(value)
        known = [base for base in self._known.get(allocation, ()) if _overlaps(base, low, high)]
        if known:
            return max(((base, _layout(value, base)) for base in known), key=lambda pair: pair[1] is not None)
        index = bisect.bisect_left(copied, high, key=lambda each: _extent(each)[0])
        if not index or not _overlaps(base := copied[index - 1], low, high):
            copied.insert(index, value)
        elif base is not value:
            if (layout := _layout(value, base, is_copied=True)) is not None:
                return base, layout
            if isinstance(owner := _owner(value), Tensor):
                owner = owner.new_empty(0, dtype=torch.uint8).set_(owner.untyped_storage())
            self.owners[allocation] = owner
        return None


def make_view(base: Any, *layout: Any) -> Any:
    """Return a tensor or array in the memory of `base`. The layout's offset and strides are in bytes."""
    if not layout:
        return base.detach()
    (low, high) = _extent(base)
    (is_tensor, dtype_name, offset, shape, strides) = layout
    tensor = base.detach() if isinstance(base, Tensor) else torch.from_numpy(base)
    flat = tensor.as_strided([(high - low) // base.itemsize], [1]).view(torch.uint8)
    if not is_tensor:
        return np.ndarray(shape, np.dtype(dtype_name).name, flat.numpy(), offset, strides)
    size = (dtype := dtype_named(dtype_name)).itemsize
    flat = flat[offset : offset + (len(flat) - offset) // size * size]
    return flat.view(dtype).as_strided(shape, [stride // size for stride in strides])


def _layout(value: Any, base: Any, is_copied: bool = False) -> list[Any] | None:
    """Return the arguments for `make_view`, if any. A copy of `base` keeps its layout only if it is contiguous."""
    (start, strides) = _address_and_strides(value)
    (low, high) = _extent(base)
    is_tensor = isinstance(value, Tensor)
    is_alias = (start, strides) == _address_and_strides(base)
    if is_tensor and is_alias and (value.dtype, value.shape) == (base.dtype, base.shape):
        return []
    if is_copied and not (base.is_contiguous() if isinstance(base, Tensor) else base.flags.c_contiguous):
        return None
    is_within = low <= _extent(value)[0] and _extent(value)[1] <= high
    return [is_tensor, str(value.dtype), start - low, value.shape, strides] if is_within else None


def _owner(value: Any) -> Any:
    base = value._base if isinstance(value, Tensor) else value.base
    return _owner(base) if isinstance(base, Tensor | np.ndarray) else value


def _allocation(value: Any) -> tuple[Any, int] | None:
    """Return the device and address of the memory that a value is part of. None unless it holds writable numbers."""
    if isinstance(value, DTensor) or not is_readable(value) or not is_readable(owner := _owner(value)):
        return None
    if isinstance(owner, Tensor):
        return None if isinstance(owner, DTensor) else (owner.device, owner.untyped_storage().data_ptr())
    return (torch.device("cpu"), owner.ctypes.data) if owner.dtype.kind in "biufc" and owner.dtype.isnative else None


def _overlaps(value: Any, low: int, high: int) -> bool:
    return (extent := _extent(value))[0] < high and low < extent[1]


def _extent(value: Any) -> tuple[int, int]:
    """Return the first address of a value's elements, and the one after the last."""
    start, strides = _address_and_strides(value)
    reach = [stride * (size - 1) for size, stride in zip(value.shape, strides, strict=True)]
    return start + sum(min(each, 0) for each in reach), start + sum(max(each, 0) for each in reach) + value.itemsize


def _address_and_strides(value: Any) -> tuple[int, list[int]]:
    if isinstance(value, Tensor):
        return value.data_ptr(), [stride * value.itemsize for stride in value.stride()]
    return value.ctypes.data, [*value.strides]
