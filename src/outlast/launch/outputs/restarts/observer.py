"""What a rank does just before its program changes or reads a file, so that a later start finds the earlier state."""

import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import ClassVar

from outlast.config.context.launch_context import launch_context
from outlast.launch.outputs.journal import Journal, note
from outlast.launch.outputs.names import Namer, parent_of, root_of
from outlast.launch.outputs.records import FileVersion, Finding, Rename, Role, version_of
from outlast.launch.outputs.restarts.manifest import manifests_of
from outlast.launch.outputs.restarts.storage import SMALL_BYTES, Area, FileStorage, is_directory
from outlast.launch.outputs.restarts.unrestored import UnrestoredFiles
from outlast.utils.files.open_files import files_open_for_writing
from outlast.utils.files.own_writes import own_writes
from outlast.utils.processes.rank_env import RankEnv

MAX_REMEMBERED = 100_000
"""The number of paths that a process remembers having read or looked for, since it may be scanning a dataset."""
MAX_CACHES = 1000
"""The number of caches that it records, which is that of the prepared files in a journal."""
CHECK_INTERVAL_S = 0.5
"""The shortest interval at which it looks whether the program has closed its logs."""


class FileObserver:
    """Keeps the versions that a program is about to destroy. Call its methods inside `own_writes`.

    Args:
        journal: This host's journal.

    Attributes:
        storage: Holds the versions.
        manifests: Name the versions to keep.
        unrestored: The files that the program must not use.
    """

    rank_pid: ClassVar[int | None] = None
    """The rank's process id, in a child that hasn't inherited the rank's observer."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._history = journal.read()
        """The journal as of the last time that a path was unknown."""
        self.storage = FileStorage(journal, lambda: journal.read().created_dirs)
        self.manifests = manifests_of(journal.run_dir)
        self.unrestored = UnrestoredFiles(journal)
        self._pid = self.rank_pid or os.getpid()
        self._started_ns = time.time_ns()
        self._read = set[str]()
        """The paths that the code before training has read, or has tried to."""
        self._read_dirs = set[str]()
        self._processed = set[str]()
        """The paths that the program has lately copied, or has read during training. It may delete them next."""
        self._looked_for = set[str]()
        self._prepared = set[str]()
        """The paths that it has created, until it consults them."""
        self._num_caches = 0
        self._appended = set[str]()
        """The logs that the program has opened, and may not have closed yet."""
        self._appended_by_threads = set[str]()
        self._earlier_bytes = dict[str, int]()
        """Each log that the code before training appends to -> its size when this process first did so."""
        self._closed = dict[str, FileVersion | None]()
        self._checked_at = -math.inf
        self._writers = dict[str, threading.Thread]()
        """Each file that was opened since the last checkpoint -> the thread that did so."""
        self._other_threads = set[threading.Thread]()
        """The threads that were running beside the one that trains at that checkpoint."""

    # Reads -----------------------------------------------------------------------------------------

    def on_read(self, path: str) -> None:
        """Note that the program is about to open a file for reading."""
        self.unrestored.on_read(path)
        if path in self._prepared:
            self._note_cache(path)
        elif launch_context.has_begun:
            self.on_processing(path)
        elif len(self._read) < MAX_REMEMBERED:
            self._read.add(path)
            self._read_dirs.add(parent_of(path))

    def on_processing(self, path: str) -> None:
        """Note that the program uses a file's contents in a way that a restart may undo."""
        if len(self._processed) >= MAX_REMEMBERED:
            self._processed.clear()
        self._processed.add(path)

    def on_absent(self, path: str) -> None:
        """Note that the program has found nothing at a path. Training is observed only if a file is unrestored."""
        self.unrestored.on_absent(path)
        if len(self._looked_for) < MAX_REMEMBERED:
            self._looked_for.add(path)

    def _note_cache(self, path: str) -> None:
        self._prepared.discard(path)
        self._num_caches += 1
        if self._num_caches <= MAX_CACHES:
            note(Role(path, "consulted"))

    # Changes ---------------------------------------------------------------------------------------

    def on_create(self, path: str) -> None:
        """Note that the program is about to create or replace a file."""
        self.unrestored.on_replacement(path)
        self._history.owned.add(path)
        if self._closed.pop(path, None):
            note(Finding(path, "closed", None))
        if launch_context.has_begun:
            return
        if path in self._read or path in self._looked_for:
            self._note_cache(path)
        elif len(self._prepared) < MAX_REMEMBERED:
            self._prepared.add(path)

    def on_write(self, path: str) -> None:
        """Note the thread that is about to write a file, other than by appending."""
        thread = threading.current_thread()
        if not launch_context.has_begun:
            return
        if thread in self._other_threads or os.getpid() != self._pid:
            note(Role(path, "unordered"))
        elif thread is not threading.main_thread():
            self._writers[path] = thread

    def on_append(self, path: str) -> None:
        """Note that the program is about to append to a file. If that has changed since it was closed, it is shared."""
        if not launch_context.has_begun and path not in self._earlier_bytes:
            version = version_of(path)
            self._earlier_bytes[path] = version.num_bytes if version else 0
        self._writers.pop(path, None)  # a resume cuts a log back, whichever thread has created it
        if closed := self._closed.pop(path, None):
            note(Finding(path, "closed", None))
            if version_of(path) not in (closed, None):
                note(Role(path, "shared"))
        if threading.current_thread() is threading.main_thread():
            self._appended.add(path)
        else:  # that may append at any moment
            self._appended_by_threads.add(path)

    def drop_repeated_rows(self) -> None:
        """Cut back the logs to which this start has appended exactly what an earlier one had written before training.

        This is for a restart without a checkpoint. Any other rows stay, as the program may be continuing its work.
        """
        history = self._journal.read()
        if not (history.starts and _is_alone()):  # only a start that has reached training has left nothing to continue
            return
        for path, num_bytes in self._earlier_bytes.items():
            if 0 < num_bytes <= SMALL_BYTES and path in history.owned and path not in history.shared:
                with suppress(OSError), Path(path).open("r+b") as log:
                    if log.read(num_bytes) == log.read(num_bytes + 1):
                        log.truncate(num_bytes)

    def on_commit(self) -> None:
        """Record the logs that the program has closed. With several ranks, any of them may write the next row."""
        if not (self._appended and _is_alone()) or time.monotonic() < self._checked_at + CHECK_INTERVAL_S:
            return
        self._checked_at = time.monotonic()
        paths, self._appended = self._appended, set()
        with own_writes():
            versions = {path: version_of(path) for path in paths}
            open_files = files_open_for_writing()
        for path, version in versions.items():
            if Path(path).resolve() in open_files:
                self._appended.add(path)
            elif path in self._history.owned and path not in self._appended_by_threads:
                self._closed[path] = version
                note(Finding(path, "closed", version))

    def on_capture(self) -> None:
        """Record the files of other threads, whose work may belong before this checkpoint although it ends later."""
        self._other_threads = {*threading.enumerate()} - {threading.current_thread()}
        writers, self._writers = self._writers, {}
        for path, thread in [*writers.items()]:
            if thread in self._other_threads:
                note(Role(path, "unordered"))

    def before_truncation(self, path: str) -> None:
        """Keep a file that is about to be emptied. A large one moves away, and an empty one takes its place."""
        if not (Path(path).is_file() and os.access(path, os.W_OK)):
            return
        self._keep([path], is_deletion=False)
        status = os.lstat(path)
        if status.st_nlink == 1 or status.st_size <= SMALL_BYTES:
            return
        if Path(path).resolve() in files_open_for_writing():  # the program goes on using this very file
            self._copy_linked(Path(path))
        else:
            Path(path).unlink()
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, status.st_mode & 0o777))

    def before_update(self, path: str) -> None:
        """Keep a file that is about to be updated in place, unless it is large or was there before the run."""
        if not self._is_owned(path):
            return
        self.on_create(path)
        if os.lstat(path).st_size <= SMALL_BYTES:
            self._keep([path], is_deletion=False)
        else:
            note(Role(path, "unordered"))

    def before_replacement(self, path: str) -> None:
        """Keep a file onto which another is about to be renamed."""
        if os.path.lexists(path) and not is_directory(Path(path)):
            self._keep([path], is_deletion=False)

    def note_users_rename(self, source: str, target: str) -> bool:
        """Record a rename if the code before training makes it, and the file was there before the run. Return that."""
        if launch_context.has_begun or not _may_be_undone():
            return False
        self._history = self._journal.read()
        inode = os.lstat(source).st_ino
        earlier = self._history.renames.get(inode)
        if earlier and source in (earlier.source, earlier.target):
            source = earlier.source
        elif not self._precedes_run(source):
            return False
        self._journal.note(Rename(source, target, inode))
        return True

    def before_deletion(self, path: str, is_rename: bool = False) -> None:
        """Keep a file, or the files of a directory, that is about to be deleted or renamed."""
        # A resume may undo a new name from training, and a user's file would then have none.
        is_deletion = not (is_rename and launch_context.has_begun)
        if is_directory(Path(path)):
            files = [f"{parent}/{name}" for parent, _, names in os.walk(path) for name in names]
            if launch_context.has_begun and not self._read.isdisjoint(files):
                self._read.update(files)  # such as the checkpoint that it has loaded
            self._keep(files, is_deletion)
        elif os.path.lexists(path):
            self._keep([path], is_deletion)

    def _is_owned(self, path: str) -> bool:
        if path not in self._history.owned:  # another process may have created it
            self._history = self._journal.read()
        return path in self._history.owned

    def _keep(self, paths: Iterable[str], is_deletion: bool) -> None:
        if not _may_be_undone():
            return
        namer = Namer(self._journal)
        paths = [path for path in paths if not namer.is_excluded(path)]
        if not self._history.owned.issuperset(paths):
            self._history = self._journal.read()
        manifests = self.manifests.all()
        is_returning = self.storage.is_returning
        area: Area = "arrived" if is_returning and self.storage.arrival_marker.exists() else "aside"
        has_consumed = False
        for path in paths:
            name = namer.name_of(path)
            with suppress(OSError):  # then a resume says that it can't restore the file
                for entry in (manifest.entries.get(name) for manifest in manifests):
                    if entry and entry.hash and not self.storage.find("kept", entry.hash) and entry.begins(Path(path)):
                        self.storage.copy(Path(path), "kept", entry.hash)
                if self._is_from_run(path):
                    if is_returning and self._precedes_start(path) and not self.storage.find(area, name):
                        self.storage.copy(Path(path), area, name)
                elif self._is_original(path, is_deletion):
                    self._keep_original(path, name, is_deletion)
                elif is_deletion and not (launch_context.has_begun or has_consumed):
                    has_consumed = True
                    note(Role(path, "consumed"))

    def _is_from_run(self, path: str) -> bool:
        """Return whether the run has written a file, perhaps through native code or another program."""
        history = self._history
        return path in history.owned or root_of(parent_of(path), history.created_dirs) is not None

    def _precedes_start(self, path: str) -> bool:
        """Return whether a file of the run is a result that the arrival would find, had this start left it alone."""
        if launch_context.has_begun:
            return True
        history = self._history
        is_prepared = path in history.owned and path not in history.results
        return not is_prepared and 0 < history.started_ns <= os.lstat(path).st_mtime_ns < self._started_ns

    def _precedes_run(self, path: str) -> bool:
        """Return whether a file hasn't changed since the first launch, so that it is certainly the user's."""
        return os.lstat(path).st_ctime_ns < self._history.launched_ns

    def _is_original(self, path: str, is_deletion: bool) -> bool:
        """Return whether the next start needs a file from before the run, because this one has or may have read it."""
        if is_deletion and path in self._processed and self._precedes_run(path):
            return True
        if not launch_context.has_begun:
            return not is_deletion and path in self._read
        if not is_deletion or path in self._read:
            return True
        return os.lstat(path).st_size > SMALL_BYTES and (self._may_have_read(path) or self._precedes_run(path))

    def _may_have_read(self, path: str) -> bool:
        """Return whether the code before training has read a file. Native code reads weights beside their config."""
        return path in self._read or (parent_of(path) in self._read_dirs and parent_of(path) != self._journal.cwd)

    def _keep_original(self, path: str, name: str, is_deletion: bool) -> None:
        if not self.storage.find("original", name):
            self.storage.copy(Path(path), "original", name)
        # The store gets a starting point, but not a dataset that the program deletes as it goes, or a backup's source.
        if is_deletion:
            is_starting_point = launch_context.has_begun and path in self._read
        else:
            is_starting_point = self._may_have_read(path)
        if is_starting_point:
            note(Role(path, "original"))

    def _copy_linked(self, path: Path) -> None:
        """Replace the areas' links to a file with copies."""
        for area in ("aside", "arrived", "original", "kept"):
            for place in self.storage.files_in(area).values():
                if place.samefile(path):
                    place.unlink()
                    shutil.copy2(path, place)


def _may_be_undone() -> bool:
    """Return whether a later start may need the files that this one has found. A pool's may find the script's loops."""
    plan = launch_context.plan
    return plan.has_single_launcher or bool(plan.loops and not plan.loops.obstacle and not launch_context.has_begun)


def _is_alone() -> bool:
    """Return whether this process is the run's only rank."""
    return launch_context.num_groups == 1 and RankEnv.from_env().size == 1


def is_loader_worker() -> bool:
    """Return whether this process is a worker of a `DataLoader`. What that writes is a cache, whenever it does so."""
    data = sys.modules.get("torch.utils.data")
    return data is not None and data.get_worker_info() is not None


observer_of = cache(FileObserver)
"""Returns this process's observer for a journal."""
