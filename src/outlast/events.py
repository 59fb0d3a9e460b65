"""The event log: typed JSON lines, which are a running job's only external interface.

Each process appends to its own file, `RUN/events/SOURCE.jsonl`. The audit, the displays and the benchmarks read only
these files. `docs/events.md` lists the event kinds and their fields.

Imports no torch.
"""

import json
import mmap
import os
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

from outlast.errors import StorageError, UnsavedError
from outlast.log import STDERR, logger
from outlast.rollback_log import last_rollback_time

VERSION = 1
HASH_BITS = 48
"""Width of a sample's hash in events, chosen so that the sum of 32,768 hashes fits in 63 bits."""


class EventLog:
    """Thread-safe writer of one process's events.

    Events that can't be written are buffered in memory, so that a full disk doesn't stop training.

    Args:
        run_dir: The run directory.
        source: The file's stem, unique to this process (`g0.3fa2`, `launch.9c01d2e4`).
        common: Fields to include in every event.

    Raises:
        StorageError: The events directory can't be created or written.
    """

    def __init__(self, run_dir: str | Path, source: str, **common: Any) -> None:
        self.path = Path(run_dir) / "events" / f"{source}.jsonl"
        self.common = common
        self._last = 0.0
        self._buffer = bytearray()
        self._write_error = ""
        self._lock = threading.RLock()
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self._fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        except OSError as e:
            raise StorageError(
                f"events can't be written to {self.path}: {e.strerror}; free disk space or choose another run directory"
            ) from None

    def emit(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Write an event and return it. If the write fails, the event is buffered and retried with the next one.

        Raises:
            UnsavedError: Writes have failed for so long that the buffer is full.
        """
        with self._lock:
            self._last = max(self._last, round(time.time(), 6))  # keep the order even if the clock is set back
            event = {"v": VERSION, "t": self._last, "kind": kind, **self.common, **fields}
            self._buffer += json.dumps(event, separators=(",", ":")).encode() + b"\n"
            error = self._write()
        if error and len(self._buffer) > _MAX_BUFFERED_BYTES:
            raise UnsavedError(f"events can't be written to {self.path}: {error}; free disk space and restart")
        if error and not self._write_error:
            logger.warning(
                f"outlast: events can't be written to {self.path}: {error}; they are buffered in memory, and will be "
                "lost if this process exits",
                extra=STDERR,
            )
        self._write_error = error
        return event

    def _write(self) -> str:
        """Write the buffered events. Return the error message if some remain, else ""."""
        try:
            while self._buffer:  # a write may be partial
                del self._buffer[: os.write(self._fd, self._buffer)]
        except OSError as e:
            return e.strerror or str(e)
        return ""

    def close(self) -> None:
        """Flush and close the file. No events can be emitted afterwards."""
        if error := self._write():
            logger.warning(f"outlast: the last events are lost; can't write {self.path}: {error}", extra=STDERR)
        os.close(self._fd)


_MAX_BUFFERED_BYTES = 16 << 20


class NullEventLog(EventLog):
    """An event log that discards events, for nonzero ranks. Rank 0 emits the events of its group."""

    def __init__(self, **common: Any) -> None:
        self.common = common

    def emit(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Return the event without writing it."""
        return {"v": VERSION, "kind": kind, **self.common, **fields}

    def close(self) -> None:
        """Do nothing, since no file is open."""


class EventTail:
    """Incremental reader of a run's event files.

    Args:
        run_dir: The run directory.
        past: Whether to read existing files too. If False, follow only the processes that start from now on.
    """

    def __init__(self, run_dir: str | Path, *, past: bool = True) -> None:
        self.folder = Path(run_dir) / "events"
        self._offsets: dict[str, int] = {}
        self._finished = set[str]() if past else self._files()
        """Files that are no longer written. A long run has thousands, so they are not opened again."""

    def _files(self) -> set[str]:
        names = os.listdir(self.folder) if self.folder.exists() else ()
        return {name for name in names if name.endswith(".jsonl")}

    def read(self) -> list[dict[str, Any]]:
        """Return the complete events appended since the last call, sorted by time."""
        out: list[dict[str, Any]] = []
        for name in sorted(self._files() - self._finished):
            offset = self._offsets.get(name, 0)
            with (self.folder / name).open("rb") as f:
                f.seek(offset)
                data = f.read()
            end = data.rfind(b"\n") + 1  # leave an incomplete last line for the next call
            self._offsets[name] = offset + end
            out += parse_events(data[:end].splitlines())
        return sorted(out, key=lambda e: e["t"])

    def mark_finished(self, source: str) -> None:
        """Stop reading a source whose process has exited and whose events have all been read."""
        self._finished.add(f"{source}.jsonl")


def read_events(run_dir: str | Path) -> list[dict[str, Any]]:
    """Return all events of a run, sorted by time."""
    return EventTail(run_dir).read()


def has_events(run_dir: str | Path, member: str) -> bool:
    """Return whether a quorum member (`g0:3fa2`) writes its events to this run directory."""
    return (Path(run_dir) / "events" / f"{member.replace(':', '.')}.jsonl").exists()


def last_commit(run_dir: str | Path, count: Literal["step", "round"] = "step") -> int:
    """Return the highest step that a run is known to have committed, or 0. Rolled-back steps don't count.

    Args:
        run_dir: The run directory. It has a file for every process that ever took part, so only their ends are read.
        count: "round" to return the highest round of a semi-synchronous run instead.
    """
    return max((_last_commit(path, count) for path in _current_files(run_dir)), default=0)


def is_progress_lost(run_dir: str | Path, checkpointing: bool) -> bool:
    """Return whether committed progress is lost when the last group that holds it dies.

    Before the first checkpoint is due, it doesn't count as lost: the run restarts from step 0.

    Args:
        run_dir: The run directory.
        checkpointing: Whether checkpointing is enabled.
    """
    return not checkpointing or any(_contains(path, b'"kind":"checkpoint"') for path in _current_files(run_dir))


def _current_files(run_dir: str | Path) -> Iterator[Path]:
    """Yield the non-empty event files that were started after the last rollback."""
    rolled_back_at = last_rollback_time(run_dir)
    for path in (Path(run_dir) / "events").glob("*.jsonl"):
        if path.stat().st_size and (not rolled_back_at or _start_time(path) >= rolled_back_at):
            yield path


def _contains(path: Path, text: bytes) -> bool:
    with path.open("rb") as f, mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_READ) as contents:
        return contents.find(text) >= 0


def first_event(path: Path, kind: str) -> dict[str, Any] | None:
    """Return the first event of a kind in one process's file, if there is one."""
    marker = f'"kind":"{kind}"'.encode()
    with path.open("rb") as f:
        return next((e for e in parse_events(line for line in f if marker in line) if e["kind"] == kind), None)


def _start_time(path: Path) -> float:
    """Return the Unix time of a file's first event, or 0."""
    with path.open("rb") as f:
        return next((float(event["t"]) for event in parse_events([f.readline()])), 0.0)


def _last_commit(path: Path, count: str) -> int:
    """Return the last step or round that one process committed, or 0."""
    with path.open("rb") as f, mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_READ) as text:
        offset = len(text)
        while (offset := text.rfind(b'"kind":"commit"', 0, offset)) >= 0:
            line = text[text.rfind(b"\n", 0, offset) + 1 : text.find(b"\n", offset) + 1]
            for event in parse_events([line]):
                return event.get(count, event["step"])
    return 0


def parse_events(lines: Iterable[bytes]) -> Iterator[dict[str, Any]]:
    """Yield the events in these lines, skipping lines that are not valid events."""
    for line in lines:
        try:
            event = json.loads(line)
        except ValueError:
            continue  # a process died in the middle of a line
        if isinstance(event, dict) and isinstance(event.get("t"), int | float) and {"kind", "v"} <= event.keys():
            yield event


def seconds_since(started: float) -> float:
    """Return the seconds since a `time.perf_counter` reading, rounded to microseconds."""
    return round(time.perf_counter() - started, 6)


def to_ranges(numbers: Iterable[int]) -> str:
    """Format integers in any order as sorted ranges: `{0, 1, 2, 7}` becomes `"0-2,7"`."""
    out: list[str] = []
    first = last = None
    for n in sorted(numbers):
        if last is not None and n == last + 1:
            last = n
            continue
        if first is not None:
            out.append(f"{first}-{last}" if last != first else f"{first}")
        first = last = n
    if first is not None:
        out.append(f"{first}-{last}" if last != first else f"{first}")
    return ",".join(out)


def from_ranges(text: str, limit: int | None = None, max_count: int | None = None) -> set[int]:
    """Parse the output of `to_ranges`.

    Args:
        text: The ranges, which may come from another process.
        limit: Exclusive upper bound on the values, checked before a range is expanded.
        max_count: Maximum number of values.

    Raises:
        ValueError: A range is malformed or descending, or exceeds a limit.
    """
    out: set[int] = set()
    for part in text.split(",") if text else ():
        first, _, last = part.partition("-")
        if not first.isascii() or not first.isdigit() or (last and not (last.isascii() and last.isdigit())):
            raise ValueError(f"not a range of numbers: {part[:40]!r}")
        lo, hi = int(first), int(last or first)
        if hi < lo or (limit is not None and hi >= limit):
            raise ValueError(f"not a range below {limit}: {part[:40]!r}")
        if max_count is not None and len(out) + hi - lo >= max_count:
            raise ValueError(f"the range {part[:40]!r} is too long: expected at most {max_count} microbatches in all")
        out.update(range(lo, hi + 1))
    return out
