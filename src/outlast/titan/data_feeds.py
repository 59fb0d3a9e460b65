"""A rank's microbatches by number, in synchronous and in semi-synchronous training."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from outlast.programs.data.batch_loading import identity
from outlast.programs.data.streams.position import StreamPosition
from outlast.programs.data.streams.reader import StreamReader
from outlast.programs.data.streams.seekable import SavedPositions, SeekableStream
from outlast.programs.data.streams.sharded_source import ShardedSource
from outlast.programs.data.streams.source import StreamedSource
from outlast.programs.data.streams.worker import STATE_INTERVAL
from outlast.titan.data_layout import RoundLayout

MAX_OPEN_SHARDS = 4
"""How many loaders a semi-synchronous rank keeps. While a group is missing, the others take turns on all shards."""


class StepFeed:
    """Gives each synchronous step the next microbatches of every shard.

    Args:
        readers: Read this rank's part of each shard.
        microbatches: The number of microbatches in a step, a multiple of the number of shards.
        is_endless: Whether the shards are known never to end.
    """

    def __init__(self, readers: Sequence[StreamReader], microbatches: int, is_endless: bool) -> None:
        self._microbatches = microbatches
        self._shards = len(readers)
        self._source: StreamedSource | ShardedSource
        if len(readers) == 1:
            self._source = StreamedSource(readers[0], lambda: None, identity, identity)
        else:
            self._source = ShardedSource(readers, identity, identity, "never" if is_endless else "first")
        self._index = 0

    def has_step(self) -> bool:
        """Return whether this rank has data for an entire step. That may read it."""
        return self._source.available(0, self._index, self._microbatches) == self._microbatches

    def read(self, number: int, record: dict[str, Any]) -> list[Any]:
        """Return a microbatch of the current step, after `has_step`. `record` gets what the other groups must know."""
        return self._source.read(0, self._index + self._offset(number % self._microbatches), record)

    def commit(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Move past the current step, given the records of its microbatches."""
        ordered = [records[slot] for slot in sorted(range(self._microbatches), key=self._offset)]
        self._source.commit(0, self._index + self._microbatches, ordered)
        self._index += self._microbatches

    def position(self) -> StreamPosition:
        """Return the position of the only shard."""
        return StreamPosition.from_state_dict(self._source.state_dict())

    def state_dict(self) -> dict[str, Any]:
        """Return the position of the next step."""
        return {"index": self._index, "source": self._source.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the position of the next step."""
        self._index = state["index"]
        self._source.load_state_dict(state["source"])

    def close(self) -> None:
        """End the passes over the shards."""
        self._source.close()

    def _offset(self, slot: int) -> int:
        """Return where a step's microbatch is among the step's items, in which the shards take turns."""
        shard, offset = divmod(slot, self._microbatches // self._shards)
        return offset * self._shards + shard


class RoundFeed:
    """Gives semi-synchronous groups any microbatch by its number.

    Args:
        readers: Read this rank's part of each shard.
        layout: Maps numbers to shards.
        microbatches: The number of microbatches in an inner step.
        folder: Where this rank keeps positions in the shards, so that a restarted group needn't read them in full.
    """

    def __init__(self, readers: Sequence[StreamReader], layout: RoundLayout, microbatches: int, folder: Path) -> None:
        self._layout = layout
        max_skip = max(layout.lease, 2 * STATE_INTERVAL)
        self._open = list[int]()  # the least recently read first
        self._streams = [
            SeekableStream(reader, SavedPositions(folder / f"shard-{shard}"), microbatches, max_skip)
            for shard, reader in enumerate(readers)
        ]

    def read(self, number: int) -> list[Any] | None:
        """Return a microbatch's batches, or None if its shard has run out."""
        shard, index = self._layout.locate(number)
        self._open = [*(other for other in self._open if other != shard), shard]
        if len(self._open) > MAX_OPEN_SHARDS:
            self._streams[self._open.pop(0)].close()
        return self._streams[shard].read(index)

    def close(self) -> None:
        """End the passes over the shards."""
        for stream in self._streams:
            stream.close()
