"""A `BatchSource` over a stream, which every group reads in full."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from outlast.core.events.phase_clock import timed_as
from outlast.errors import DataError
from outlast.programs.data.batch_contents import copy_batch
from outlast.programs.data.batch_source import ExpectedReads
from outlast.programs.data.streams.cursor import REMEDY, StreamCursor
from outlast.programs.data.streams.position import StreamPosition
from outlast.programs.data.streams.reader import StreamReader

RECORD_KEY = "stream"


class StreamedSource:
    """The batches of anything that can be iterated once per epoch. See `BatchSource` for the methods.

    Loading a state doesn't move the stream: the next `available` does, after the script has called `set_epoch`.

    Args:
        reader: Makes the passes over the stream.
        length: Returns the number of batches that the loader declares.
        deliver: Pins a batch and moves it to its device.
        enter: Called with the epoch before its batches are read.
    """

    is_indexed = False
    may_reuse_buffers = False
    has_fixed_shards = False
    compared = False  # equal positions may have different snapshots; `commit` compares the batches instead

    def __init__(
        self,
        reader: StreamReader,
        length: Callable[[], int | None],
        deliver: Callable[[Any], Any],
        enter: Callable[[int], None],
    ) -> None:
        self._reader = reader
        self._cursor = StreamCursor(reader)
        self._length = length
        self._deliver = deliver
        self._enter = enter
        self._committed = self._at = StreamPosition()

    @property
    def length(self) -> int | None:
        return self._length()

    @timed_as("data")
    def available(self, epoch: int, start: int, limit: int) -> int:
        if epoch != self._at.epoch or start < self._at.index:
            self._at = self._cursor.leave(self._at, epoch)
        self._enter(epoch)
        while self._at.index < start:  # a run that begins in mid-epoch
            if not (entries := self._cursor.look(self._at, 1)):
                return 0
            self._at = self._at.after(entries[0].hash, entries[0].snapshot)
        count = len(self._cursor.look(self._at, limit))
        if self._at is self._committed and start:  # reading ahead affects a dataset that carries state over
            self._committed = self._at = replace(self._at, requests=self._cursor.requests(self._at))
        return count

    @timed_as("data")
    def read(self, epoch: int, index: int, record: dict[str, Any]) -> Any:
        entry = self._cursor.peek(epoch, index)
        assert entry, f"batch {index} of epoch {epoch} is outside the current step"
        record[RECORD_KEY] = entry.hash
        return self._deliver(copy_batch(entry.batch))

    def prefetch(self, epoch: int, reads: ExpectedReads) -> None:
        pass

    def commit(self, epoch: int, stop: int, records: Sequence[Mapping[str, Any]]) -> None:
        start = self._at.index if epoch == self._at.epoch else 0
        # A front end that trusts the length never finds the end, but the dataset may run code there.
        self.available(epoch, start, stop - start + (stop == self.length))
        at = self._at
        for entry in self._cursor.look(at, stop - start):
            if 0 <= (i := at.index - stop + len(records)) < len(records):
                check_hash(self._reader.name, at, entry.hash, records[i].get(RECORD_KEY, entry.hash))
            if self._reader.persistent_loaders and not (at.epoch or at.index):
                at = replace(at, first_hash=entry.hash)
            at = at.after(entry.hash, entry.snapshot)
        self._committed = self._at = at
        self.available(epoch, stop, 0)

    def refresh(self) -> None:
        self._cursor.refresh()

    def state_dict(self) -> dict[str, Any]:
        at = self._committed
        counters = self._cursor.counters.export([*dict(at.carried), *([at.epoch] if at.index else [])])
        return at.state_dict() | ({"counters": counters} if counters else {})

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._committed = self._at = StreamPosition.from_state_dict(state)
        self._cursor.counters.load(state.get("counters", ()))
        self._cursor.start_workers(self._at.first_hash)

    def close(self) -> None:
        self._cursor.close()


def check_hash(name: str, at: StreamPosition, own: int, used: int) -> None:
    """Raise a `DataError` if the batch after a position isn't the one that another process trained on."""
    if own != used:
        raise DataError(f"batch {at.index} of {name} in epoch {at.epoch} differs between groups or ranks: {REMEDY}")
