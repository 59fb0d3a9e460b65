"""The interface through which every front end reads a loader's batches, whether it is indexed or streamed.

An *indexed* source can load any batch by its number, so it has no state. A *streamed* source can only be read in order.
It holds a position, and an older snapshot of the stream. A new process restores the snapshot and replays the batches
from there to the position, which also verifies the snapshot.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol


class ExpectedReads(NamedTuple):
    """The batches of an epoch that a process expects to read, by their indices and in order.

    Attributes:
        unread: Those of the current step.
        recurring: The batches of the current step whose counterparts it reads in each later step.
        stride: The number of batches in a step.
        are_simultaneous: Whether it needs all of them at the start of their step.
    """

    unread: Sequence[int]
    recurring: Sequence[int]
    stride: int
    are_simultaneous: bool = False


class BatchSource(Protocol):
    """The batches of a loader by epoch and index, identical on every replica group.

    In each step, every rank of every group calls `available`, then `read` for the batches that it computes, in any
    order and possibly repeatedly, then `commit`. The source is a stateful object of the run, so a loaded state moves it
    to the position of that state's last `commit`.
    """

    @property
    def length(self) -> int | None:
        """The number of batches in an epoch that the loader declares, which may be an estimate. None if it has none."""
        ...

    @property
    def is_indexed(self) -> bool:
        """Whether any batch can be read at any time. Such a source has an empty state and sends no records."""
        ...

    @property
    def has_fixed_shards(self) -> bool:
        """Whether a process has to catch up with a shard before it can read a batch that is usually another's."""
        ...

    @property
    def may_reuse_buffers(self) -> bool:
        """Whether reading a batch could overwrite an earlier one, because they aren't copies."""
        ...

    def available(self, epoch: int, start: int, limit: int) -> int:
        """Return how many batches the epoch has from index `start` on, up to `limit`.

        `start` is 0, or the `stop` of the last `commit` of that epoch.
        """
        ...

    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        """Return a batch of the current step. `record` receives what the other groups need to know of the read."""
        ...

    def prefetch(self, epoch: int, reads: ExpectedReads) -> None:
        """Have the loader's workers load these batches next. A stream ignores that, because its order is fixed."""
        ...

    def commit(self, epoch: int, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        """Mark the epoch's batches before `stop` as used, given the step's records in order of their batches."""
        ...

    def refresh(self) -> None:
        """Make a change to the dataset or the sampler take effect. Call it before an epoch's first batch."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return the position as of the last `commit`."""
        ...

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Move to a position that `state_dict` returned."""
        ...

    def close(self) -> None:
        """Stop the loader's worker processes."""
        ...
