"""Builds the manifest of a checkpoint from the journal and the disk. It reads only what has changed since the last.

Native code and other programs change files unobserved, so each checkpoint still takes the status of every file.
Training waits for that, so paths are strings here, as in `names`.
"""

import os
import stat
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import xxhash

from outlast.launch.outputs.discovery import discover
from outlast.launch.outputs.disk import scan
from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import CLOCK_TICK_NS, Journal
from outlast.launch.outputs.names import LOGS, Namer, path_string_of, root_of
from outlast.launch.outputs.places import is_restorable_file
from outlast.launch.outputs.restarts.manifest import Entry, Kind, Manifest, extend_hash
from outlast.launch.outputs.restarts.ownership import RunFiles
from outlast.launch.outputs.restarts.storage import SMALL_BYTES, FileStorage
from outlast.launch.outputs.selection import MAX_CREDENTIAL_BYTES, select_outputs

_TAIL_BYTES = 4096
"""A large log that still has its last bytes in their place is taken to have only grown."""


class _Hashed(NamedTuple):
    """The state of a file when it was hashed."""

    inode: int
    num_bytes: int
    ctime_ns: int
    hasher: xxhash.xxh3_128
    tail: bytes


class ManifestBuilder:
    """Describes a program's files.

    Args:
        journal: This host's journal.
        storage: Has the originals.
        hashes_unordered: Whether the files that keep their newest contents get hashes too, by which they are copied.
    """

    def __init__(self, journal: Journal, storage: FileStorage, hashes_unordered: bool = False) -> None:
        self._journal = journal
        self._hashes_unordered = hashes_unordered
        self._storage = storage
        self._inherited = Manifest()
        self._unrestored = dict[str, Entry]()
        self._hashed = dict[str, _Hashed]()

    def inherit(self, manifest: Manifest, unrestored: Mapping[str, Entry]) -> None:
        """Continue from a manifest. The stored files that this host lacks remain the run's, until it deletes them."""
        self._inherited = manifest
        absent = (name for name in unrestored if not os.path.lexists(path_string_of(self._journal, name)))
        self._unrestored = {name: unrestored[name] for name in absent if unrestored[name].is_stored}

    def build(self) -> Manifest:
        """Return the manifest of the files as they are now."""
        journal = self._journal
        if journal.store:
            discover(journal)
        history = journal.read()
        files = RunFiles.of(journal, history)
        namer = Namer(journal)
        stored = self._stored_names(history)

        deleted = {*map(namer.name_of, history.launch.deleted)}
        self._unrestored = {name: entry for name, entry in self._unrestored.items() if not root_of(name, deleted)}
        entries = dict(self._unrestored)
        for name in {*files.results, *files.prepared, *files.directories, *stored}:
            with suppress(OSError, ValueError):  # it doesn't exist
                if entry := self._describe(name, files, name in stored):
                    entries[name] = entry

        read = {*map(namer.name_of, history.originals)}
        originals = dict(self._inherited.originals)
        for name, place in self._storage.files_in("original").items():
            if name not in originals and not place.is_symlink():
                is_stored = name in read and is_restorable_file(name) and not is_private(place)
                originals[name] = self._describe_file(Kind.FILE, str(place), place.stat(), None, is_stored)
        in_every_start = {*map(namer.name_of, {*history.prepared, *history.preparing}), *originals}
        for name in in_every_start - entries.keys():
            if not os.path.lexists(path_string_of(journal, name)):
                entries[name] = Entry(Kind.DELETED)
        return Manifest(entries, originals)

    def _stored_names(self, history: History) -> Collection[str]:
        """Return the program's files that belong in the store, including those that nobody was seen to write."""
        if not self._journal.store:
            return ()
        disk = scan(self._journal, history)
        names = {*select_outputs(history, disk).outputs, *history.log_transfers}
        names |= {*map(Namer(self._journal).name_of, history.nearby)}
        run_files = {file.name for file in disk.run_files} - {file.name for file in disk.files}
        return {name for name in names - run_files if not name.startswith(f"{LOGS}/")}

    def _describe(self, name: str, files: RunFiles, is_stored: bool) -> Entry | None:
        path = path_string_of(self._journal, name)
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            return Entry(Kind.DIRECTORY, int(_has_entries(path)), status.st_mtime_ns)
        if stat.S_ISLNK(status.st_mode):
            return Entry(Kind.LINK, target=str(Path(path).readlink())) if name in files else None
        if not stat.S_ISREG(status.st_mode):
            return None
        earlier = self._inherited.entries.get(name)
        kind = _kind_of(name, files, earlier)
        if kind is Kind.PREPARED and status.st_size > SMALL_BYTES:
            return Entry(kind, status.st_size, status.st_mtime_ns)  # each start has it, so it isn't worth its hash
        if kind is Kind.SHARED or (kind is Kind.UNORDERED and not self._hashes_unordered):
            return Entry(kind, status.st_size, status.st_mtime_ns, is_stored=is_stored)
        return self._describe_file(kind, path, status, earlier, is_stored)

    def _describe_file(
        self, kind: Kind, path: str, status: os.stat_result, earlier: Entry | None, is_stored: bool
    ) -> Entry:
        version = status.st_size, status.st_mtime_ns
        is_large = status.st_size > SMALL_BYTES
        if is_large and earlier and earlier.hash and (earlier.num_bytes, earlier.mtime_ns) == version:
            hash = earlier.hash
        else:
            hash = self._hash(path, status, may_grow=is_large and kind is Kind.LOG)
        return Entry(kind, *version, hash, is_stored)

    def _hash(self, path: str, status: os.stat_result, may_grow: bool) -> str:
        known = self._hashed.pop(path, None)
        if known and known[:3] == (status.st_ino, status.st_size, status.st_ctime_ns):
            self._hashed[path] = known
            return known.hasher.hexdigest()
        hasher = xxhash.xxh3_128()
        start = 0
        if may_grow and known and known.inode == status.st_ino and known.tail == _tail(path, known.num_bytes):
            hasher = known.hasher
            start = known.num_bytes
        extend_hash(hasher, Path(path), start, status.st_size)
        # A write in the same tick of the disk's clock would leave the time as it is.
        ctime_ns = status.st_ctime_ns if status.st_ctime_ns < time.time_ns() - CLOCK_TICK_NS else 0
        tail = _tail(path, status.st_size) if may_grow else b""
        self._hashed[path] = _Hashed(status.st_ino, status.st_size, ctime_ns, hasher, tail)
        return hasher.hexdigest()


def _kind_of(name: str, files: RunFiles, earlier: Entry | None) -> Kind:
    """Return the kind of a regular file. This host's journal knows little of one that it has only downloaded."""
    earlier_kind = earlier and earlier.kind
    if name not in files:
        return Kind.SHARED if name in files.logs else Kind.UNORDERED
    if name in files.unordered or (earlier_kind is Kind.UNORDERED and name not in files.written):
        return Kind.UNORDERED
    if name in files.prepared:
        return Kind.PREPARED
    if name in files.logs:
        return Kind.LOG
    return Kind.MODEL if name in files.models or earlier_kind is Kind.MODEL else Kind.FILE


def _has_entries(directory: str) -> bool:
    with os.scandir(directory) as entries:  # `Path.iterdir` would read all of them
        return any(entries)


def _tail(path: str, num_bytes: int) -> bytes:
    with Path(path).open("rb") as file:
        file.seek(max(0, num_bytes - _TAIL_BYTES))
        return file.read(min(num_bytes, _TAIL_BYTES))


def is_private(path: Path) -> bool:
    """Return whether a file may be a credential. safetensors makes its files private too, but those are larger."""
    status = path.stat()
    return status.st_size <= MAX_CREDENTIAL_BYTES and not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
