"""A `BatchSource` over fixed shards, each of which is decoded only by the groups that train on it.

A group that reads a batch also reads ahead in that shard, and records what the others need to follow without decoding:
the batch's hash, any snapshot, and how far the shard is known to go.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from outlast.core.events.phase_clock import timed_as
from outlast.errors import DataError
from outlast.programs.data.batch_contents import copy_batch
from outlast.programs.data.batch_source import ExpectedReads
from outlast.programs.data.streams.cursor import REMEDY, Entry, StreamCursor
from outlast.programs.data.streams.fixed_shards import shard_order
from outlast.programs.data.streams.position import StreamPosition
from outlast.programs.data.streams.reader import StreamReader
from outlast.programs.data.streams.source import RECORD_KEY, check_hash
from outlast.programs.data.streams.worker import STATE_INTERVAL


@dataclass(frozen=True)
class _Shard:
    """A shard's position, the number of batches that it is known to have, and whether those are all."""

    at: StreamPosition
    known: int = 0
    is_complete: bool = False


class ShardedSource:
    """The interleaved batches of `outlast.shards`. See `BatchSource` for the methods.

    Args:
        readers: Make the passes over each shard.
        deliver: Pins a batch and moves it to its device.
        enter: Called with the epoch before its batches are read.
        end: Whether an epoch ends with the last shard or with the first that runs out. If shards are declared
            "never" to end, a group opens only those that it trains on.
    """

    length = None
    is_indexed = False
    may_reuse_buffers = False
    has_fixed_shards = True
    compared = False

    def __init__(
        self,
        readers: Sequence[StreamReader],
        deliver: Callable[[Any], Any],
        enter: Callable[[int], None],
        end: Literal["last", "first", "never"] = "last",
    ) -> None:
        self._cursors = [StreamCursor(reader) for reader in readers]
        self._deliver = deliver
        self._enter = enter
        self._shards = [_Shard(StreamPosition())] * len(readers)
        self._committed = list(self._shards)
        self._limit = 1
        self._end = end
        self._read_at = dict[int, int]()
        """The index at which this process last read each shard that it has open."""

    def available(self, epoch: int, start: int, limit: int) -> int:
        if epoch != self._shards[0].at.epoch or start < self._index:
            pairs = zip(self._cursors, self._shards, strict=True)
            self._shards = [_Shard(cursor.leave(shard.at, epoch)) for cursor, shard in pairs]
        self._enter(epoch)
        while self._index < start:  # a run that begins in mid-epoch
            if not self._advance([{}]):
                return 0
        self._limit = max(self._limit, limit)
        return len(self._plan(limit))

    @timed_as("data")
    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        shard, offset = self._plan(index - self._index + 1)[-1]
        batch, record[RECORD_KEY] = self._read(shard, offset)
        return self._deliver(copy_batch(batch))

    def prefetch(self, epoch: int, reads: ExpectedReads) -> None:
        pass

    def commit(self, epoch: int, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        self.available(epoch, stop - len(records), 0)
        self._advance(records)
        self._committed = list(self._shards)
        for number, index in list(self._read_at.items()):
            # By now it would restart from a snapshot anyway. A shard with several epochs may carry state over.
            if self._end != "last" and self._shards[number].at.index > index + 2 * STATE_INTERVAL + self._limit:
                self._cursors[number].close()
                del self._read_at[number]

    def refresh(self) -> None:
        if not self._index:
            self._shards = [_Shard(shard.at) for shard in self._shards]
        for cursor in self._cursors:
            cursor.refresh()

    def state_dict(self) -> dict[str, Any]:
        return {"shards": [[shard.at.state_dict(), shard.known, shard.is_complete] for shard in self._committed]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if len(state["shards"]) != len(self._cursors):
            raise DataError(
                f"outlast.shards was given {len(self._cursors)} shards, but the run has {len(state['shards'])}: "
                "expected the same number, because it determines the batches; use another directory for a new run"
            )
        self._shards = [_Shard(StreamPosition.from_state_dict(at), *extent) for at, *extent in state["shards"]]
        self._committed = list(self._shards)

    def close(self) -> None:
        for cursor in self._cursors:
            cursor.close()

    @property
    def _index(self) -> int:
        return sum(shard.at.index for shard in self._shards)

    def _plan(self, count: int) -> list[tuple[int, int]]:
        """Return where the next `count` batches are: each one's shard, and its offset from that shard's position."""
        plan = list[tuple[int, int]]()
        taken = Counter[int]()
        for index in range(self._index, self._index + count):
            order = shard_order(index, len(self._shards)) if self._end == "last" else [index % len(self._shards)]
            shard = next((s for s in order if self._end == "never" or self._has(s, taken[s])), None)
            if shard is None:
                break
            plan.append((shard, taken[shard]))
            taken[shard] += 1
        return plan

    def _look(self, number: int, count: int) -> list[Entry]:
        at = self._shards[number].at
        self._read_at[number] = at.index
        return self._cursors[number].look(at, count)

    def _has(self, number: int, offset: int) -> bool:
        """Return whether a shard has a batch at an offset from its position. Read it only if nobody has yet."""
        shard = self._shards[number]
        if shard.at.index + offset >= shard.known and not shard.is_complete:
            found = len(self._look(number, offset + 1))
            shard = self._shards[number] = _Shard(shard.at, shard.at.index + found, found <= offset)
        return shard.at.index + offset < shard.known

    def _read(self, number: int, offset: int) -> tuple[Any, dict[str, Any]]:
        """Return a shard's batch and its record."""
        at = self._shards[number].at
        cursor = self._cursors[number]
        # With "last", the next step may take all its batches from here, if other shards end.
        ahead = {"last": self._limit, "first": -(-self._limit // len(self._shards)), "never": 0}[self._end]
        count = offset + 1 + ahead
        entries = self._look(number, count)
        if len(entries) <= offset:
            raise DataError(f"shard {number} ends after {at.index + len(entries)} batches only here: {REMEDY}")
        batch, batch_hash, snapshot = entries[offset]
        record = {"hash": batch_hash, "known": at.index + len(entries), "is_complete": len(entries) < count}
        return batch, record | {"snapshot": snapshot, "requests": cursor.requests(at)}

    def _advance(self, records: Sequence[Mapping[str, Any]]) -> int:
        """Move past one batch for each record, reading it here if the record is empty. Return how many there were."""
        plan = self._plan(len(records))
        reads = [record.get(RECORD_KEY) or self._read(*place)[1] for place, record in zip(plan, records, strict=False)]
        for (number, _), read in zip(plan, reads, strict=True):
            shard = self._shards[number]
            if own := self._cursors[number].peek(shard.at.epoch, shard.at.index):
                check_hash(f"shard {number}", shard.at, own.hash, read["hash"])
            at = replace(shard.at.after(read["hash"], read["snapshot"]), requests=read["requests"])
            self._shards[number] = _Shard(at, max(shard.known, read["known"]), shard.is_complete or read["is_complete"])
        return len(plan)
