"""Copying of a run's logs to its store, which sends only what they have gained. See `log_chunks` for the layout."""

import math
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

import xxhash

from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.copy_requests import last_step_end_ns
from outlast.launch.outputs.disk import find_logs
from outlast.launch.outputs.history import History
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.log_chunks import Chunk, chunk_name, fetch_outputs, stored_outputs
from outlast.launch.outputs.names import APPENDED, CHUNKS, LOGS, path_of
from outlast.launch.outputs.records import FileVersion, LogTransfer, Transfer, version_of
from outlast.launch.outputs.redaction import redact_start
from outlast.launch.outputs.transfer import stored_sizes

MIN_CHUNK_BYTES = 1 << 20
"""A log's last chunk is replaced with a longer one until it has this size, which limits the number of objects."""
MAX_CHUNK_BYTES = 4 << 20
"""The most that one request sends, and so the most that is still sent after a cancellation."""


def copy_logs(
    journal: Journal,
    is_cancelled: Callable[[], bool] = bool,
    max_new_bytes: float = math.inf,
    is_last: bool = False,
    prefix: str = "",
) -> bool:
    """Upload the logs that have grown. No line that a leader has stored is lost. The driver's errors propagate.

    Args:
        journal: This host's journal.
        is_cancelled: Returns whether to leave the rest to a later call.
        max_new_bytes: A log that has gained more than this is left to a later call too.
        is_last: Whether to make sure that the store still has the unchanged logs too.
        prefix: Only the logs whose names begin with this are uploaded.

    Returns:
        Whether nothing is left.
    """
    with journal.lock("logs"):
        history = journal.read()
        remote = RemoteFS(f"{journal.store}/outputs", is_cancelled)
        found = {name: file for name, file in find_logs(journal, history).items() if name.startswith(prefix)}
        logs = {name: Path(file.path) for name, file in found.items() if is_last or file.version != history.sent(name)}
        objects = _objects_of(remote, logs)
        stored = stored_outputs(objects)

        def new_bytes(name: str) -> int:
            is_own = _is_own(history, name, stored.get(name, []))
            return (version_of(logs[name]) or [0])[0] - (stored[name][-1].end if is_own else 0)

        for name in sorted(logs, key=new_bytes):
            path = logs[name]
            chunks = stored.get(name, [])
            version = version_of(path)
            if is_cancelled() or new_bytes(name) > max_new_bytes:
                return False
            if not version or not _is_due(history, name, version, chunks, is_last):
                continue
            start = _first_offset(journal, remote, history, name, path, chunks)
            if start is None:
                continue
            _remove_chunks(remote, objects, name, after=start)
            if APPENDED + name not in objects and path_of(journal, name).resolve() == path.resolve():
                remote.write(APPENDED + name, b"")
            if not _send(journal, remote, name, path, range(start, version.num_bytes), is_cancelled):
                return False
            journal.note(Transfer(name, version))
    return True


def _objects_of(remote: RemoteFS, names: Collection[str]) -> dict[str, int]:
    """Return the sizes of the objects that belong to some logs, without listing all outputs if the logs are few."""
    if not names:
        return {}
    return stored_sizes(remote, names) | remote.files(APPENDED) | remote.files(CHUNKS)


def _is_own(history: History, name: str, chunks: Sequence[Chunk]) -> bool:
    """Return whether a stored log is as this host has last sent or received it."""
    return bool(chunks) and history.sent_log_bytes(name) == chunks[-1].end


def _is_due(history: History, name: str, version: FileVersion, chunks: Sequence[Chunk], is_last: bool) -> bool:
    """Return whether a log has changed, and this host's version takes precedence over the stored one."""
    if not chunks:
        return True
    # The leader continues a log that a follower has only downloaded.
    is_own = _is_own(history, name, chunks) and (is_last or not history.log_transfers[name].is_download)
    is_kept = history.launch.is_superseded or not (history.leads or is_own)
    return version != history.sent(name) and (not is_kept or name.startswith(LOGS))


def _first_offset(
    journal: Journal, remote: RemoteFS, history: History, name: str, path: Path, chunks: Sequence[Chunk]
) -> int | None:
    """Return the offset from which to upload a log, or None if the store's version stays.

    If the log doesn't continue the one that another host has stored, that of the later leader wins. A host that has
    never got the stored one first keeps it under another name.
    """
    if not chunks:
        return 0
    last = chunks[-1]
    continuation = last.start if last.end - last.start < MIN_CHUNK_BYTES else last.end
    if _is_own(history, name, chunks):
        sent = history.log_transfers[name]
        if hash_of_upload(path, last.end) == sent.hash:
            return continuation
        # A resume has cut the log back to its checkpoint, and the chunks before that place stay.
        is_cut = sent.cut_hash and hash_of_upload(path, sent.cut_bytes) == sent.cut_hash
        return max(chunk.start for chunk in chunks if chunk.start <= sent.cut_bytes) if is_cut else 0
    takeover = None if name.startswith(LOGS) else history.launch.takeover
    if takeover and takeover.time_s < (later_s := OutputIndex.read(journal.store).taken_over_s):
        if last_step_end_ns(journal) < later_s * 1e9:
            return None
        takeover = None  # both hosts have led at once
    with tempfile.TemporaryDirectory(dir=journal.file.parent) as staging:
        theirs = _download(remote, name, chunks, Path(staging))
        size = path.stat().st_size
        if hash_of_upload(theirs, min(size, last.end)) == hash_of_upload(path, min(size, last.end)):
            if size >= last.end:
                journal.note(LogTransfer(name, last.end, hash_of(theirs, last.end)))
            return continuation if size > last.end else None
        # Since a takeover, a log can have gained only a follower's lines.
        if not takeover or takeover.lacking is None or name in takeover.lacking:
            remote.put(theirs, f"{name}.{hash_of(theirs, last.end)}")
    return 0


def _send(
    journal: Journal, remote: RemoteFS, name: str, path: Path, offsets: range, is_cancelled: Callable[[], bool]
) -> bool:
    """Upload a part of a log, and record the progress after each chunk. Return False if that is cancelled."""
    with path.open("rb") as file:
        hasher = _read_and_hash(file, offsets.start, redacts=True)
        for start in offsets[::MAX_CHUNK_BYTES] if offsets.stop else [0]:  # an empty log is stored too
            if is_cancelled():
                return False
            data = file.read(min(MAX_CHUNK_BYTES, offsets.stop - start))
            if start == 0:
                data = redact_start(data)
            remote.publish(chunk_name(name, start), data)
            hasher.update(data)
            journal.note(LogTransfer(name, start + len(data), hasher.hexdigest()))
    return True


def join_chunks(journal: Journal) -> None:
    """Make each stored log one file, which any tool can copy. The driver's errors propagate.

    The leader's host does this for all logs, and any other host for those that it has uploaded.
    """
    with journal.lock("logs"):
        history = journal.read()
        remote = RemoteFS(f"{journal.store}/outputs")
        objects = remote.files()
        stored = stored_outputs(objects)
        for name in {key.removeprefix(CHUNKS).rpartition("/")[0] for key in objects if key.startswith(CHUNKS)}:
            chunks = stored.get(name, [])
            if not (history.leads or _is_own(history, name, chunks)):
                continue
            if len(chunks) > 1:
                with tempfile.TemporaryDirectory(dir=journal.file.parent) as staging:
                    remote.put(_download(remote, name, chunks, Path(staging)), name)
            _remove_chunks(remote, objects, name)


def _download(remote: RemoteFS, name: str, chunks: Sequence[Chunk], directory: Path) -> Path:
    fetch_outputs(remote, {name: chunks}, directory, lambda _, file: file.rename(directory / "log"))
    return directory / "log"


def _remove_chunks(remote: RemoteFS, objects: Mapping[str, int], name: str, after: int = 0) -> None:
    """Remove the chunks of a log that begin after an offset."""
    for key in objects:
        directory, _, start = key.rpartition("/")
        if directory == CHUNKS + name and not (start.isdecimal() and int(start) <= after):
            remote.remove(key)


def hash_of(path: Path, num_bytes: int) -> str:
    """Return a hash of a file's first bytes."""
    with path.open("rb") as file:
        return _read_and_hash(file, num_bytes).hexdigest()


def hash_of_upload(path: Path, num_bytes: int) -> str:
    """Return the `hash_of` that a log has in the store, where it is redacted."""
    with path.open("rb") as file:
        return _read_and_hash(file, num_bytes, redacts=True).hexdigest()


def _read_and_hash(file: BinaryIO, num_bytes: int, redacts: bool = False) -> xxhash.xxh32:
    hasher = xxhash.xxh32()
    if redacts:
        hasher.update(redact_start(file.read(min(MAX_CHUNK_BYTES, num_bytes))))
    while data := file.read(min(MAX_CHUNK_BYTES, num_bytes - file.tell())):
        hasher.update(data)
    return hasher
