"""Reads new event lines in chunks and extracts single fields without parsing JSON.

Most of a run's events don't matter to the dashboard, so it can't afford `events.EventTail`, which parses all of them.
"""

import contextlib
import math
import os
from collections.abc import Iterator
from pathlib import Path

from outlast.events import MAX_TIME, iter_line_blocks


class EventChunkReader:
    """Reads the lines appended to a run's event files since the previous call."""

    def __init__(self, run_dir: Path) -> None:
        self.events_dir = run_dir / "events"
        self._offsets: dict[str, int] = {}

    def read(self) -> Iterator[tuple[str, list[bytes], float]]:
        """Yield the lines appended to the run's event files since the last call, in chunks.

        Yields:
            The file's name without its extension, complete lines in order, and the fraction of all bytes read so far.
        """
        sizes: dict[str, int] = {}
        with contextlib.suppress(OSError):  # the run hasn't started, or is being deleted
            entries = os.scandir(self.events_dir)
            sizes = {e.name: e.stat().st_size for e in entries if e.name.endswith(".jsonl") and e.is_file()}
        total = max(sum(sizes.values()), 1)
        done = sum(min(self._offsets.get(name, 0), size) for name, size in sizes.items())
        for name, size in sorted(sizes.items()):
            if self._offsets.get(name, 0) >= size:
                continue
            with contextlib.suppress(OSError):  # the next call tries again
                for lines, offset in iter_line_blocks(self.events_dir / name, self._offsets.get(name, 0)):
                    done += offset - self._offsets.get(name, 0)
                    self._offsets[name] = offset
                    yield name.removesuffix(".jsonl"), lines, min(done / total, 1.0)


def peek_kind(line: bytes) -> bytes:
    """Return the `kind` field of an event's JSON line without parsing it, or b"" if it has none."""
    offset = line.find(b'"kind":"') + 8
    return line[offset : line.find(b'"', offset)] if offset > 7 else b""


def peek_time(line: bytes) -> float:
    """Return the timestamp of an event's JSON line without parsing it, or NaN if it has none."""
    offset = line.find(b'"t":') + 4
    try:
        t = float(line[offset : line.find(b",", offset)])
    except ValueError:
        return math.nan
    return t if 0 <= t < MAX_TIME else math.nan


def peek_int(line: bytes, name: bytes) -> int:
    """Return the first field called `name` in an event line, or -1 unless it is a non-negative 64-bit integer."""
    offset = line.find(b'"%b":' % name)
    try:
        value = int(line[offset + len(name) + 3 : line.find(b",", offset)]) if offset >= 0 else -1
    except ValueError:
        return -1
    return value if 0 <= value < 2**63 else -1


def peek_string(line: bytes, name: bytes) -> bytes:
    """Return the first string field called `name` in an event line, still escaped, or b"" if there is none."""
    offset = line.find(b'"%b":"' % name) + len(name) + 4
    return line[offset : line.find(b'"', offset)] if offset > len(name) + 3 else b""
