"""A committed round's outer update, packed for a group that has missed it.

A rejoining group catches up only if an update crosses the link faster than its peers make the next one. So the update
is sent as the groups' compressed pseudo-gradients whenever those are smaller than their float32 mean.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from outlast.parallel import Ranks
from outlast.semisync.average import decode_mean
from outlast.semisync.codec import Segments
from outlast.semisync.fragment_sync import FragmentMean
from outlast.semisync.outer_state import OuterState


def pack_update(
    outer: OuterState, fragment: int, mean: FragmentMean, gathers: bool
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the tensors and metadata from which `unpack_update` restores a fragment's mean pseudo-gradient.

    If `gathers` is set, rank 0 gets the unsharded mean, and all ranks must call this.
    """
    metadata: dict[str, Any] = {"weights": [weight for weight in mean.verdict.weights if weight]}
    if not metadata["weights"]:
        return {}, metadata
    if gathers or not mean.encoded:
        return {"mean": outer.gather(fragment, mean.values) if gathers else mean.values}, metadata
    tensors = {f"{i}.{j}": part for i, (_, parts) in enumerate(mean.encoded) for j, part in enumerate(parts)}
    return tensors, metadata | {"chunks": [numel for numel, _ in mean.encoded]}


def unpack_update(
    tensors: Mapping[str, Tensor], metadata: Mapping[str, Any], segments: Segments, ranks: Ranks
) -> Tensor:
    """Return the flat mean pseudo-gradient that `pack_update` packed, bit for bit, on the ranks' device."""
    if "chunks" not in metadata:
        return tensors["mean"].to(ranks.device)
    if not metadata["chunks"]:  # a pipeline stage may have no part in a fragment
        return torch.empty(0, device=ranks.device)
    weights = metadata["weights"]
    encoded = [
        (numel, [tensors[f"{i}.{j}"].to(ranks.device) for j in range(len(weights))])
        for i, numel in enumerate(metadata["chunks"])
    ]
    return decode_mean(encoded, weights, segments)
