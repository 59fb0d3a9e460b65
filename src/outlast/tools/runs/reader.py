"""Loads the dashboard's model of a run once, from the few events that its current state depends on.

A long run has gigabytes of events. Of each chunk, only the last few of each kind, the skipped updates and the
commits around a failure or a NaN are parsed. A cache keeps those, so a chunk is downloaded only once.
"""

import contextlib
import re
import time
from collections import defaultdict, deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from outlast.config.store_urls import is_folder
from outlast.core.checkpoint.sync.download import cached_run_dir
from outlast.core.store import stop_request
from outlast.core.store.client.remote_fs import explain_read_errors
from outlast.core.store.event_sync import chunk_ranges, source_of
from outlast.tools.dashboard.incidents import MEMBER
from outlast.tools.dashboard.run_model import HOSTS_MARKER, SKIPPED_MARKER, RunState
from outlast.tools.dashboard.status import run_status
from outlast.tools.runs.location import EVENT_FILE, RunLocation, in_parallel
from outlast.utils.files.atomic_fs import write_atomic

KEPT_OF_EACH_KIND = 10
_ALWAYS_KEPT = (b"retry", b"died", b"leave", b"left_out", b"taken_back")
_NONFINITE_LOSS = re.compile(rb'"loss":(?:NaN|-?Infinity)')
_KIND = re.compile(rb'"kind":"(?:(checkpoint)"[^\n]*?"action":")?(\w+)"')


def read_status(location: RunLocation, is_brief: bool = False) -> tuple[RunState, dict[str, Any]]:
    """Return the model of a run's latest training, and its `run_status`.

    Args:
        location: The run.
        is_brief: Whether to leave out the middle of each event log. That changes only the totals over the whole run.

    Raises:
        StorageError: The run can't be read.
    """
    logs = _event_logs(location)
    training = max((number for number, _ in logs), default=1)
    state = RunState("" if location.is_run_dir else location.address, training)
    wanted = [
        (source, name)
        for (number, source), names in logs.items()
        if number == training or source.startswith("launch")
        for name in (names[:1] + names[1:][-2:] if is_brief else names)
    ]
    with explain_read_errors(location.address):
        excerpts = in_parallel(lambda name: _read_excerpt(location, name), [name for _, name in wanted])
        if stop_request.NAME in location.files:
            state.stop_request = stop_request.read_stop_request(location.address)
    for (source, _), excerpt in zip(wanted, excerpts, strict=True):
        if lines := excerpt.splitlines():
            state.add_lines(source, lines)
    if state.store:
        with explain_read_errors(location.address):
            state.list_checkpoints()
    if location.is_run_dir:
        state.check_lock(Path(location.address))
    state.downloaded_at = time.time()
    return state, run_status(state, state.downloaded_at, location.address)


def excerpt_of(events: bytes) -> bytes:
    """Return the lines of a chunk that the state depends on, in order. Each checkpoint action counts as a kind."""
    latest = defaultdict[tuple[bytes, bytes], deque[int]](lambda: deque(maxlen=KEPT_OF_EACH_KIND))
    events = events[: events.rfind(b"\n") + 1]
    offsets = list[int]()
    traits = None
    num_commits = 0
    for match in _KIND.finditer(events):
        recent = latest[match[1], match[2]]
        if match[2] in _ALWAYS_KEPT:
            offsets.append(match.start())
            traits = None
        elif match[2] == b"commit":
            line = events[match.start() : events.index(b"\n", match.start())]
            previous, traits = traits, (MEMBER.findall(line), bool(_NONFINITE_LOSS.search(line)))
            if traits != previous:
                offsets += [recent[-1] if recent else match.start(), match.start()]
            # The time lost to a restart is measured up to a commit soon after the steps that were repeated.
            num_commits += 1
            if num_commits.bit_count() == 1:
                offsets.append(match.start())
        recent.append(match.start())
    offsets += [offset for kept in latest.values() for offset in kept]
    offsets += [match.start() for match in re.finditer(re.escape(SKIPPED_MARKER), events)]
    offsets += [match.start() for match in re.finditer(re.escape(HOSTS_MARKER), events)][-KEPT_OF_EACH_KIND:]
    starts = sorted({events.rfind(b"\n", 0, offset) + 1 for offset in offsets})
    return b"".join(events[start : events.index(b"\n", start) + 1] for start in starts)


def _event_logs(location: RunLocation) -> dict[tuple[int, str], list[str]]:
    """Return the files of each event log in order, by the number of its training and the name of its writer."""
    logs = defaultdict[tuple[int, str], list[str]](list)
    for name in sorted(location.files, key=lambda name: (len(name), name)):
        if (match := EVENT_FILE.fullmatch(name)) and location.files[name]:
            logs[int(match[1] or 1), source_of(Path(name))].append(name)
    return logs


def _read_excerpt(location: RunLocation, name: str) -> bytes:
    with contextlib.suppress(FileNotFoundError):  # it has been deleted since the listing
        if is_folder(location.address):
            return b"".join(map(excerpt_of, _local_chunks(Path(location.address, name))))
        return _download_excerpt(location, name)
    return b""


def _local_chunks(file: Path) -> Iterator[bytes]:
    with file.open("rb") as stream:
        for start, end in chunk_ranges(file):
            yield stream.read(end - start)


def _download_excerpt(location: RunLocation, name: str) -> bytes:
    """Return a stored chunk's excerpt. Its copy in the cache begins with the size that the chunk had."""
    cached = cached_run_dir(location.address) / "excerpts" / name
    with contextlib.suppress(OSError):
        size, _, excerpt = cached.read_bytes().partition(b"\n")
        if size == b"%d" % location.files[name]:
            return excerpt
    data = location.remote.read(name, location.files[name])
    excerpt = excerpt_of(data)
    with contextlib.suppress(OSError):
        cached.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(cached, f"{len(data)}\n{excerpt.decode(errors='replace')}")
    return excerpt
