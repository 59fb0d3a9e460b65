"""Which files on a disk are a run's, and which of those a start must not see.

A path is the run's if its program has created it, or has replaced what was there. Of those files, a *result* has
changed since training began. The others are *prepared*, and one of them that the program looks for or reads is a cache.
"""

import os
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import Namer, path_of, root_of, temporary_root, upwards
from outlast.launch.outputs.records import FileVersion, Finding, Role, version_of
from outlast.launch.outputs.restarts.storage import SMALL_BYTES, is_directory
from outlast.utils.files.open_files import FileId, file_id, files_with_writers


@dataclass(frozen=True)
class RunFiles:
    """The names of what a run has written on this disk. Not all of it still exists.

    Attributes:
        results: The files and links that have changed since training began.
        prepared: The other files and links.
        directories: The directories that the program has created.
        caches: The prepared files that the program has looked for or read.
        in_libraries: The prepared files in libraries' caches, where only the writes of tensors are seen.
        logs: The files that it has appended to, or has held open at a checkpoint.
        models: The files with tensors.
        written: The files that it was seen to write on this disk.
        unordered: The files whose changes have no place among the checkpoints.
        shared: The files that others write too, and the excluded paths. They are in none of the first three sets.
        others_dirs: The directories that other jobs use.
    """

    results: set[str]
    prepared: set[str]
    directories: set[str]
    caches: set[str]
    in_libraries: set[str]
    logs: set[str]
    models: set[str]
    written: set[str]
    unordered: set[str]
    shared: set[str]
    others_dirs: set[str]

    @classmethod
    def of(cls, journal: Journal, history: History) -> "RunFiles":
        """Classify the paths of a journal. This looks at the prepared files, and at the journals of other runs."""
        namer = Namer(journal)

        def names(paths: Collection[str]) -> set[str]:
            return {namer.name_of(path) for path in paths if not namer.is_excluded(path)}

        others_files, others_dirs = _paths_of_other_runs(journal, history)
        # The program may append to its own log through a link, and so under another path.
        shared = names(history.shared | others_files) | (names(history.logs) - names(history.owned))
        shared |= {namer.name_of(path) for path in journal.excluded if os.path.lexists(path)}
        candidates = history.owned - history.written_in_training - history.results  # the rest needs no look at the disk
        prepared = {path for path in candidates if is_prepared(path, history, version_of(path))}
        results = names(history.owned - prepared) - shared
        in_libraries = {path for path in prepared if root_of(path, history.excluded) and not temporary_root(path)}
        return cls(
            results,
            prepared=names(prepared) - results - shared,
            directories=names(history.created_dirs),
            caches=names(history.consulted | (prepared if history.consumed else set())),
            in_libraries=names(in_libraries),
            logs=names(history.logs) | history.log_transfers.keys(),
            models=names(history.tensor_files),
            written=names(history.written),
            unordered=names(history.unordered),
            shared=shared,
            others_dirs={above for name in names(others_dirs) for above in upwards(name)},
        )

    def __contains__(self, name: str) -> bool:
        return name in self.results or name in self.prepared


def is_prepared(path: str, history: History, version: FileVersion | None) -> bool:
    """Return whether only the code before training has written one of the run's files, which now has a version."""
    if path in history.written_in_training or path in history.results:
        return False
    return path in history.preparing or (path in history.prepared and version == history.prepared[path])


def _paths_of_other_runs(journal: Journal, history: History) -> tuple[set[str], set[str]]:
    """Return the files that other runs have written together with this one, and the directories that they use now."""
    files = set[str]()
    directories = set[str]()
    launched_ns = history.launches[-1].time_ns if history.launches else 0
    for neighbor in journal.neighbors(since_ns=history.launched_ns):
        other = History() if neighbor.is_same_run else neighbor.history
        files |= other.logs
        if neighbor.changed_ns >= launched_ns:
            files |= other.written
            directories |= other.named_dirs
    return files, directories


def note_shared_logs(journal: Journal) -> None:
    """Record the run's logs that somebody else is writing, or has written since the program closed them.

    None of the program's processes may be running.
    """
    history = journal.read()
    logs = (history.logs & history.owned) - history.shared
    open_files = files_with_writers() if logs else set[FileId]()
    closed = {path: version for path, version in history.closed.items() if version}
    changed = {path for path in closed if version_of(path) not in (closed[path], None)}
    shared = [Role(path, "shared") for path in logs if path in changed or file_id(Path(path)) in open_files]
    journal.note(*shared, *(Finding(path, "closed", None) for path in closed))


def names_to_hide(journal: Journal, files: RunFiles, hides_caches: bool) -> list[str]:
    """Return the files and directories that a start must not see. None of them lies in another.

    Those are the results, and each directory that the program has created and that holds nothing else, apart from
    prepared files that are cheap to write again. With `hides_caches`, they are everything that the program has created.
    """
    hidden_dirs = set[str]()
    above_others = {above for name in files.shared for above in upwards(name)} | files.others_dirs
    above_results = {above for name in files.results for above in upwards(name)}
    run_dir = Path(journal.run_dir)

    def may_hide(name: str, path: Path) -> bool:
        if is_directory(path):
            return name in files.directories and all(may_hide(f"{name}/{e.name}", e) for e in path.iterdir())
        if name in files.prepared:
            return name not in files.caches and path.lstat().st_size <= SMALL_BYTES
        return name in files.results

    def is_large_cache(name: str, path: Path) -> bool:
        """Return whether a directory has no result and many bytes, as a dataset that only training reads does."""
        return name not in above_results and sum(each.lstat().st_size for each in path.rglob("*")) > SMALL_BYTES

    for name in sorted(files.directories - above_others):  # a directory precedes those in it
        path = path_of(journal, name)
        if (
            not hidden_dirs.isdisjoint(upwards(name))
            or not is_directory(path)
            or run_dir.is_relative_to(path.resolve())
        ):
            continue
        if hides_caches or (may_hide(name, path) and not is_large_cache(name, path)):
            hidden_dirs.add(name)
    # The other files of a library's cache stay, and without these they would pass for a complete one.
    prepared = files.prepared - files.in_libraries
    loose = (files.results | prepared) if hides_caches else files.results
    loose = {name for name in loose if hidden_dirs.isdisjoint(upwards(name)) and is_file(path_of(journal, name))}
    return sorted(hidden_dirs | loose)


def has_unknown_files(journal: Journal, files: RunFiles) -> bool:
    """Return whether a directory that the program has created holds something that it wasn't seen to write."""
    for name in files.directories - files.others_dirs:
        if is_directory(path := path_of(journal, name)):
            entries = (f"{name}/{entry.name}" for entry in path.iterdir())
            if not all(entry in files or entry in files.directories for entry in entries):
                return True
    return False


def is_file(path: Path) -> bool:
    """Return whether a path is a regular file or a link."""
    return os.path.isfile(path) or os.path.islink(path)  # noqa: PTH113, PTH114 (`Path` raises for some names)
