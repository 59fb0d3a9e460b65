"""Reads new event lines in chunks and extracts single fields without parsing JSON.

Most of a run's events don't matter to the dashboard, so it can't afford `events.EventTail`, which parses all of them.
"""

import contextlib
import math
from collections.abc import Iterator
from pathlib import Path

from outlast.config.store_urls import training_location
from outlast.core.events import MAX_TIME, event_files, iter_line_blocks
from outlast.tools.dashboard import other_sites


def all_event_files(run_dir: Path, training: int = 1) -> list[Path]:
    """Return the event files of one of a program's trainings, including the copies from other sites.

    The launchers write to the first training's directory throughout, so their files belong to every training.
    """
    files = _files_of_all_sites(training_location(run_dir, training))
    return files if training == 1 else [*files, *_files_of_all_sites(run_dir, "launch")]


def count_trainings(run_dir: Path) -> int:
    """Return the number of the last training that a program has begun, or 1."""
    number = 1
    with contextlib.suppress(OSError):  # the run is being deleted
        while _files_of_all_sites(training_location(run_dir, number + 1)):
            number += 1
    return number


def _files_of_all_sites(run_dir: str | Path, prefix: str = "") -> list[Path]:
    return [*event_files(run_dir, prefix), *event_files(run_dir, prefix, other_sites.DIRECTORY)]


class EventChunkReader:
    """Reads the lines appended to a run's event files since the previous call."""

    def __init__(self, run_dir: Path, training: int = 1) -> None:
        self._run_dir = run_dir
        self._training = training
        self._offsets: dict[Path, int] = {}

    def has_lost_events(self) -> bool:
        """Return whether a file that was read has been deleted or shortened, as when another run takes its place."""
        try:
            return any(file.stat().st_size < offset for file, offset in self._offsets.items())
        except OSError as e:
            return isinstance(e, FileNotFoundError)

    def read(self) -> Iterator[tuple[str, list[bytes], float]]:
        """Yield the lines appended to the run's event files since the last call, in chunks.

        Yields:
            The file's name without its extension, complete lines in order, and the fraction of all bytes read so far.
        """
        sizes: dict[Path, int] = {}
        with contextlib.suppress(OSError):  # the run is being deleted
            sizes = {file: file.stat().st_size for file in all_event_files(self._run_dir, self._training)}
        total = max(sum(sizes.values()), 1)
        done = sum(min(self._offsets.get(file, 0), size) for file, size in sizes.items())
        for file, size in sizes.items():
            if self._offsets.get(file, 0) >= size:
                continue
            with contextlib.suppress(OSError):  # the next call tries again
                for lines in iter_line_blocks(file, self._offsets):
                    done += sum(map(len, lines)) + len(lines)
                    yield file.stem, lines, min(done / total, 1.0)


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
