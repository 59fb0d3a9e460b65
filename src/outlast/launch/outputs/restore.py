"""Copying of a run's outputs from its store back to a host, so that the program finds what it has written elsewhere.

The store's names are untrusted. So a file goes only below a directory that the program has named, is never hidden or
importable, and never replaces a file that the run hasn't written. That gets another name.
"""

import filecmp
import math
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from outlast.core.events import rollback_log
from outlast.core.run_dir.checkpoint_files import checkpoints_dir
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.disk import files_in, has_foreign_file
from outlast.launch.outputs.history import History
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.log_chunks import Chunk, fetch_outputs, stored_outputs
from outlast.launch.outputs.log_transfer import MAX_CHUNK_BYTES, hash_of
from outlast.launch.outputs.names import APPENDED, Namer, path_of, root_of
from outlast.launch.outputs.places import RestorePlaces, is_restorable_file
from outlast.launch.outputs.precedence import is_behind_store, was_displaced
from outlast.launch.outputs.prefetch import prefetched_file
from outlast.launch.outputs.records import Directory, Finding, LogTransfer, OutputVersion, Role, Transfer, version_of
from outlast.launch.outputs.restarts.arrival import rename_foreign
from outlast.launch.outputs.restore_progress import RestoreProgress
from outlast.launch.outputs.verification import OutputVerifier
from outlast.utils.background import run_briefly, run_cancellable
from outlast.utils.files.atomic_fs import unique_suffix
from outlast.utils.files.open_files import files_open_for_writing
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.formatting import join_some
from outlast.utils.messages.log import logger
from outlast.utils.processes.shutdown import flush_files

_RESTORABLE_LOG = re.compile(r"([^./][^/]*/)*([^./]+|[^./][^/]*\.(log|txt|out|[ct]sv|jsonl|[0-9]+))")


class FileRestorer:
    """Downloads the newest version of each output other than a log that existed at a step.

    The `undeleted` ones are downloaded although the program has deleted them. The driver's errors propagate.

    Attributes:
        index: The store's index.
        damaged: The outputs that aren't restored, because they differ from what was uploaded.
    """

    def __init__(
        self,
        journal: Journal,
        index: OutputIndex,
        step: float,
        is_cancelled: Callable[[], bool],
        undeleted: Collection[str] = (),
    ) -> None:
        self._journal = journal
        self.index = index
        self._step = step
        self._is_cancelled = is_cancelled
        self._history = journal.read()
        self._places = RestorePlaces(journal, self._history)
        namer = Namer(journal)
        deletions = self._history.launch.deleted.items()
        self._deleted = {namer.name_of(path): each for path, each in deletions if not Path(path).exists()}
        self._undeleted = undeleted
        self._open_files = files_open_for_writing()
        self._rollbacks = rollbacks = rollback_log.read_all(journal.run_dir)
        self._unsent = index.missing(rollbacks, step)
        self._verifier = OutputVerifier(journal.store, index, rollbacks)
        self.damaged = list[str]()

    @own_writes()
    def restore(self, max_bytes: float = math.inf) -> int:
        """Download those of the newest outputs, up to a total size, that this host lacks. Return that total."""
        stored = self._wanted_outputs()
        for name in filter(self._places.allows, {*stored, *self._unsent}):
            self._adopt_if_equal(name)
        self._history = self._journal.read()
        needed = {*filter(self._is_needed, stored)}
        chosen = within_limit(stored, needed, max_bytes)
        try:
            outputs = dict[str, list[Chunk]]()
            for name in filter(needed.__contains__, chosen):
                if file := prefetched_file(self._journal, self._version(name)):
                    self._receive(name, file)
                else:
                    outputs[name] = stored[name]
            download_outputs(
                self._journal, f"{self._journal.store}/outputs", outputs, self._receive, self._is_cancelled
            )
        finally:
            self.note_outdated(needed)
        return sum(stored[name][-1].end for name in chosen)

    def needed_versions(self, max_bytes: float = math.inf) -> dict[str, OutputVersion]:
        """Return what `restore` would download, by name."""
        chosen = within_limit(self._wanted_outputs(), (), max_bytes)
        return {name: self._version(name) for name in chosen if self._is_needed(name)}

    def _wanted_outputs(self) -> dict[str, list[Chunk]]:
        """Return the chunks of the stored outputs that this host should have, newest first."""
        objects = RemoteFS(f"{self._journal.store}/outputs").files()
        stored = stored_outputs(objects)
        names = [name for name in stored if APPENDED + name not in objects and self._is_wanted(name)]
        return {name: stored[name] for name in sorted(names, key=lambda name: -self._version(name).time_s)}

    def _version(self, name: str) -> OutputVersion:
        """Return an output's stored version. That of a release without an index is older than any other."""
        return self.index.stored(name) or OutputVersion(0.0)

    def _is_wanted(self, name: str) -> bool:
        version = self._version(name)
        root = root_of(name, self._deleted)
        is_deleted = self.index.is_deleted(name) or (root and not self._deleted[root].precedes(version))
        may_be_partial = name in self.index.awaited and not self.index.stored(name)
        if (is_deleted and name not in self._undeleted) or may_be_partial or version.discarded_by(self._rollbacks):
            return False
        return version.existed_at(self._step) and self._places.allows(name)

    def _is_needed(self, name: str) -> bool:
        path = path_of(self._journal, name)
        if not path.exists():
            return True
        if not (self.index.stored(name) and path.is_file()) or path.resolve() in self._open_files:
            return False
        return has_foreign_file(path, self._history) or _is_outdated(name, path, self.index, self._history)

    def _adopt_if_equal(self, name: str) -> None:
        """Recognize a file that an earlier host has left on this disk, so that it is uploaded only if it wasn't."""
        path = path_of(self._journal, name)
        version = self.index.awaited[name] if name in self._unsent else self._version(name)
        if has_foreign_file(path, self._history) and version_of(path) == version.file_version:
            self._journal.note(Finding(str(path), "adopted", version_of(path)))
            if name not in self._unsent:
                self._note_restored(name, path)

    def _receive(self, name: str, file: Path) -> None:
        if self._verifier.is_damaged(name, file):
            self.damaged.append(name)
            return
        path = path_of(self._journal, name)
        if has_foreign_file(path, self._history) and not _is_outdated(name, path, self.index, self._history):
            if filecmp.cmp(file, path, shallow=False):
                self._journal.note(Finding(str(path), "adopted", version_of(path)))
                self._history.adopted[str(path)] = version_of(path)
                self._note_restored(name, path)
                return
            # Another run's optimizer state must not stay beside these weights.
            for each in files_in(self._checkpoint_of(path) or path):
                is_renamed = each != path and str(each) in self._history.foreign
                if has_foreign_file(each, self._history) and not is_renamed:
                    rename_foreign(self._journal, each)
            self._history = self._journal.read()
        _create_parent(self._journal, path)
        _install(file, path)
        self._set_times(path, self._version(name))
        self._note_restored(name, path)

    def _note_restored(self, name: str, path: Path) -> None:
        ctime_ns = path.stat().st_ctime_ns
        transfer = Transfer(name, version_of(path), ctime_ns, downloaded_s=self._version(name).time_s)
        self._journal.note(transfer, Role(str(path), "result"))

    def _checkpoint_of(self, path: Path) -> Path | None:
        """Return the trainer's checkpoint to which a file belongs, if any."""
        patterns = self._history.checkpoint_patterns
        return next((each for each in (path, *path.parents) if any(map(each.resolve().match, patterns))), None)

    def _set_times(self, path: Path, version: OutputVersion) -> None:
        """Give a file and its checkpoint their original age, by which trainers find the oldest and the newest one."""
        for each in {path, self._checkpoint_of(path) or path} if version.mtime_ns else ():
            with suppress(OSError, OverflowError):
                os.utime(each, ns=(version.mtime_ns, version.mtime_ns))

    def note_outdated(self, needed: Collection[str]) -> None:
        """Record the files of the trainer's checkpoints that haven't arrived."""
        self._history = self._journal.read()
        absent = {name: self._version(name) for name in needed if self._is_needed(name)}
        absent |= {name: self.index.awaited[name] for name in self._unsent if self._places.allows(name)}
        for name, version in absent.items():
            path = path_of(self._journal, name)
            if not self._checkpoint_of(path) or version_of(path) == version.file_version:
                continue
            self._journal.note(Finding(str(path), "outdated", version_of(path)))
            if not path.parent.exists():  # the trainer deletes an old checkpoint only if it finds its directory
                path.parent.mkdir(parents=True, exist_ok=True)
                self._set_times(path, version)


def within_limit(outputs: Mapping[str, Sequence[Chunk]], needed: Collection[str], max_bytes: float) -> list[str]:
    """Return the first outputs that fit into a total size, and log which of the needed ones don't."""
    chosen = list[str]()
    skipped = list[str]()
    for name, chunks in outputs.items():
        if chunks[-1].end <= max_bytes:
            max_bytes -= chunks[-1].end
            chosen.append(name)
        elif name in needed:
            skipped.append(name)
    if skipped:
        logger.info(f"checkpoint.max_restore_gb leaves these earlier outputs in the store: {join_some(skipped)}")
    return chosen


def download_outputs(
    journal: Journal,
    address: str,
    outputs: Mapping[str, Sequence[Chunk]],
    receive: Callable[[str, Path], None],
    is_cancelled: Callable[[], bool],
    announces: bool = True,
) -> None:
    """Pass each output to `receive` as soon as it has arrived, so that an interruption loses only the others."""
    if not outputs:
        return
    remote = RemoteFS(address, is_cancelled)
    parent = checkpoints_dir(journal.run_dir)
    parent.mkdir(exist_ok=True)  # whose files don't count as the program's
    with tempfile.TemporaryDirectory(prefix=".outputs-", dir=parent, ignore_cleanup_errors=True) as staging:
        progress = RestoreProgress([chunks[-1].end for chunks in outputs.values()], Path(staging))
        if announces:
            progress.announce()

        @own_writes()  # in another thread
        def on_done(name: str, file: Path) -> None:
            receive(name, file)
            file.unlink(missing_ok=True)
            progress.moved_bytes += outputs[name][-1].end

        run_cancellable(lambda: fetch_outputs(remote, outputs, Path(staging), on_done), progress.report)


def _is_outdated(name: str, path: Path, index: OutputIndex, history: History) -> bool:
    """Return whether a local file is an earlier version of this run's than the stored one."""
    *older, newest = index.uploads[name]
    local = version_of(path)
    if local == newest.file_version or was_displaced(name, index, history):
        return False
    if name in history.downloaded_s and local == history.sent(name):
        return history.downloaded_s[name] != newest.time_s
    launched_ns = max((launch.time_ns for launch in history.launches), default=0)
    ctime_ns = path.stat().st_ctime_ns
    is_from_training = str(path) in history.launch.replaced or ctime_ns < launched_ns
    is_own = str(path) in history.written and str(path) not in history.logs and not has_foreign_file(path, history)
    if is_own and is_from_training and is_behind_store(name, ctime_ns, index, history):
        return True
    if is_own and not is_from_training and ctime_ns < newest.time_s * 1e9 and newest != history.uploaded.get(name):
        return True  # each process has created the file before training, and the leader has filled it since
    return any(local == version.file_version for version in older)


def _create_parent(journal: Journal, path: Path) -> None:
    """Create the directories above an output. They count as the program's, which would otherwise create them."""
    if absent := [directory for directory in path.parents if not directory.exists()]:
        journal.note(*(Directory(str(directory), "new") for directory in absent))
        path.parent.mkdir(parents=True, exist_ok=True)


def _install(file: Path, path: Path) -> None:
    """Move a file to a path atomically, also from another disk."""
    Path(shutil.move(file, path.with_name(f".{unique_suffix()}"))).replace(path)


@own_writes()
def restore_logs(
    journal: Journal,
    is_cancelled: Callable[[], bool] = bool,
    max_bytes: float = math.inf,
    replaces: bool = False,
    excluded: Collection[str] = (),
) -> None:
    """Put the stored logs where the program continues them. Otherwise, `copy_logs` keeps them under other names.

    `max_bytes` limits the total size of the large logs. With `replaces`, the program's logs lose the lines that it has
    written as a follower. `excluded` has the names that are restored in another way. The driver's errors propagate.
    Without `replaces`, a failed listing is no error.
    """
    list_objects = RemoteFS(f"{journal.store}/outputs").files
    objects = list_objects() if replaces else run_briefly(list_objects) or {}
    history = journal.read()
    places = RestorePlaces(journal, history)

    def is_wanted(name: str, size: int) -> bool:
        is_restorable = is_restorable_file(name) or (not replaces and _RESTORABLE_LOG.fullmatch(name))
        if not (APPENDED + name in objects and is_restorable) or name in excluded:
            return False
        path = path_of(journal, name).resolve()
        is_runs = path in places.written or name in history.transfers or name in history.log_transfers
        is_known = path.exists() and (not is_runs or history.sent_log_bytes(name) == size)
        return not is_known and places.contains(name)

    def receive(name: str, file: Path) -> None:
        with suppress(OSError), journal.lock("logs"):
            path = path_of(journal, name)
            size = file.stat().st_size
            _create_parent(journal, path)
            if path.exists():
                flush_files()
            stored_hash = hash_of(file, size)
            if replaces and path.exists() and hash_of(path, size) != stored_hash:
                os.truncate(path, 0)
            _prepend(file, path)
            journal.note(LogTransfer(name, size, stored_hash, is_download=True))
            if (version := version_of(path)) and version.num_bytes == size:
                journal.note(Transfer(name, version))

    logs = {name: chunks for name, chunks in stored_outputs(objects).items() if is_wanted(name, chunks[-1].end)}
    large = {name: chunks for name, chunks in logs.items() if chunks[-1].end > MAX_CHUNK_BYTES}
    chosen = within_limit(large, large, max_bytes)
    outputs = {name: logs[name] for name in (*(logs.keys() - large.keys()), *chosen)}
    download_outputs(journal, f"{journal.store}/outputs", outputs, receive, is_cancelled, announces=bool(chosen))


def _prepend(stored: Path, path: Path) -> None:
    """Make a local log begin with a stored one. This writes in place, because the program may have the log open."""
    path.touch()
    with stored.open("rb") as source, path.open("r+b") as file:
        local = file.read()
        beginning = source.read(len(local) + 1)  # enough to find where they differ
        joined = join_logs(beginning, local)
        if joined != local:
            source.seek(0)
            file.seek(0)
            shutil.copyfileobj(source, file)
            file.write(joined[len(beginning) :])


def join_logs(stored: bytes, local: bytes) -> bytes:
    """Return a stored log, followed by a local one without the lines with which both begin, such as a header."""
    if local.startswith(stored) or stored.startswith(local):
        return max(stored, local, key=len)
    first_difference = next(i for i, (a, b) in enumerate(zip(stored, local, strict=False)) if a != b)
    return stored + local[local.rfind(b"\n", 0, first_difference) + 1 :]
