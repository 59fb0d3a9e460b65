"""The search for the files that native code and other programs have written in the program's directories.

The observed writes say where to look. A directory that the program has created, and that has a result, is searched
with its subdirectories. The working directory, the other directories with a result and the other ones that the program
has created are searched with only the subdirectories that have appeared after training. Anybody may put a file
into a directory that the program hasn't created, so one from there counts only if `native_writes` or `activity`
explains it.

What is found goes into the journal, so that from then on it costs as much as a file that was seen to be written.
"""

import os
import stat
import tempfile
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import cache
from itertools import islice
from typing import NamedTuple

from outlast.core.run_dir.own_files import is_own_path
from outlast.launch.outputs.disk import CACHE_TAG, run_files, shared_dirs, tagged_caches
from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import RESTARTS, SHARED_MEMORY, parent_of, path_string_of, root_of, upwards
from outlast.launch.outputs.records import Finding, version_of

MAX_QUICK_ENTRIES = 2000
"""The number of unknown files and directories at which a search during training ends, whatever the size of the data."""
MAX_QUICK_ENTRIES_PER_DIRECTORY = 500
MAX_SKIPPED = 100
"""The number of files and directories that are named, because they have changed but may be anyone's."""


class _Depth(Enum):
    """Which subdirectories of a directory are searched."""

    NONE = auto()
    APPEARED = auto()
    ALL = auto()


class _Place(NamedTuple):
    """A directory to search.

    Attributes:
        path: The directory, as the program spells it.
        depth: Which of its subdirectories are searched too.
        is_new: Whether the program has created it, so that none of its files is from before the run.
        has_prepared: Whether its files from before training may belong to the results.
    """

    path: str
    depth: _Depth
    is_new: bool
    has_prepared: bool


def discover(journal: Journal, is_complete: bool = False, is_finished: bool = False) -> bool:
    """Record the files that nobody was seen to write, and return whether there are new ones.

    Args:
        journal: This host's journal.
        is_complete: Whether to examine every file, and not only the first few.
        is_finished: Whether the program has completed the run. Until then, any host writes the files from before
            training again, so they can wait.
    """
    history = journal.read()
    if not history.launch.periods:
        return False
    findings = [*_Search(journal, history, is_finished).run(is_complete)]
    # Another launch records a file before it writes that, so its journal is read after the search.
    others = {*map(_resolver(), _paths_of_other_launches(journal, history))} if findings else set[str]()
    if own := [finding for finding, real_path in findings if not root_of(real_path, others)]:
        journal.note(*own)
    return bool(own)


def note_final_versions(journal: Journal) -> None:
    """Record the state of the found files once the program has exited. Whoever changes one later isn't the program."""
    history = journal.read()
    if paths := (history.found | history.nearby) - history.written - history.launch.final.keys():
        journal.note(*(Finding(path, "final", version_of(path)) for path in paths))


class _Search:
    """One pass over the program's directories, breadth first."""

    def __init__(self, journal: Journal, history: History, is_finished: bool) -> None:
        self._history = history
        self._is_finished = is_finished
        self._resolve = _resolver()
        self._run_dir = os.path.realpath(journal.run_dir)
        self._queue = deque(_places(journal, history))
        self._queued = {os.path.realpath(place.path) for place in self._queue}
        self._num_skipped = len(history.skipped)
        caches = history.caches | history.excluded
        self._native = {self._resolve(path) for path in history.native if not root_of(path, caches)}
        self._unattributed = {self._resolve(path) for path in history.unattributed if not root_of(path, caches)}

        excluded = {journal.run_dir, journal.store, *history.excluded, *history.caches, *history.checkpoints} - {""}
        excluded.update(journal.excluded)
        known = {*history.paths, *history.nearby, *(file.path for file in run_files(journal)), *excluded}
        known.update(path_string_of(journal, name) for name in (*history.downloaded_s, *history.log_transfers))
        self._known = {*map(self._resolve, known), *map(os.path.realpath, excluded)}
        directories = {*map(parent_of, self._known), *self._queued}
        self._explained_dirs = {above for directory in directories for above in upwards(directory)}

    def run(self, is_complete: bool) -> Iterator[tuple[Finding, str]]:
        """Yield the new findings, each with its resolved path."""
        remaining = MAX_QUICK_ENTRIES
        while self._queue and (is_complete or remaining > 0):
            place = self._queue.popleft()
            limit = None if is_complete else MAX_QUICK_ENTRIES_PER_DIRECTORY
            for path, real_path in islice(self._unknown_entries(place.path), limit):
                remaining -= 1
                with suppress(OSError):  # it has just been deleted
                    if finding := self._examine(path, real_path, place):
                        yield finding, real_path

    def _unknown_entries(self, directory: str) -> Iterator[tuple[str, str]]:
        real_dir = os.path.realpath(directory).removesuffix("/")
        with suppress(OSError, ValueError), os.scandir(directory) as entries:
            for entry in entries:
                real_path = f"{real_dir}/{entry.name}"
                is_ordinary = not entry.name.startswith(".") and entry.name not in ("__pycache__", RESTARTS)
                if is_ordinary and real_path not in self._known and not is_own_path(real_path, self._run_dir):
                    yield entry.path, real_path

    def _examine(self, path: str, real_path: str, place: _Place) -> Finding | None:
        status = os.lstat(path)
        launch = self._history.launch
        is_changed = launch.was_training(status.st_ctime_ns)
        if stat.S_ISDIR(status.st_mode):
            if real_path in self._queued or self._enter(path, real_path, status, place):
                return None
            is_explained = real_path in self._explained_dirs or real_path.startswith(f"{self._run_dir}/")
            return self._skip(path, real_path) if is_changed and not (is_explained or _is_someone_elses(path)) else None
        if not (stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)):
            return None
        # Elsewhere, it may be the growing log of `tee` or of a monitor, for which no checkpoint should wait.
        is_found = place.is_new or place.depth is _Depth.ALL or real_path in self._native
        finding = Finding(path, "found" if is_found else "nearby", None)
        if is_changed:  # `chmod` and `ln` change the `ctime` of an old file too
            is_written = place.is_new or launch.was_training(status.st_mtime_ns)
            # Not even the program's Python code is observed in a cache.
            is_own = finding.kind == "found" or root_of(path, self._history.caches)
            if is_written and (is_own or launch.was_active(status.st_mtime_ns, status.st_size)):
                return finding
            return self._skip(path, real_path)
        is_prepared = place.has_prepared and status.st_ctime_ns >= self._history.launched_ns
        return finding if is_prepared and self._is_finished else None

    def _enter(self, path: str, real_path: str, status: os.stat_result, place: _Place) -> bool:
        """Queue a subdirectory if it is to be searched, and return whether it is."""
        has_appeared = place.depth is _Depth.APPEARED and self._has_appeared(path, status)
        is_included = place.depth is _Depth.ALL or has_appeared or real_path in self._native
        if not is_included or _is_someone_elses(path):
            return False
        self._queued.add(real_path)
        self._queue.append(_Place(path, _Depth.ALL, place.is_new, has_prepared=True))
        return True

    def _has_appeared(self, directory: str, status: os.stat_result) -> bool:
        """Return whether a directory was created or moved here after training. Python can't read its creation time."""
        trained_ns = self._history.launch.trained_ns
        if not trained_ns or status.st_ctime_ns < trained_ns:
            return False
        if status.st_ctime_ns != status.st_mtime_ns:  # a new entry would have set both
            return True
        with os.scandir(directory) as entries:
            return all(entry.stat(follow_symlinks=False).st_ctime_ns >= trained_ns for entry in entries)

    def _skip(self, path: str, real_path: str) -> Finding | None:
        if real_path in self._unattributed and path not in self._history.suspects:
            return Finding(path, "suspect", None)
        if path in self._history.skipped or self._num_skipped >= MAX_SKIPPED:
            return None
        self._num_skipped += 1
        return Finding(path, "skipped", None)


def _places(journal: Journal, history: History) -> list[_Place]:
    """Return the directories at which a search begins, with the likeliest first."""
    kept_open = (history.logs | history.prepared.keys()) - history.preparing
    changed = {path for path in kept_open if version_of(path) != history.prepared.get(path)}
    downloaded = (path_string_of(journal, name) for name in history.downloaded_s)
    checkpoints = history.checkpoints
    results = {*history.written_in_training, *changed, *downloaded, *checkpoints}
    results |= (history.native | history.unattributed) - history.written
    result_dirs = {each for each in {*map(parent_of, results)} if not root_of(each, checkpoints)}
    shared = shared_dirs(journal)
    new_dirs = history.new_dirs - shared
    caches = history.caches | history.excluded | tagged_caches(journal, result_dirs | new_dirs)
    model_dirs = history.model_dirs

    # Nothing but the saving of a model is observed in a cache, not even the creation of its directory.
    mirrored = {each for each in result_dirs if each in (model_dirs if root_of(each, caches) else new_dirs)} - caches
    mirrored |= {journal.cwd} if journal.is_private else set()
    # An archive of a directory may lie beside it. The other directories there are likelier to be other runs'.
    parents = {parent_of(above) for each in result_dirs for above in upwards(each) if above in new_dirs} - shared
    parents -= result_dirs | new_dirs
    above_results = {above for each in result_dirs for above in upwards(each)}

    public_dirs = {"", tempfile.gettempdir(), SHARED_MEMORY} - {journal.cwd}
    roots = mirrored | caches
    places = dict[str, _Place]()
    for path in (*sorted(result_dirs), journal.cwd, *sorted(parents), *sorted(new_dirs)):
        if path in public_dirs or root_of(path, checkpoints) or root_of(path, journal.excluded):
            continue
        root = root_of(path, roots)
        if root in mirrored:
            place = _Place(path, _Depth.ALL, root in new_dirs, has_prepared=True)
        elif root is None:
            is_new = path in new_dirs
            depth = _Depth.NONE if path in parents else _Depth.APPEARED
            place = _Place(path, depth, is_new, has_prepared=is_new and path in above_results)
        elif path in model_dirs:
            place = _Place(path, _Depth.NONE, is_new=False, has_prepared=False)
        else:
            continue
        places.setdefault(os.path.realpath(path), place)
    return [*places.values()]


def _is_someone_elses(directory: str) -> bool:
    """Return whether a directory is a library's cache or a run directory."""
    return any(os.path.lexists(f"{directory}/{name}") for name in (CACHE_TAG, "launch.lock"))


def _paths_of_other_launches(journal: Journal, history: History) -> set[str]:
    """Return the files and directories of the launches that have run on this disk at the same time as this one.

    Only those are known whose run directories are beside this one's, or in the default place.
    """
    own_dirs = {journal.cwd, *history.named_dirs, *map(parent_of, history.written | history.checkpoints)}
    own_dirs = {above for directory in own_dirs for above in upwards(os.path.realpath(directory))}
    paths = set[str]()
    for neighbor in journal.neighbors(since_ns=history.launches[-1].time_ns):
        other = neighbor.history
        paths |= other.written | other.checkpoints
        paths |= {*map(os.path.realpath, other.new_dirs | other.excluded)} - own_dirs
    return paths


def _resolver() -> Callable[[str], str]:
    """Return a function that resolves the links above a path, and looks at each directory only once."""
    resolve_dir = cache(lambda directory: os.path.realpath(directory or "/").removesuffix("/"))
    return lambda path: f"{resolve_dir(parent_of(path))}/{path.rpartition('/')[2]}"
