"""Finds the files that a rank's native code writes during training, in directories that the program hasn't created.

Anybody may put a file there, so `discovery` takes one only if the rank was seen to write it. If the kernel doesn't name
the writer, a file is the rank's if that holds it open, and another's if the rank has written too few bytes for it.
Any other file is *unattributed*: it may be a key, so it isn't uploaded, and it may be a result, so the launch fails.
"""

import os
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from outlast.launch.outputs.journal import Journal, note
from outlast.launch.outputs.names import parent_of
from outlast.launch.outputs.records import Finding
from outlast.utils.files.directory_watch import DirectoryWatch
from outlast.utils.files.open_files import file_id, files_open_for_writing, files_with_writers
from outlast.utils.files.own_writes import own_writes
from outlast.utils.user_sources import imported_user_files

MAX_DIRECTORIES = 500
"""The number of directories that a rank watches. All of a user's processes together may get only 8,192 watches."""
MAX_ENTRIES = 500
"""The number of a directory's entries that are examined, since it may hold a dataset."""
MIN_STEPS = 10
"""The number of steps that show how much each step writes anyway, such as its events and its console line."""


class NativeWrites:
    """Watches the directories in which a rank may write its results."""

    def __init__(self) -> None:
        self._watch: DirectoryWatch | None = None
        self._pid = 0
        self._directories = set[str]()
        self._settled = set[str]()
        """The paths whose further changes need no examination."""
        self._num_steps = 0
        self._usual_bytes = 0
        """The least that a step without an unexplained change has written."""

    @own_writes()
    def start(self, journal: Journal) -> None:
        """Watch the directories that the program has used so far, and those below its working directory."""
        if not self._watch:
            self._watch = DirectoryWatch()
            self._pid = os.getpid()
        history = journal.read()
        self._settled |= {*history.written, *map(str, imported_user_files())}  # a user may edit those meanwhile
        unwatched = {journal.run_dir, *history.new_dirs, *history.caches, *history.excluded, *journal.excluded}
        used = sorted({*history.named_dirs, *map(parent_of, history.written)} - unwatched)
        for directory in (
            journal.cwd,
            *used,
            *islice(_directories_below(journal.cwd, unwatched), MAX_DIRECTORIES // 2),
        ):
            self.add_directory(directory)

    def add_directory(self, directory: str) -> None:
        """Watch a directory that the program uses, if training has begun."""
        if self._watch and directory not in self._directories and len(self._directories) < MAX_DIRECTORIES:
            self._directories.add(directory)
            self._watch.add(directory)

    def on_observed_write(self, path: str) -> None:
        """Note a file or a new directory that the journal already has."""
        if self._watch:
            self._settled.add(path)
            self.add_directory(parent_of(path))

    @own_writes()
    def record(self, written_bytes: int | None, is_step_end: bool) -> None:
        """Record the files that have changed, given how much the rank has written in this step, if that is known."""
        if not self._watch or os.getpid() != self._pid:  # a fork would take the rank's events
            return
        changes = {path: change for path, change in self._watch.read().items() if path not in self._settled}
        usual_bytes = self._usual_bytes if is_step_end and self._num_steps >= MIN_STEPS else 0
        for path, change in changes.items():
            if change.is_own is None:
                self._infer_writer(path, None if written_bytes is None else written_bytes - usual_bytes)
            elif change.is_own and os.path.lexists(path):
                note(Finding(path, "renamed" if change.is_renamed else "native", None))
        if is_step_end and not changes and written_bytes is not None:
            self._usual_bytes = min(self._usual_bytes, written_bytes) if self._num_steps else written_bytes
            self._num_steps += 1

    def _infer_writer(self, path: str, extra_bytes: int | None) -> None:
        """Record a changed file whose writer the kernel doesn't name, given how much more the rank has written."""
        num_bytes = _size_of(path)
        if not num_bytes:
            return
        if Path(path).resolve() in files_open_for_writing():
            note(Finding(path, "native", None))
            self._settled.add(path)
        elif extra_bytes is None or num_bytes <= extra_bytes:
            if file_id(Path(path)) not in files_with_writers():  # as the log of `tee` is
                note(Finding(path, "unattributed", None))
            self._settled.add(path)


native_writes = NativeWrites()


def _directories_below(top: str, unwatched: Collection[str]) -> Iterator[str]:
    """Yield the directories below one, breadth first, apart from the hidden ones and some others."""
    queue = deque([top])
    while queue:
        with suppress(OSError), os.scandir(queue.popleft()) as entries:
            for entry in islice(entries, MAX_ENTRIES):
                if entry.is_dir() and not entry.name.startswith(".") and entry.path not in unwatched:
                    queue.append(entry.path)
                    yield entry.path


def _size_of(path: str) -> int:
    """Return the size of a file, or of the first files in a directory. It is 0 if that has been deleted."""
    with suppress(OSError):
        files = [Path(path), *islice(Path(path).rglob("*"), MAX_ENTRIES)]
        return sum(file.stat().st_size for file in files if file.is_file())
    return 0
