"""The form in which a lagging group receives an outer update that it has missed, from a peer or from a bucket's log.

    mean        the flat mean pseudo-gradient, unless the metadata has `chunks`
    I.J         part I of the J-th contribution: its encoded chunks, and in a bucket, then its serialized values
    values      the serialized shared values of the tensors that are exchanged by value, from a peer

The metadata has the contributions' `weights`, and as `chunks` the number of elements in each encoded chunk.
"""

from collections.abc import Mapping
from itertools import count, takewhile
from typing import Any

import torch
from torch import Tensor

from outlast.core.gradients.numerics.tensor_hash import tensor_from_bytes
from outlast.core.semisync import exact_values
from outlast.core.semisync.average import decode_mean
from outlast.core.semisync.fragment_sync import FragmentMean
from outlast.core.semisync.outer_state import OuterState


def pack_update(
    outer: OuterState, fragment: int, mean: FragmentMean, gathers: bool
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the tensors and metadata from which a group that has missed a round restores its mean.

    A rejoining group catches up only if an update crosses the link faster than its peers make the next one. So it is
    sent as the groups' compressed pseudo-gradients whenever those are smaller than their float32 mean.

    If `gathers` is set, rank 0 gets the unsharded mean, and all ranks must call this.
    """
    metadata: dict[str, Any] = {"weights": [weight for weight in mean.verdict.weights if weight]}
    if not metadata["weights"]:
        return {}, metadata
    if gathers or not mean.encoded:
        tensors = {"mean": outer.gather(fragment, mean.flat) if gathers else mean.flat}
    else:
        tensors = {f"{i}.{j}": part for i, (_, parts) in enumerate(mean.encoded) for j, part in enumerate(parts)}
        metadata["chunks"] = [numel for numel, _ in mean.encoded]
    if values := outer.gather_values(mean.values) if gathers else mean.values:
        tensors["values"] = tensor_from_bytes(exact_values.serialize(values))
    return tensors, metadata


def unpack_update(
    outer: OuterState, fragment: int, tensors: Mapping[str, Tensor], metadata: Mapping[str, Any], is_gathered: bool
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return a round's flat mean pseudo-gradient, on the ranks' device, and its shared values, bit for bit."""
    weights = metadata["weights"]
    chunks = metadata.get("chunks")
    if chunks is None:
        mean = tensors["mean"].to(outer.device)
    elif chunks:
        encoded = [
            (numel, [tensors[f"{i}.{j}"].to(outer.device) for j in range(len(weights))])
            for i, numel in enumerate(chunks)
        ]
        mean = decode_mean(encoded, weights, outer.segments(fragment, is_gathered))
    else:  # a pipeline stage may have no part in a fragment
        mean = torch.empty(0, device=outer.device)
    if "values" in tensors:
        return mean, exact_values.deserialize(tensors["values"].numpy().tobytes())
    sent = [_serialized_values(tensors, j, len(chunks or ())) for j in range(len(weights))]
    return mean, exact_values.combine(sent, weights)


def _serialized_values(tensors: Mapping[str, Tensor], contribution: int, num_chunks: int) -> bytes:
    """Return the parts of a contribution that follow its encoded chunks."""
    names = takewhile(tensors.__contains__, (f"{i}.{contribution}" for i in count(num_chunks)))
    return b"".join(tensors[name].numpy().tobytes() for name in names)
