"""The event log: typed JSON lines, which are a running job's only external interface.

Each process appends to its own file, `RUN/events/SOURCE.jsonl`. The audit, the displays and the benchmarks read only
these files. `core/events/kinds.py` declares the kinds of events and their fields. Every reader turns lines into events
with `parse_events`.

Imports no torch.
"""

import heapq
import itertools
import json
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import IO, Any, Literal

from outlast.core.events.rollback_log import last_rollback_time
from outlast.core.events.typed_emit import typed_emit
from outlast.errors import StorageError, UnsavedError
from outlast.utils.files import bounded_json
from outlast.utils.messages import credentials
from outlast.utils.messages.log import STDERR, logger

VERSION = 1
HASH_BITS = 48
"""Width of a sample's hash in events, chosen so that the sum of 32,768 hashes fits in 63 bits."""
OPEN_ENDED_STEPS = 99_000_000
"""A run with at least this many steps has no known length: it lasts until the script ends it."""
MAX_EPOCHS = 900_000
"""Maximum epochs of a custom loop. A run of unknown length encodes them in its number of steps."""
SCRIPT_TRAINER = "a script"
"""The `trainer` in the `start` event of a program that calls `outlast.run`, directly or through an integration."""
MAX_EVENT_BYTES = 8 << 20
"""The maximum length of an event's line. Readers skip longer lines without holding them in memory."""
MAX_EVENT_DEPTH = 64
"""The maximum nesting of arrays and objects in an event."""
MAX_TIME = 1e11
"""Exclusive upper bound on an event's Unix time, in the year 5138."""
MAX_STEP_GAP = 1_000_000
"""A commit that is more steps than this ahead of the previous one is taken to be damaged."""
HEARTBEAT_S = 20.0
"""The interval at which a launcher whose run has a store writes an `alive` event, and uploads its host's events."""
SILENCE_S = 3 * HEARTBEAT_S
"""If no host of such a run writes any event for this long, all of them are lost."""
_FIRST_BLOCK_BYTES = 1 << 12
BLOCK_BYTES = 1 << 16
"""The number of bytes read from a file at a time."""

OnDamaged = Callable[[Path, str], object]
"""Called for each skipped line with its file, and a text that completes a sentence starting with "the event"."""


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
        credentials.remember_process()
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self._fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        except OSError as e:
            raise StorageError(
                f"events can't be written to {self.path}: {e.strerror}; free disk space or choose another run directory"
            ) from None

    @typed_emit
    def emit(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Write an event and return it. If the write fails, the event is buffered and retried with the next one.

        Raises:
            UnsavedError: Writes have failed for so long that the buffer is full.
        """
        with self._lock:
            self._last = max(self._last, round(time.time(), 6))  # keep the order even if the clock is set back
            event = {"v": VERSION, "t": self._last, "kind": kind, **self.common, **fields}
            self._buffer += to_line(event).encode()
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
            while self._buffer and self._fd >= 0:  # a write may be partial
                del self._buffer[: os.write(self._fd, self._buffer)]
        except OSError as e:
            return e.strerror or str(e)
        return ""

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called, which ends the run in this process."""
        return self._fd < 0

    def close(self) -> None:
        """Flush and close the file. Events that background threads emit afterwards are not written."""
        with self._lock:
            if error := self._write():
                logger.warning(f"outlast: the last events are lost; can't write {self.path}: {error}", extra=STDERR)
            os.close(self._fd)
            self._fd = -1


_MAX_BUFFERED_BYTES = 16 << 20


class NullEventLog(EventLog):
    """An event log that discards events, for nonzero ranks. Rank 0 emits the events of its group."""

    def __init__(self, **common: Any) -> None:
        self.common = common

    @typed_emit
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
        on_damaged: Called for each line that is skipped.
        check: Called with each event. If it raises ValueError, the event is skipped as damaged.
    """

    def __init__(
        self,
        run_dir: str | Path,
        *,
        past: bool = True,
        on_damaged: OnDamaged | None = None,
        check: Callable[[dict[str, Any]], object] | None = None,
    ) -> None:
        self.folder = Path(run_dir) / "events"
        self._on_damaged = on_damaged
        self._check = check
        self._offsets: dict[Path, int] = {}
        self._finished = set[str]() if past else _file_names(self.folder)
        """Files that are no longer written. A long run has thousands, so they are not opened again."""

    def read(self) -> list[dict[str, Any]]:
        """Return the complete events appended since the last call, sorted by time."""
        return sorted((event for file in self._new_events() for event in file), key=lambda e: e["t"])

    def stream(self) -> Iterator[dict[str, Any]]:
        """Yield the complete events appended since the last call, holding only one block per file in memory.

        The files are merged by time, and each file's events keep their order. Exhaust the result before the next call.
        """
        return heapq.merge(*self._new_events(), key=lambda e: e["t"])

    def _new_events(self) -> list[Iterator[dict[str, Any]]]:
        return [self._events_of(self.folder / name) for name in sorted(_file_names(self.folder) - self._finished)]

    def _events_of(self, path: Path) -> Iterator[dict[str, Any]]:
        lines = itertools.chain.from_iterable(iter_line_blocks(path, self._offsets))
        return parse_events(lines, self._on_damaged and partial(self._on_damaged, path), self._check)

    def follow(self, source: str) -> None:
        """Read a source whose process is still running, although it started before this reader."""
        self._finished.discard(f"{source}.jsonl")

    def mark_finished(self, source: str) -> None:
        """Stop reading a source whose process has exited and whose events have all been read."""
        self._finished.add(f"{source}.jsonl")


def event_files(run_dir: str | Path, prefix: str = "", directory: str = "events") -> list[Path]:
    """Return a run's event files whose names start with `prefix`, such as "g" or "launch", sorted by name."""
    folder = Path(run_dir, directory)
    return [folder / name for name in sorted(_file_names(folder)) if name.startswith(prefix)]


def _file_names(folder: Path) -> set[str]:
    return {name for name in os.listdir(folder) if name.endswith(".jsonl")} if folder.is_dir() else set()


def iter_events(path: str | Path, on_damaged: OnDamaged | None = None) -> Iterator[dict[str, Any]]:
    """Yield the events of one file in file order, in constant memory.

    No file descriptor is held between events, so thousands of files can be merged.

    Args:
        path: An event file.
        on_damaged: Called for each line that is skipped. The unfinished last line of a killed process doesn't count.
    """
    return parse_events(iter_lines(Path(path)), on_damaged and partial(on_damaged, Path(path)))


def iter_lines(path: Path, offset: int = 0) -> Iterator[bytes]:
    """Yield the lines of `iter_line_blocks` one by one, from a byte offset on."""
    return itertools.chain.from_iterable(iter_line_blocks(path, {path: offset}))


def iter_line_blocks(path: Path, offsets: dict[Path, int]) -> Iterator[list[bytes]]:
    """Yield the complete lines that a file has now and that haven't been read, in non-empty blocks.

    A line longer than `MAX_EVENT_BYTES` is truncated, but remains too long for `parse_events`.

    Args:
        path: An event file.
        offsets: How many bytes of each file have been read. It is updated with each block.
    """
    size = path.stat().st_size
    block_bytes = _FIRST_BLOCK_BYTES  # a merge holds the first block of every file at once
    while (offset := offsets.get(path, 0)) < size:
        with path.open("rb") as f:
            f.seek(offset)
            lines, offsets[path] = _read_lines(f, block_bytes)
        if not lines:
            return
        yield lines
        block_bytes = BLOCK_BYTES


def _read_lines(f: IO[bytes], num_bytes: int) -> tuple[list[bytes], int]:
    """Read the complete lines that start in the next `num_bytes` bytes. Return them and the offset of their end."""
    *lines, rest = (f.read(num_bytes - 1) + f.readline(MAX_EVENT_BYTES + 1)).split(b"\n")
    if len(rest) <= MAX_EVENT_BYTES:
        return lines, f.tell() - len(rest)
    while (skipped := f.readline(BLOCK_BYTES)) and not skipped.endswith(b"\n"):
        pass
    return [*lines, rest], f.tell()


def read_events(run_dir: str | Path) -> list[dict[str, Any]]:
    """Return all events of a run, sorted by time. For a long run, use `iter_events` or `EventTail.stream`."""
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
    return not checkpointing or any(first_event(path, "checkpoint") for path in _current_files(run_dir))


def _current_files(run_dir: str | Path) -> Iterator[Path]:
    """Yield the non-empty event files that were started after the last rollback."""
    rolled_back_at = last_rollback_time(run_dir)
    for path in event_files(run_dir):
        if path.stat().st_size and (not rolled_back_at or _start_time(path) >= rolled_back_at):
            yield path


def first_event(path: Path, kind: str) -> dict[str, Any] | None:
    """Return the first event of a kind in one process's file, if there is one."""
    return next(_of_kind(kind, iter_lines(path)), None)


def newest_event(files: Iterable[Path], kind: str) -> dict[str, Any]:
    """Return the newest event of a kind that each process writes once, such as `start`, or {} if there is none."""
    return max(filter(None, (first_event(file, kind) for file in files)), key=lambda event: event["t"], default={})


def _of_kind(kind: str, lines: Iterable[bytes]) -> Iterator[dict[str, Any]]:
    """Yield the events of one kind, without parsing the other lines."""
    marker = f'"kind":"{kind}"'.encode()
    return (event for event in parse_events(line for line in lines if marker in line) if event["kind"] == kind)


def _start_time(path: Path) -> float:
    """Return the Unix time of a file's first event, or 0."""
    return next((float(event["t"]) for event in iter_events(path)), 0.0)


def _last_commit(path: Path, count: str) -> int:
    """Return the last step or round that one process committed, or 0."""
    numbers = (event.get(count, event.get("step")) for event in _of_kind("commit", _reversed_lines(path)))
    valid = (number for number in numbers if type(number) is int and 0 <= number < 2**63)
    last = next(valid, 0)
    previous = next(valid, last) if last > MAX_STEP_GAP else last
    return last if last <= previous + MAX_STEP_GAP else previous


def _reversed_lines(path: Path) -> Iterator[bytes]:
    """Yield a file's complete lines, last first. Lines longer than `MAX_EVENT_BYTES` are yielded as b""."""
    with path.open("rb") as f:
        end, tail = f.seek(0, os.SEEK_END), None  # the end of the current line; None if that line is to be dropped
        while end:
            begin = max(end - BLOCK_BYTES, 0)
            f.seek(begin)
            *earlier, last = f.read(end - begin).split(b"\n")
            end = begin
            tail = None if tail is None or len(tail) > MAX_EVENT_BYTES else last + tail
            if earlier:
                yield from (tail or b"", *reversed(earlier[1:]))
                tail = earlier[0]
        yield tail or b""


def to_line(event: Mapping[str, Any]) -> str:
    """Return an event's line, without secrets. It has no spaces, because readers search lines without parsing them."""
    line = json.dumps(event, separators=(",", ":"))
    if credentials.has_secret(line):
        redacted = credentials.redact_event(event) | {"kind": event["kind"]}
        line = json.dumps(redacted, separators=(",", ":"))
    return line + "\n"


def _parse_event(line: bytes) -> dict[str, Any]:
    """Parse one line of an event file. Only the fields that all kinds have are checked.

    Raises:
        ValueError: The line is not an event. The message completes a sentence that starts with "the event".
    """
    try:
        event = bounded_json.loads(line, max_bytes=MAX_EVENT_BYTES, max_depth=MAX_EVENT_DEPTH)
    except ValueError as e:
        raise ValueError(f"can't be parsed: {e}") from None
    if type(event) is not dict or "v" not in event or type(event.get("kind")) is not str:
        raise ValueError("is not a JSON object with the fields 'v' and 'kind'")
    t = event.get("t")
    if not ((type(t) is float or type(t) is int) and 0 <= t < MAX_TIME):
        raise ValueError("has no Unix time in the field 't'")
    return event


def parse_events(
    lines: Iterable[bytes],
    on_damaged: Callable[[str], object] | None = None,
    check: Callable[[dict[str, Any]], object] | None = None,
) -> Iterator[dict[str, Any]]:
    """Yield the valid events in these lines, each before the next line is taken.

    Args:
        lines: Lines of an event file.
        on_damaged: Called for each other line that isn't blank, with a text that follows the words "the event".
        check: Called with each event. If it raises ValueError, the event is skipped as damaged.
    """
    for line in lines:
        try:
            event = _parse_event(line)
            if check:
                check(event)
        except ValueError as e:
            if on_damaged and line.strip():
                on_damaged(str(e))
        else:
            yield event


def is_silent(alive_at: float, last_event_at: float, now: float) -> bool:
    """Return whether all hosts are lost, given the times of the last `alive` event and of the last of any kind."""
    return last_event_at - alive_at < SILENCE_S < now - last_event_at  # without a launcher, silence proves nothing


def known_steps(steps: int) -> int:
    """Return a run's number of steps, or 0 if that only stands for an unknown length, such as a stream's."""
    return steps if steps < OPEN_ENDED_STEPS else 0


def describe_exclusion(event: Mapping[str, Any]) -> str:
    """Return the line for an `excluded` event."""
    group = f"{event['member']} on {event['machine']}" if event["member"] else "this group"
    return (
        f"round {event['round']}: the update of {group} was excluded: {event['reason']}. If this recurs, run "
        "`outlast check` on that host, or lower the learning rate"
    )


def describe_outage(event: Mapping[str, Any]) -> str:
    """Return the line for a `bucket` event that reports a problem."""
    return f"the bucket {event['path']} is unavailable, so the round waits for it: {event['why']}"


def seconds_since(started: float) -> float:
    """Return the seconds since a `time.perf_counter` reading, rounded to microseconds."""
    return round(time.perf_counter() - started, 6)


def to_spans(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Merge consecutive integers, in their given order, into half-open ranges `(first, end)`."""
    spans: list[tuple[int, int]] = []
    for n in numbers:
        spans.append((spans.pop()[0] if spans and spans[-1][1] == n else n, n + 1))
    return spans


def to_ranges(numbers: Iterable[int]) -> str:
    """Format integers in any order as sorted ranges: `{0, 1, 2, 7}` becomes `"0-2,7"`."""
    return ",".join(f"{first}-{end - 1}" if end > first + 1 else f"{first}" for first, end in to_spans(sorted(numbers)))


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
    for part in parse_ranges(text, limit):
        if max_count is not None and len(out) + part.stop - part.start > max_count:
            found = f"{part.start}-{part.stop - 1}"
            raise ValueError(f"the range {found!r} is too long: expected at most {max_count} microbatches in all")
        out.update(part)
    return out


def parse_ranges(text: str, limit: int | None = None) -> Iterator[range]:
    """Yield the numbers that `from_ranges` returns as disjoint ascending ranges, without expanding them."""
    end = 0
    for first, last in sorted(_parse_range(part, limit) for part in (text.split(",") if text else ())):
        if last >= end:  # overlaps are removed, so that repeating a long range costs no time
            yield range(max(first, end), last + 1)
            end = last + 1


def _parse_range(text: str, limit: int | None) -> tuple[int, int]:
    first, _, last = text.partition("-")
    if not (text.isascii() and len(text) <= 40 and first.isdigit() and (last.isdigit() or not last)):
        raise ValueError(f"not a range of numbers: {text[:40]!r}")
    lo = int(first)
    hi = int(last or first)
    if hi < lo or (limit is not None and hi >= limit):
        raise ValueError(f"not a range below {limit}: {text!r}")
    return lo, hi
