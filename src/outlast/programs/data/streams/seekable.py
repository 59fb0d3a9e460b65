"""Access to a stream's batches by index, for semi-synchronous groups, which share no position in the data."""

import base64
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.programs.data.batch_contents import copy_batch
from outlast.programs.data.streams.cursor import StreamCursor
from outlast.programs.data.streams.position import StreamPosition
from outlast.programs.data.streams.reader import StreamReader
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.programs.data.streams.worker import STATE_INTERVAL
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.replay_progress import replaying


class SavedPositions:
    """A folder of positions in one stream, which any number of processes may share.

    It is only a cache: a position that is lost or damaged makes a replay longer, and changes no batch.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def add(self, at: StreamPosition) -> None:
        """Store a position, and thin out the earlier ones."""
        with suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            if at.index not in (indices := self._indices()):
                write_atomic(self._folder / str(at.index), base64.b64encode(encode_state(at.state_dict())).decode())
            for index in indices:
                if not is_kept(index, at.index):
                    (self._folder / str(index)).unlink(missing_ok=True)

    def latest(self, limit: int) -> StreamPosition:
        """Return the last position whose index is at most `limit`, which may be the stream's start."""
        for index in sorted((index for index in self._indices() if index <= limit), reverse=True):
            with suppress(OSError, ValueError, zlib.error):
                encoded = base64.b64decode((self._folder / str(index)).read_bytes())
                return StreamPosition.from_state_dict(decode_state(encoded))
        return StreamPosition()

    def _indices(self) -> list[int]:
        try:
            return [int(path.name) for path in self._folder.iterdir() if path.name.isdecimal()]
        except OSError:
            return []


def is_kept(index: int, newest: int) -> bool:
    """Return whether to keep a position. Gaps grow with age, so a replay is no longer than the rollback before it."""
    ordinal = index // STATE_INTERVAL
    return newest // STATE_INTERVAL - ordinal < 4 * (ordinal & -ordinal)


class SeekableStream:
    """The batches of a stream's first epoch by index. Reading in roughly ascending order is cheap.

    Args:
        reader: Makes the passes over the stream.
        saved: Receives positions, and provides them after a restart or a jump.
        window: How many of the latest batches can be read again without a rewind.
        max_skip: The longest distance that is simply read through. A longer one is a replay.
    """

    def __init__(self, reader: StreamReader, saved: SavedPositions, window: int, max_skip: int) -> None:
        self._cursor = StreamCursor(reader)
        self._saved = saved
        self._window = window
        self._max_skip = max_skip
        self._at = StreamPosition()

    def read(self, index: int) -> Any | None:
        """Return a copy of a batch, or None if the stream ends before it."""
        start = max(0, index + 1 - self._window)
        if index < self._at.index:
            self._at = self._saved.latest(start)
        elif start - self._at.index > self._max_skip:
            self._at = max(self._at, self._saved.latest(start), key=lambda at: at.index)
        distance = start - self._at.index
        with replaying(distance if distance > self._max_skip else 0) as advance:
            while self._at.index < start:
                if not (entries := self._cursor.look(self._at, 1)):
                    return None
                self._at = self._at.after(entries[0].hash, entries[0].snapshot)
                if entries[0].snapshot is not None and len(self._at.snapshots) > 1:
                    self._saved.add(self._at)
                if distance > self._max_skip:
                    advance()
        entries = self._cursor.look(self._at, count := index + 1 - self._at.index)
        return copy_batch(entries[-1].batch) if len(entries) == count else None

    def close(self) -> None:
        """End the current pass."""
        self._cursor.close()
