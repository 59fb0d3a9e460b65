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

from outlast.core.engine.engine import Engine
from outlast.core.gradients.numerics.tensor_hash import tensor_from_bytes
from outlast.core.semisync import exact_values
from outlast.core.semisync.average import decode_mean
from outlast.core.semisync.fragment_sync import FragmentMean
from outlast.core.semisync.outer_state import OuterState, OuterUpdate
from outlast.core.semisync.strategy import SemiSync
from outlast.errors import StorageError


class UpdateReplay:
    """Packs outer updates for the groups that have missed them, and applies those that this group has missed."""

    def __init__(self, engine: Engine, sync: SemiSync) -> None:
        self._engine = engine
        self._sync = sync

    def pack_update(self, mean: FragmentMean, gathers: bool) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and metadata from which a group that has missed a round restores its mean.

        A rejoining group catches up only if an update crosses the link faster than its peers make the next one. So it
        is sent as the groups' compressed pseudo-gradients whenever those are smaller than their float32 mean.

        If `gathers` is set, rank 0 gets the unsharded mean, and all ranks must call this.
        """
        outer = self._sync.outer
        metadata: dict[str, Any] = {"weights": [weight for weight in mean.verdict.weights if weight]}
        if not metadata["weights"]:
            return {}, metadata
        if gathers or not mean.encoded:
            tensors = {"mean": outer.gather(self._sync.fragment, mean.flat) if gathers else mean.flat}
        else:
            tensors = {f"{i}.{j}": part for i, (_, parts) in enumerate(mean.encoded) for j, part in enumerate(parts)}
            metadata["chunks"] = [numel for numel, _ in mean.encoded]
        if values := outer.gather_values(mean.values) if gathers else mean.values:
            tensors["values"] = tensor_from_bytes(exact_values.serialize(values))
        return tensors, metadata

    def replay_metadata(self) -> dict[str, Any]:
        """Return the state after the round that was just committed, for a group that replays that round."""
        result = {"result": self._sync.outer.hash(), "exact_values": True}
        return {**self._engine.coordinator.metadata(), **self._sync.metadata(), **result}

    def can_replay(self, metadata: Mapping[str, Any]) -> bool:
        """Return whether a logged round fits the outer state. Up to version 0.3, its mean included all tensors."""
        return "exact_values" in metadata or not self._sync.outer.has_exact_values

    def replay(self, tensors: Mapping[str, Tensor], metadata: Mapping[str, Any], scatters: bool) -> None:
        """Apply the next round's outer update, which the peers committed without this group.

        Args:
            tensors: From a peer's `pack_update`.
            metadata: From that, and from its `replay_metadata`.
            scatters: Whether only rank 0 has the tensors, which are unsharded.

        Raises:
            StorageError: The update gives other weights here than on the peer.
        """
        self._engine.discard()
        if metadata["weights"] and not self._sync.skips_outer_step:
            self._sync.outer.apply_update(self._unpack_update(tensors, metadata, scatters))
        self._sync.load_metadata({**metadata, **self._sync.clock_metadata()})  # the loop's schedulers haven't advanced
        if self._sync.has_ended_early:
            self._engine.end_run()
        self._engine.coordinator.load_metadata(metadata)
        self._engine.workload.on_replayed_round()
        if self._sync.outer.hash() != metadata["result"]:
            raise StorageError(
                f"round {self._sync.round}: replaying a missed update gave this group different weights than its peer; "
                "if this recurs after the restart, test the hardware with `outlast check`"
            )

    def _unpack_update(self, tensors: Mapping[str, Tensor], metadata: Mapping[str, Any], scatters: bool) -> OuterUpdate:
        outer = self._sync.outer
        fragment = self._sync.fragment
        mean = None
        values = {}
        if not scatters or self._engine.ranks.rank == 0:
            mean, values = unpack_update(outer, fragment, tensors, metadata, is_gathered=scatters)
        if scatters:
            mean = outer.scatter(fragment, mean)
            values = outer.scatter_values(values)
        assert mean is not None
        return OuterUpdate(fragment, self._sync.round, mean, values)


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
