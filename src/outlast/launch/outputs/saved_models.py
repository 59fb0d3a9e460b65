"""Tracking of the model and tensor files that only this host has, which the run would lose with it."""

from outlast.launch.outputs.copy_requests import request_copy
from outlast.launch.outputs.disk import find_outputs
from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import root_of
from outlast.launch.outputs.records import version_of
from outlast.launch.outputs.selection import LocalFile
from outlast.launch.outputs.transfer import is_sent


class SavedModels:
    """Follows a host's journal in the leader's process, and has the launcher upload each saved file at once."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._journal_files = [str(journal.file), *filter(None, [journal.overflow])]
        self._journal_versions: object = None
        self._examined_ns = dict[str, int]()
        """A path -> the time of the last save of it that has been examined."""
        self._unstored = dict[str, LocalFile]()

    def unstored(self) -> dict[str, LocalFile]:
        """Return the files by name. Unless the journal has changed, this only looks at its size and theirs."""
        versions = [*map(version_of, self._journal_files)]
        has_changed = any(version_of(file.path) != file.version for file in self._unstored.values())
        if has_changed or versions != self._journal_versions:
            self._journal_versions = versions
            self._update(self._journal.read())
        return self._unstored

    def _update(self, history: History) -> None:
        saved = {path for path, _ in history.saved_ns.items() - self._examined_ns.items()}
        self._examined_ns = history.saved_ns
        paths = saved | {file.path for file in self._unstored.values()}
        files = find_outputs(self._journal, history, [path for path in paths if _is_irreplaceable(path, history)])
        self._unstored = {name: file for name, file in files.items() if not _is_stored(file, history)}
        if any(file.path in saved for file in self._unstored.values()):
            request_copy(self._journal, "model")


def _is_irreplaceable(path: str, history: History) -> bool:
    """Return whether a saved file is no part of a trainer's checkpoint that outlast can do without or rebuild."""
    checkpoint = root_of(path, history.checkpoints)
    if checkpoint is None or path in history.additions:
        return True
    return checkpoint in history.only_weights or checkpoint in history.irreplaceable


def _is_stored(file: LocalFile, history: History) -> bool:
    """Return whether another host would find a file as it is now."""
    uploaded = history.uploaded.get(file.name)
    return is_sent(file, history) and (not uploaded or uploaded.time_s <= history.indexed_s)
