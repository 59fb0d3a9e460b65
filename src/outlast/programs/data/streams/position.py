"""A position in a stream, with all that a new process needs to reach it and to verify that it has."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import xxhash
from torch import Tensor

from outlast.core.gradients.numerics.tensor_hash import tensor_from_bytes
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.programs.data.streams.worker import WorkerState


class Snapshot(NamedTuple):
    """The workers' states at one position, and that position's `epoch`, `num_batches` and `hash`."""

    epoch: int
    num_batches: int
    hash: int
    workers: list[WorkerState]

    def encode(self) -> Tensor:
        """Return the snapshot as bytes in a tensor, which costs nothing to capture after each step."""
        return tensor_from_bytes(encode_state([*self[:3], [list(worker) for worker in self.workers]]))

    @classmethod
    def decode(cls, encoded: Tensor) -> "Snapshot":
        """Rebuild the snapshot that `encode` returned."""
        epoch, num_batches, chain, workers = decode_state(encoded.cpu().numpy().tobytes())
        return cls(epoch, num_batches, chain, [WorkerState(*worker) for worker in workers])


@dataclass(frozen=True)
class StreamPosition:
    """The point after some batches of an epoch.

    Attributes:
        epoch: The epoch.
        index: The number of the epoch's batches that were used.
        hash: A hash chain over those batches.
        snapshots: The last two encoded snapshots. The older is restored, and the batches since then verify it.
        carried: The earlier epochs that changed the dataset, each with how often a batch was requested in it.
        requests: The same for this epoch so far, or 0 if it is known not to change the dataset.
        first_hash: The hash of the run's first batch if the stream wraps persistent workers, or else 0.
    """

    epoch: int = 0
    index: int = 0
    hash: int = 0
    snapshots: tuple[Tensor, ...] = ()
    carried: tuple[tuple[int, int], ...] = ()
    requests: int = 0
    first_hash: int = 0

    def after(self, batch_hash: int, snapshot: Tensor | None) -> "StreamPosition":
        """Return the position after one more batch, given its hash and any snapshot from just before it."""
        snapshots = self.snapshots if snapshot is None else (*self.snapshots[-1:], snapshot)
        return replace(self, index=self.index + 1, hash=extend_hash(self.hash, batch_hash), snapshots=snapshots)

    def epoch_start(self, epoch: int) -> "StreamPosition":
        """Return the start of any epoch. For a later one, this position must be where the current epoch was left."""
        carried = (*self.carried, (self.epoch, self.requests)) if self.requests else self.carried
        return replace(
            self, epoch=epoch, index=0, hash=0, requests=0, carried=tuple(c for c in carried if c[0] < epoch)
        )

    def snapshot(self) -> Snapshot | None:
        """Return the snapshot from which to reach this position, if there is one that can be verified."""
        if len(self.snapshots) < 2 or not self.index:
            return None
        snapshot = Snapshot.decode(self.snapshots[0])
        if snapshot.epoch == self.epoch:
            return snapshot if snapshot.num_batches < self.index else None
        return snapshot if snapshot.epoch in dict(self.carried) else None

    def state_dict(self) -> dict[str, Any]:
        """Return the position as plain values and tensors."""
        return {name: value for name, value in vars(self).items() if value or name != "first_hash"}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> "StreamPosition":
        """Rebuild a position. Its tensors are copied, because they may be receive buffers."""
        snapshots = tuple(t.clone() for t in state["snapshots"])
        carried = tuple(map(tuple, state["carried"]))
        counters = {name: state[name] for name in ("epoch", "index", "hash", "requests")}
        return cls(**counters, snapshots=snapshots, carried=carried, first_hash=state.get("first_hash", 0))


def extend_hash(chain: int, batch_hash: int) -> int:
    """Return a hash chain with one more batch."""
    return xxhash.xxh3_64_intdigest(batch_hash.to_bytes(8, "little"), chain) >> 1
