"""The weights of a model that is sharded without DTensors, as by FSDP1 and ZeRO 3.

Each rank stores its shards as tensors of its own, and a resume needs no more. For other readers, `state.json` says how
those form the weights: the ranks' tensors of one name are concatenated, and each weight is a view of the result.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from outlast.core.checkpoint.state_dict import SavedCheckpoint
from outlast.utils.module_wrappers import unwrapped_name

FLAT_SHARDS = "flat_shards"
"""The key of that description in `state.json`."""
_FSDP1_WRAPPED = "_fsdp_wrapped_module."


class Weight(NamedTuple):
    """An unsharded parameter, and where it is in the concatenated shards. The unit is an element."""

    name: str
    shape: Sequence[int]
    stride: Sequence[int]
    offset: int = 0


class FlatShard(NamedTuple):
    """One of the tensors that are concatenated.

    Attributes:
        tensor: This rank's.
        ranks: The ranks that have them, in order.
        size: The elements of all of them, including any padding.
        weights: The weights that they make up.
    """

    tensor: Tensor
    ranks: Sequence[int]
    size: int
    weights: Sequence[Weight]


def describe_shards(shards: Iterable[FlatShard], parameters: Mapping[str, Tensor]) -> list[Any]:
    """Return the JSON for `FLAT_SHARDS`, given the parameters by their names in the checkpoint."""
    names = {id(p): name for name, p in parameters.items()}
    by_ranks = dict[tuple[int, ...], dict[str, Any]]()
    for shard in shards:
        if id(shard.tensor) in names:
            by_ranks.setdefault(tuple(shard.ranks), {})[names[id(shard.tensor)]] = [shard.size, shard.weights]
    return [{"ranks": ranks, "tensors": tensors} for ranks, tensors in by_ranks.items()]


def with_joined_shards(saved: SavedCheckpoint, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return some of rank 0's tensors, by their own names, with the weights in place of the shards.

    A weight is omitted if a rank's shard of it is, because that hasn't changed.
    """
    stored = saved.layout()
    joined = dict(tensors)
    for group in saved.meta[FLAT_SHARDS]:
        for name, (size, weights) in group["tensors"].items():
            joined.pop(name, None)
            # Shards that happen to be equal are stored once.
            sources = [name if name in stored else f"rank{rank}/{name}" for rank in group["ranks"]]
            sources = [source for source in sources if source in stored]  # an empty one may be another's alias
            if not size or sum(math.prod(stored[source][0]) for source in sources) != size:
                continue
            parts = {
                source: torch.empty(stored[source][0], dtype=stored[source][1], device="cpu") for source in sources
            }
            saved.read_into(parts)
            flat = torch.cat([parts[source].flatten() for source in sources])
            for weight in map(Weight._make, weights):
                view = flat.as_strided(weight.shape, weight.stride, weight.offset)
                joined[weight.name] = view.clone(memory_format=torch.contiguous_format)
    return {unwrapped_name(name).replace(_FSDP1_WRAPPED, ""): t for name, t in joined.items()}
