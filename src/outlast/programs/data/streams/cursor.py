"""A window onto a stream, which moves to any position by the cheapest way that gives the recorded batches."""

from collections import deque
from collections.abc import Generator
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from outlast.errors import EXIT_FAILED, DataError
from outlast.programs.data.batch_contents import copy_batch, hash_batch
from outlast.programs.data.streams.counters import StreamCounters
from outlast.programs.data.streams.position import Snapshot, StreamPosition, extend_hash
from outlast.programs.data.streams.reader import StreamReader
from outlast.utils.messages.replay_progress import replaying

REMEDY = (
    "expected the same batches in every process; give shuffle() and the dataset's own generators a fixed seed, sort "
    "lists of files, and don't split the data by rank, because outlast divides the batches itself"
)


class RewindError(DataError):
    """A stream can't go back to an earlier position in this process. A restarted group can reach it."""

    exit_code = EXIT_FAILED


class Entry(NamedTuple):
    """A batch in the window, its hash, and the encoded snapshot from just before it, if one was taken."""

    batch: Any
    hash: int
    snapshot: Tensor | None


class StreamCursor:
    """Holds the batches of a stream that were read but aren't used yet.

    Args:
        reader: Makes the passes over the stream.

    Attributes:
        counters: The trainer's counters at each request of a batch.
    """

    def __init__(self, reader: StreamReader) -> None:
        self._reader = reader
        self.counters = StreamCounters()
        self._pass: Generator[Any] | None = None
        self._epoch = -1
        self._marked_epoch = -1
        self._index, self._hash = 0, 0  # of the window's start
        self._window = deque[Entry]()
        self._end_hash = 0
        self._has_ended = False
        self._first_hashes = dict[int, int]()
        self._check = None

    def look(self, at: StreamPosition, count: int) -> list[Entry]:
        """Return the `count` batches after a position, or fewer if the epoch ends.

        Raises:
            DataError: The batches before the position aren't those that it recorded.
        """
        if not self._seek(at):
            raise DataError(
                f"the first {at.index:,} batches of {self._reader.name} in epoch {at.epoch} differ from those that the "
                f"run trained on: {REMEDY}"
            )
        while len(self._window) < count and self._pull(keeps=True):
            pass
        return list(self._window)[:count]

    def peek(self, epoch: int, index: int) -> Entry | None:
        """Return a batch if it is in the window, without reading anything."""
        is_inside = self._pass and epoch == self._epoch and 0 <= index - self._index < len(self._window)
        return self._window[index - self._index] if is_inside else None

    def requests(self, at: StreamPosition) -> int:
        """Return the value for `StreamPosition.requests`, given the position that was last looked at."""
        # Until an epoch has ended, assume that it changes the dataset if the one before did, or if it is the first.
        is_suspect = not self._has_ended and (not at.epoch or at.epoch - 1 in dict(at.carried))
        return self._requests if self._reader.has_changed or (is_suspect and self._reader.may_change_at_end) else 0

    def leave(self, at: StreamPosition, epoch: int) -> StreamPosition:
        """Return the start of an epoch, after bringing the dataset to the state in which position `at` was left."""
        if epoch > at.epoch and (at.requests or self._is_at(at)):
            self._seek(at)  # a mismatch means only that the script has already prepared the dataset for `epoch`
            while self._requests < at.requests and self._pull(keeps=True):
                pass
            at = replace(at, requests=self._requests if self._reader.has_changed else 0)
        return at.epoch_start(epoch)

    def start_workers(self, first_hash: int) -> None:
        """Start a wrapped loader's persistent workers now, if that gives the run's first batch.

        They must copy the dataset as it was in the first epoch, and not as the script prepares it for a later one.
        """
        if first_hash and self._marked_epoch < 0:
            with suppress(Exception):  # the dataset may need the script's preparation; any other error recurs
                self.look(StreamPosition(), 1)
            if self._first_hashes.pop(0, None) != first_hash:
                self._reset()
                self._marked_epoch = -1

    def refresh(self) -> None:
        """Drop the batches that were read ahead at an epoch's start, unless another pass would give other ones."""
        if self._pass and not self._index and not self._reader.has_changed:
            self._first_hashes.pop(self._epoch, None)
            self.counters.restart(self._epoch)
            self._close_pass()
            self._pass = self._reader.read(self._epoch)  # it starts with the next request
            self._end_hash = 0

    def close(self) -> None:
        """End the current pass, and stop the worker processes."""
        self._close_pass()
        self._reader.close()
        if self._check:
            self._check.close()

    @property
    def _requests(self) -> int:
        """How often this pass has requested a batch. The request that finds the end counts, since it runs code too."""
        return self._index + len(self._window) + self._has_ended

    def _is_at(self, at: StreamPosition) -> bool:
        return self._pass is not None and (self._epoch, self._index, self._hash) == (at.epoch, at.index, at.hash)

    def _seek(self, at: StreamPosition) -> bool:
        """Move the window's start to a position. Return whether the batches before it were the recorded ones."""
        while self._epoch == at.epoch and self._index < at.index and self._window:
            self._drop()
        if self._is_at(at):
            return True
        self._mark_dataset(at)
        is_rewind = (self._epoch, self._index) > (at.epoch, at.index) or (self._epoch == at.epoch and not self._pass)
        snapshot = at.snapshot()
        if snapshot and (is_rewind or snapshot[:2] > (self._epoch, self._requests)):
            if self._try_snapshot(at, snapshot):
                return True
        else:
            self._prepare_replay(at, is_rewind)
        is_same = self._replay(at, None)
        if is_rewind and not (is_same and self._starts_as_before(at)):
            raise RewindError(
                f"{self._reader.name} gave other batches when this process read epoch {at.epoch} again: {REMEDY}"
            )
        return is_same

    def _mark_dataset(self, at: StreamPosition) -> None:
        """Remember the dataset's state before the first pass, and before each epoch if changes can't carry over."""
        is_first = self._marked_epoch < 0
        if is_first and not (at.epoch or at.index):
            self._check = self._check or self._reader.start_check()
        if is_first or (at.epoch > self._marked_epoch and not self._reader.can_carry_over):
            self._close_pass()
            self._reader.mark()
            self._marked_epoch = at.epoch

    def _try_snapshot(self, at: StreamPosition, snapshot: Snapshot) -> bool:
        """Return whether a position was reached from a snapshot. If not, warn and reset the stream for a replay."""
        try:
            if self._replay(at, snapshot):
                return True
        except Exception:  # the user's load_state_dict; any other error recurs in the replay
            pass
        self._reader.warn_of_replay("doesn't reproduce its batches")
        self._reset()
        return False

    def _prepare_replay(self, at: StreamPosition, is_rewind: bool) -> None:
        """Reset the stream or finish the current pass, if reading on from here wouldn't lead to a position."""
        carried = dict(at.carried)
        if is_rewind or (not self._pass and self._epoch in carried):
            self._reset()
        elif self._pass and self._epoch not in (at.epoch, *carried) and self._reader.has_changed:
            with replaying(None) as advance:  # for the run, the end of this pass undid the change
                while self._pull(keeps=False):
                    self._drop()
                    advance()

    def _starts_as_before(self, at: StreamPosition) -> bool:
        before = None if at.index else self._first_hashes.get(at.epoch)
        return before is None or (self._pull(keeps=True) and self._window[0].hash == before)

    def _replay(self, at: StreamPosition, snapshot: Snapshot | None) -> bool:
        """Read up to a position, from a snapshot or else from the current pass, through all epochs that matter."""
        if snapshot:
            self._open(snapshot)
        stops = {epoch: stop for epoch, stop in (*at.carried, (at.epoch, at.index)) if epoch >= self._epoch}
        total = sum(stops.values()) - (min(self._requests, stops[self._epoch]) if self._epoch in stops else 0)
        with replaying(total) as advance:
            for epoch, stop in stops.items():
                if epoch != self._epoch:
                    self._open(Snapshot(epoch, 0, 0, []))
                while self._window:
                    self._drop()
                while self._index < stop and self._pull(keeps=False):
                    self._drop()
                    advance()
        return self._is_at(at)

    def _open(self, start: Snapshot) -> None:
        self._close_pass()
        self._pass = self._reader.read(start.epoch, start.workers)
        self._epoch = start.epoch
        self._index = start.num_batches
        self._hash = start.hash
        self._end_hash = start.hash

    def _pull(self, keeps: bool) -> bool:
        """Append the next batch to the window. Return False at the end of the epoch."""
        assert self._pass
        index = self._index + len(self._window)
        with self.counters.requesting(self._epoch, index):
            item = next(self._pass, None)
        if item is None:
            self._has_ended = True
            return False
        batch, workers = item
        snapshot = Snapshot(self._epoch, index, self._end_hash, workers).encode() if workers and keeps else None
        is_shared = keeps and not self._reader.num_workers  # the dataset may reuse its memory for the next batch
        self._window.append(entry := Entry(copy_batch(batch) if is_shared else batch, hash_batch(batch), snapshot))
        self._end_hash = extend_hash(self._end_hash, entry.hash)
        if not index:
            self._first_hashes[self._epoch] = entry.hash
        return True

    def _drop(self) -> None:
        self._index += 1
        self._hash = extend_hash(self._hash, self._window.popleft().hash)

    def _close_pass(self) -> None:
        if self._pass:
            self._pass.close()
        self._pass = None
        self._has_ended = False
        self._window.clear()

    def _reset(self) -> None:
        self._close_pass()
        self._reader.reset()
        self._epoch = -1
        self._index = 0
