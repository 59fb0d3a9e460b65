"""Gives a host's files the versions of a manifest, from what this disk has. `download` gets the rest.

Nothing is deleted here. A file that is in the way is put aside, so that the launcher can still undo the start.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

from outlast.launch.outputs.disk import describe_file
from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import Namer, is_excluded, path_of, temporary_root
from outlast.launch.outputs.places import RestorePlaces
from outlast.launch.outputs.records import Directory, Finding, Record, Role, Transfer, Write, version_of
from outlast.launch.outputs.restarts.manifest import RESULT_KINDS, Entry, Kind, Manifest, hash_of_start
from outlast.launch.outputs.restarts.ownership import RunFiles, is_file
from outlast.launch.outputs.restarts.renames import repeat_renames
from outlast.launch.outputs.restarts.storage import (
    SMALL_BYTES,
    Area,
    FileStorage,
    copy_out,
    duplicate,
    is_directory,
    refill,
)
from outlast.utils.files.atomic_fs import unique_suffix
from outlast.utils.files.open_files import file_id
from outlast.utils.messages.log import logger

MAX_COPIED_BYTES = 64 << 20
"""A longer log is cut in place, which can't be undone."""


class Arrival:
    """One restoration of a checkpoint's files. Call its methods inside `own_writes`.

    Args:
        journal: This host's journal.
        storage: Has the files that were put aside, and the kept versions.
        manifest: The files at the checkpoint.
        later: The manifests at which this start may arrive afterwards, whose versions must survive.
        is_repeated: Whether this start has arrived at this manifest before.
    """

    def __init__(
        self, journal: Journal, storage: FileStorage, manifest: Manifest, later: Collection[Manifest], is_repeated: bool
    ) -> None:
        self._journal = journal
        self._storage = storage
        self.manifest = manifest
        self._later = later
        self._is_repeated = is_repeated
        self._open_files = storage.open_files()
        self._history = journal.read()
        self._files = RunFiles.of(journal, self._history)
        self._places = RestorePlaces(journal, self._history, manifest.entries)

    def restore(self) -> dict[str, Entry]:
        """Restore what this disk has. Return the entries that need the store."""
        entries = self.manifest.entries
        for name in self._files.results - entries.keys():
            self._remove(name)
        for name, entry in entries.items():
            if entry.kind is Kind.DELETED and (name in self._files or self._storage.find("original", name)):
                self._remove(name)
        self._remove_directories()
        for name, place in self._storage.files_in("original").items():
            if name not in entries and not os.path.lexists(path := path_of(self._journal, name)):
                copy_out(place, path)  # the program had yet to replace it
        return {name: entry for name, entry in entries.items() if not self._restore_file(name, entry)}

    def install(self, name: str, entry: Entry, source: Path, is_disposable: bool = False) -> None:
        """Give a path a version, with which another file begins. If that `is_disposable`, it may be moved there."""
        path = path_of(self._journal, name)
        num_bytes = entry.num_bytes if entry.hash else source.stat().st_size
        if self._is_open(path) and name in self._files:
            self._save_before_change(name, path)
            refill(path, source, num_bytes)
        else:
            self.create_directory(path.parent)
            staged = path.with_name(f".{unique_suffix()}")
            _stage(source, staged, num_bytes, is_disposable)
            if temporary_root(path.name):  # as `tempfile` has created it, in a directory that all users share
                staged.chmod(0o600)
            self._clear(name, path)
            staged.replace(path)
        with suppress(OSError, OverflowError):  # trainers find their oldest checkpoint by this time
            os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
        self._adopt(path, entry)

    def remove_substitutes(self, lacking: Mapping[str, Entry]) -> None:
        """Remove what lies in place of results that are lost, such as untrained weights or another job's files."""
        for name, entry in lacking.items():
            path = path_of(self._journal, name)
            is_foreign = path.exists() and self._history.foreign.get(str(path)) == version_of(path)
            if entry.kind in RESULT_KINDS and name in self._files.prepared:
                self._remove(name)
            elif is_foreign and self._may_change(name):
                rename_foreign(self._journal, path)

    def finish(self) -> None:
        """Create the manifest's links and empty directories, and give its directories their times."""
        for name, entry in sorted(self.manifest.entries.items(), reverse=True):
            path = path_of(self._journal, name)
            if entry.kind not in (Kind.LINK, Kind.DIRECTORY) or not self._may_change(name):
                continue
            with suppress(OSError, OverflowError):
                if entry.kind is Kind.LINK and not (path.is_symlink() and str(path.readlink()) == entry.target):
                    self.create_directory(path.parent)
                    self._clear(name, path)
                    self._adopt(path, entry)
                    path.symlink_to(entry.target)
                elif entry.kind is Kind.DIRECTORY and (not entry.num_bytes or is_directory(path)):
                    self.create_directory(path)
                    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))

    def create_directory(self, directory: Path) -> None:
        """Create a directory with its parents. They count as the program's, which has created them elsewhere."""
        if absent := [each for each in (directory, *directory.parents) if not each.exists()]:
            self._journal.note(*(Directory(str(each), "new", is_created=True, in_training=True) for each in absent))
            for each in reversed(absent):
                each.mkdir(mode=0o700 if temporary_root(each.name) else 0o777, exist_ok=True)

    def _restore_file(self, name: str, entry: Entry) -> bool:
        """Return whether a path needs nothing from the store, once it has got what this disk has."""
        path = path_of(self._journal, name)
        if name in self._files.shared or entry.kind in (Kind.DIRECTORY, Kind.LINK, Kind.DELETED, Kind.SHARED):
            return True
        if is_excluded(self._journal, name):  # only since that checkpoint
            return True
        if entry.kind is Kind.PREPARED and not entry.hash:
            return True
        if not self._may_change(name):
            return entry.begins(path) if entry.hash else path.exists()
        if entry.kind is Kind.UNORDERED:
            file = describe_file(path)
            return file is not None and name not in self._files.prepared and file.version.mtime_ns >= entry.mtime_ns
        if entry.begins(path):
            is_longer = path.stat().st_size > entry.num_bytes
            if is_longer and name not in self._files and entry.kind is Kind.LOG:
                self._journal.note(Role(str(path), "shared"))  # nothing on this disk says who has added the rest
            elif is_longer:
                self._cut(name, entry, path)
            elif name not in self._files or self._is_from_other_journal(path, entry):
                self._adopt(path, entry)
            return True
        if (kept := self._storage.find("kept", entry.hash)) and entry.begins(kept):
            self.install(name, entry, kept)
            return True
        if entry.kind is Kind.LOG and name not in self._files and is_file(path):
            self._journal.note(Role(str(path), "shared"))  # such as a sweep's table, which this host has too
            return True
        return False

    def _may_change(self, name: str) -> bool:
        """Return whether a manifest, which may be from an untrusted store, can decide what is at a path."""
        return name in self._files or self._places.allows(name)

    def _cut(self, name: str, entry: Entry, path: Path) -> None:
        if self._is_open(path) or (entry.num_bytes > MAX_COPIED_BYTES and not self._later):
            self._save_before_change(name, path)
            os.truncate(path, entry.num_bytes)
        else:
            self.install(name, entry, path)

    def _remove(self, name: str) -> None:
        path = path_of(self._journal, name)
        if is_file(path) and not self._is_open(path) and name not in self._files.unordered:
            self._displace(name, path)

    def _remove_directories(self) -> None:
        """Remove the empty directories that training has created since the checkpoint."""
        later = {*map(Namer(self._journal).name_of, self._history.created_dirs - self._history.prepared_dirs)}
        for name in sorted(later - self.manifest.entries.keys() - self._files.others_dirs, reverse=True):
            path = path_of(self._journal, name)
            if is_directory(path) and not any(path.iterdir()):
                self._storage.move(path, "aside", name)

    def _clear(self, name: str, path: Path) -> None:
        """Move away whatever is at a path of the run."""
        if not os.path.lexists(path):
            return
        original = self.manifest.originals.get(name)
        if name in self._files or self._storage.find("original", name):
            self._displace(name, path)
        elif original and original.equals(path):
            self._storage.move(path, "original", name)
        else:
            rename_foreign(self._journal, path)

    def _displace(self, name: str, path: Path) -> None:
        self._storage.move(path, "aside" if self._is_from_earlier_start(name) else "undone", name)

    def _is_from_earlier_start(self, name: str) -> bool:
        """Return whether a file must come back if this start is undone."""
        return not (self._is_repeated or name in self._files.prepared or self._storage.find("aside", name))

    def _save_before_change(self, name: str, path: Path) -> None:
        """Put a copy aside of a file that is about to change in place, unless that would take long."""
        is_needed = path.stat().st_size <= SMALL_BYTES or any(name in each.entries for each in self._later)
        if is_needed and self._is_from_earlier_start(name):
            self._storage.copy(path, "aside", name, may_link=False)

    def _adopt(self, path: Path, entry: Entry) -> None:
        records: list[Record] = [Role(str(path), "result")]
        if entry.kind is Kind.PREPARED:
            records = [Write(str(path), in_training=False, is_owned=True)]
        elif entry.kind is Kind.LOG:
            records.append(Write(str(path), "log"))
        elif entry.is_stored or entry.kind is Kind.MODEL:  # an adopted file is uploaded even if it is private
            records.append(Finding(str(path), "adopted", version_of(path)))
        self._journal.note(*records)

    def _is_from_other_journal(self, path: Path, entry: Entry) -> bool:
        """Return whether a result belongs in the store, but only an earlier journal has seen it being written."""
        history = self._history
        is_known = str(path) in history.written_in_training or str(path) in history.adopted
        return entry.is_stored and entry.kind in (Kind.FILE, Kind.MODEL) and not is_known

    def _is_open(self, path: Path) -> bool:
        return not path.is_symlink() and file_id(path) in self._open_files


def rebuilt_files(journal: Journal, storage: FileStorage, manifest: Manifest, allows_change: bool) -> dict[str, Entry]:
    """Return the entries of the prepared files that keep this start's version instead of a manifest's.

    That is a large one that training has changed since. Nothing has kept its earlier version, but it is aside, so this
    start has prepared it again. If the launch allows a change, it is also each small one but the caches, because such a
    file may record the script's settings.
    """
    caches = RunFiles.of(journal, journal.read()).caches if allows_change else set()
    entries = dict[str, Entry]()
    for name, entry in manifest.entries.items():
        path = path_of(journal, name)
        if entry.kind is not Kind.PREPARED or not path.is_file():
            continue
        if entry.hash:
            is_rebuilt = allows_change and name not in caches and not entry.equals(path)
        else:
            place = storage.find("aside", name)
            is_rebuilt = place and version_of(place) != (entry.num_bytes, entry.mtime_ns)
        if is_rebuilt:
            status = path.stat()
            entries[name] = Entry(entry.kind, status.st_size, status.st_mtime_ns, hash_of_start(path, status.st_size))
            storage.copy(path, "kept", entries[name].hash)
    return entries


def put_back(journal: Journal, storage: FileStorage, areas: Sequence[Area] = ("arrived", "aside")) -> None:
    """Move the files of some areas to their paths. The store needn't get them again because of that."""
    history = journal.read()
    names = {name for area in areas for name in storage.files_in(area)} & history.transfers.keys()
    open_files = storage.open_files()
    if not storage.arrival_marker.exists():
        repeat_renames(journal, storage)
        _join_shared_logs(journal, storage, history)
    for area in areas:
        storage.put_back(area, open_files)
    files = {name: describe_file(path_of(journal, name)) for name in names}
    # A rename changes the time by which `transfer.is_sent` recognizes a file.
    if sent := {name: file for name, file in files.items() if file and file.version == history.sent(name)}:
        journal.note(*(Transfer(name, file.version, file.ctime_ns) for name, file in sent.items()))


def _join_shared_logs(journal: Journal, storage: FileStorage, history: History) -> None:
    """Add to the logs that are aside what another job has written at their paths meanwhile."""
    namer = Namer(journal)
    for name in {*map(namer.name_of, history.logs)} - {*map(namer.name_of, history.preparing)}:
        path = path_of(journal, name)
        place = storage.find("aside", name)
        if place and path.is_file() and not storage.find("original", name):
            journal.note(Role(str(path), "shared"))
            with place.open("ab") as log:
                log.write(path.read_bytes())


def rename_foreign(journal: Journal, path: Path) -> None:
    """Give a file that somebody else has written at a path of this run another name, and say so."""
    names = (path.with_name(f"{path.name}.other{number or ''}") for number in count())
    target = next(each for each in names if not os.path.lexists(each))
    journal.note(Finding(str(target), "foreign", version_of(path)))
    path.rename(target)
    logger.info(
        f"outlast: {path} is one of this run's paths, but somebody else has written it; it is now {target.name}"
    )


def _stage(source: Path, staged: Path, num_bytes: int, is_disposable: bool) -> None:
    """Make a new file with the first bytes of another, without a copy if that is possible."""
    with suppress(OSError):  # it is on another file system
        if is_disposable:
            os.truncate(source, num_bytes)
            source.rename(staged)
            return
        if source.stat().st_size == num_bytes:
            duplicate(source, staged)
            return
    staged.touch(mode=source.stat().st_mode & 0o777)
    refill(staged, source, num_bytes)
