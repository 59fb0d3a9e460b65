"""JSON descriptions of the tensors in a training state, from which another process allocates matching tensors."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.distributed import tensor as dtensor
from torch.distributed.tensor import DTensor, Replicate, Shard

from outlast.core.checkpoint.serialization import memory_of
from outlast.core.gradients.numerics.tensor_hash import dtype_named
from outlast.core.parallel.devices import gpu_offset

Spec = Mapping[str, Any]
"""JSON that describes a tensor by `name`, `dtype` and `shape`, and optionally:

- `stride`, and `device`: the device type, with `gpu`: its `gpu_offset`, unless that is 0.
- `shards`: for a DTensor, the sharded dimension for each mesh dimension, or None. `mesh`: their names.
- `view`: for tensors that share a storage, the first one's name, this one's offset, and the storage's size in bytes.
- `aliases`: the tensor's other names.
- `in_place`: whether the tensor still had its initial storage.
"""


def describe(tensors: Mapping[str, Tensor], initial_storages: Mapping[str, int]) -> list[dict[str, Any]]:
    """Return a JSON description of each distinct tensor, from which another process can allocate one like it.

    A tensor with several names is described once, under the first.
    """
    specs = dict[tuple[Any, ...], dict[str, Any]]()
    for name, t in tensors.items():
        memory = memory_of(t)
        if memory in specs:
            specs[memory].setdefault("aliases", []).append(name)
            continue
        spec = {"name": name, "dtype": str(t.dtype), "shape": [*t.shape], "stride": [*t.stride()]}
        specs[memory] = spec | {"device": t.device.type, "in_place": initial_storages.get(name) == memory[0]}
        if offset := gpu_offset(t.device):
            specs[memory]["gpu"] = offset
        if isinstance(t, DTensor):
            specs[memory]["shards"] = _shards(t)
            specs[memory]["mesh"] = _mesh_names(t)
    users = Counter(memory[0] for memory in specs)
    first = dict[int, str]()
    for (storage, offset, *_), spec in specs.items():
        if users[storage] > 1 and "shards" not in spec:
            num_bytes = tensors[spec["name"]].untyped_storage().nbytes()
            spec["view"] = [first.setdefault(storage, spec["name"]), offset, num_bytes]
    return list(specs.values())


def _shards(t: DTensor) -> list[int | None]:
    return [getattr(placement, "dim", None) for placement in t.placements]


def _mesh_names(t: DTensor) -> list[str]:
    return [*(t.device_mesh.mesh_dim_names or ())]


def matches(t: Tensor, spec: Spec) -> bool:
    """Return whether a tensor has the dtype and shape that a JSON tensor description (`spec`) gives."""
    return str(t.dtype) == spec["dtype"] and [*t.shape] == spec["shape"]


def _similarity(p: DTensor, spec: Spec) -> tuple[bool, bool]:
    return _mesh_names(p) == spec.get("mesh"), _shards(p) == spec.get("shards")


class Allocator:
    """Allocates uninitialized tensors from JSON descriptions, reproducing their sharding and shared storage.

    Args:
        parameters: The model's parameters, whose meshes and placements are used for DTensors.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._layouts = list({(p.device_mesh, p.placements): p for p in parameters if isinstance(p, DTensor)}.values())
        self._storages: dict[str, torch.UntypedStorage] = {}

    def reuse(self, t: Tensor, spec: Spec) -> Tensor:
        """Return the existing tensor `t` instead of allocating one for the description `spec`.

        If the described tensor shared its storage, the views that are allocated later share that of `t`.
        """
        if "view" in spec and not isinstance(t, DTensor):
            first, *position = spec["view"]
            if position == [t.storage_offset(), t.untyped_storage().nbytes()]:
                self._storages.setdefault(first, t.untyped_storage())
        return t

    def allocate(
        self, spec: Spec, device: torch.device, owner: Tensor | None = None, replicated: bool = False
    ) -> Tensor:
        """Allocate an uninitialized tensor with the dtype, shape and layout that the description `spec` gives.

        A DTensor goes on the mesh of the parameter `owner`, if given. With `replicated` and a sharded model, the
        result is a DTensor even if the described tensor wasn't one.
        """
        dtype = dtype_named(spec["dtype"])
        shape = spec["shape"]
        if self._layouts and ("shards" in spec or replicated):
            like = owner if isinstance(owner, DTensor) else max(self._layouts, key=lambda p: _similarity(p, spec))
            shards = ([None] * like.device_mesh.ndim + spec.get("shards", []))[-like.device_mesh.ndim :]
            placements = [Replicate() if dim is None else Shard(dim) for dim in shards]
            placements = like.placements if shards == _shards(like) else placements  # FSDP2 over TP is strided
            return dtensor.empty(shape, dtype=dtype, device_mesh=like.device_mesh, placements=placements)
        if "view" in spec:
            first, offset, num_bytes = spec["view"]
            if first not in self._storages:
                self._storages[first] = torch.zeros(num_bytes, dtype=torch.uint8, device=device).untyped_storage()
            storage = self._storages[first]
            return torch.empty(0, dtype=dtype, device=storage.device).set_(storage, offset, shape, spec["stride"])
        if "stride" in spec:
            return torch.empty_strided(shape, spec["stride"], dtype=dtype, device=device)
        return torch.empty(shape, dtype=dtype, device=device)
