"""Finds tensors that should be replicated across some ranks of a mesh, but differ between them."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import xxhash
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.gradients.numerics.tensor_hash import digest_inputs
from outlast.core.parallel import Ranks
from outlast.core.parallel.mesh import MeshLayout, shard_position


def unequal_replicas(tensors: Mapping[str, Tensor], ranks: Ranks) -> list[str]:
    """Return the names of the tensors whose replicas differ, or that some ranks of this rank's stage lack.

    All ranks of a group with a mesh call this together.
    """
    assert ranks.layout is not None
    sharded = {name: t for name, t in sorted(tensors.items()) if isinstance(t, DTensor)}
    plain = {name: t for name, t in sorted(tensors.items()) if name not in sharded}
    return _compare(plain, ranks, ranks.layout) + _compare(sharded, ranks, ranks.layout)


def _compare(tensors: Mapping[str, Tensor], ranks: Ranks, layout: MeshLayout) -> list[str]:
    """Compare one hash per kind of sharding, and only if any differs, one per tensor."""
    by_tensor = dict[str, list[str]]()
    kinds = dict[Any, int]()
    by_kind = defaultdict(xxhash.xxh3_64, names=xxhash.xxh3_64(repr([*tensors]).encode()))
    contents = digest_inputs(t for t in tensors.values() if layout.has_replicas(t))
    for name, t in tensors.items():
        kind = kinds.setdefault((t.device_mesh, t.placements) if isinstance(t, DTensor) else None, len(kinds))
        content = ""
        if layout.has_replicas(t):  # zeros of two shapes or dtypes may have the same bytes
            content = f"{t.dtype} {[*t.shape]} {xxhash.xxh3_64_hexdigest(next(contents))}"
        by_tensor[name] = position, _ = [str(shard_position(t)), content]
        by_kind[f"{kind} {position}"].update(content.encode())
    summaries = ranks.all({f"{layout.stage} {key}": h.hexdigest() for key, h in by_kind.items()})
    if len({item for each in summaries for item in each.items()}) == len({key for each in summaries for key in each}):
        return []
    first = ranks.by_stage(by_tensor)[layout.stage]  # the others send only where they differ from it
    changes = ranks.all({name: own for name in first | by_tensor if (own := by_tensor.get(name)) != first.get(name)})
    in_stage = [changes[rank] for rank in layout.stage_ranks]
    return [name for name in tensors if _is_unequal([each.get(name, first.get(name)) for each in in_stage])]


def _is_unequal(parts: list[list[str] | None]) -> bool:
    """Return whether a tensor is missing on a rank, or differs between two, given each rank's position and hash."""
    found = [tuple(part) for part in parts if part]
    return len(found) < len(parts) or len(set(found)) > len({position for position, _ in found})
