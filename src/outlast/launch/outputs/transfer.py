"""Copying of a run's outputs to its store. For logs, see `log_transfer`.

STORE/outputs/NAME              an output; see `names`
STORE/outputs/_appended/NAME    empty; says that NAME is a log, which a new host restores
STORE/outputs/_finished/STEP    empty; says that the run ended at this step, and that all outputs are here
STORE/outputs/_partial/         uploads that are about to replace an output
"""

import math
import os
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from outlast.core.events import rollback_log
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.copy_requests import last_step_end_ns
from outlast.launch.outputs.discovery import discover
from outlast.launch.outputs.disk import describe_file, has_foreign_file, scan, traceless_paths
from outlast.launch.outputs.history import History
from outlast.launch.outputs.index import OutputIndex, hash_output, time_after, withdraw, write_index
from outlast.launch.outputs.journal import LOCK_TIMEOUT_S, Journal
from outlast.launch.outputs.log_chunks import stored_outputs
from outlast.launch.outputs.names import APPENDED, CHUNKS, FINISHED, LOGS, PARTIAL, is_run_file, path_of, root_of
from outlast.launch.outputs.precedence import is_behind_store, was_displaced
from outlast.launch.outputs.records import NO_POINT, Delete, OutputVersion, Point, Removal, Transfer
from outlast.launch.outputs.redaction import without_secrets
from outlast.launch.outputs.restarts.stored_versions import VersionUploader
from outlast.launch.outputs.selection import LocalFile, Reason, Selection, select_outputs
from outlast.launch.outputs.snapshots import snapshots_of
from outlast.utils.files.atomic_fs import unique_suffix
from outlast.utils.messages.credentials import HIDDEN
from outlast.utils.messages.formatting import join_some

SETTLED_S = 2.0
"""Time without a change after which a file counts as complete, while the program runs."""
COMPARISON_INTERVAL_S = 300.0
"""The interval at which unchanged files are compared with the store too, where others may have replaced them."""
MAX_LOOKUPS = 10
"""If more files have changed, the store is listed instead of being asked for each."""
_ANY_VERSION = OutputVersion(time_s=1.0)
"""The version of a missing file of which only the name is known. Every upload and deletion is later."""


@dataclass(frozen=True)
class _Survey:
    """A host's files at one time.

    Attributes:
        history: The journal's contents.
        selection: The outputs, without those that a rollback has discarded, which stay on this disk.
        deleted: By name, the program's deletions in this launch of the files and directories that are gone.
        emptied: The same, with those that it has created again.
        former_best: The names of the checkpoints that a better one has replaced.
    """

    history: History
    selection: Selection
    deleted: dict[str, Delete]
    emptied: dict[str, Delete]
    former_best: set[str]

    @classmethod
    def take(cls, journal: Journal, is_finished: bool) -> "_Survey":
        """Read the journal and the disk."""
        discover(journal)
        history = journal.read()
        disk = scan(journal, history)
        selection = select_outputs(history, disk, is_finished)
        if rollbacks := rollback_log.read_all(journal.run_dir):
            for name, file in [*selection.outputs.items()]:
                if not file.is_log and _output_version(file, history).discarded_by(rollbacks):
                    del selection.outputs[name]
        traceless = traceless_paths(history, disk)
        deleted = [each for path, each in history.launch.deleted.items() if path not in traceless]
        return cls(
            history,
            selection,
            deleted={disk.names[each.path]: each for each in deleted if not os.path.lexists(each.path)},
            emptied={disk.names[each.path]: each for each in deleted},
            former_best={disk.names[path] for path in history.former_best},
        )

    def deletions(self) -> object:
        """Return a value that changes if the store may have further files to list as deleted, or to remove."""
        states = {
            name: (
                name in self.deleted,
                self.history.has_outlived(each.point),
                Path(each.path).is_dir() and each.time_s,
            )
            for name, each in self.emptied.items()
        }
        return states, self.former_best, self.history.leads

    def new_removals(self) -> list[Removal]:
        """Return the records that the index lacks. Each is later than the version that this host has had."""
        history = self.history
        removals = {name: Removal(name, time.time()) for name in self.former_best - history.removals.keys()}
        for name in self.deleted.keys() - self.former_best:
            had_s = max(history.downloaded_s.get(name, 0.0), history.uploaded.get(name, _ANY_VERSION).time_s)
            time_s = max(self.deleted[name].time_s, math.nextafter(had_s, math.inf))
            if name not in history.removals or history.removals[name].time_s < time_s:
                removals[name] = Removal(name, time_s, *self.deleted[name].point)
        return [*removals.values()]

    def changed_files(self) -> list[LocalFile]:
        """Return the outputs other than logs that this host hasn't uploaded or downloaded as they are now."""
        files = self.selection.outputs.values()
        return [file for file in files if not file.is_log and not is_sent(file, self.history)]


class FileUploader:
    """Uploads a host's outputs other than logs, and removes the deleted ones. The driver's errors propagate.

    It makes no request to the store unless something has changed.

    Args:
        journal: This host's journal.
        log: Prints a line.

    Attributes:
        versions: Uploads what a resume needs of the versions that these uploads replace.
        has_awaited: Whether the index lists files that this host has yet to upload.
    """

    def __init__(self, journal: Journal, log: Callable[[str], object]) -> None:
        self._journal = journal
        self._log = log
        self.versions = VersionUploader(journal)
        self.has_awaited = False
        self._compared_at = -math.inf
        self._removed: object = None
        """The deletions and rollbacks with which the store was last compared."""
        self._indexed: object = None
        """What the index had to say when it was last written."""
        self._announced = set[str]()
        self._redacted = set[str]()
        self._replacing = dict[str, OutputVersion]()
        """The uploads in progress that replace a stored version."""

    def copy(
        self,
        remote: RemoteFS,
        *,
        is_last: bool,
        is_finished: bool,
        timeout_s: float = LOCK_TIMEOUT_S,
        max_checkpoint_bytes: float = math.inf,
    ) -> Selection:
        """Bring the store and its index up to date.

        Args:
            remote: The directory `outputs` of the store.
            is_last: Whether the program has exited, so that no file is still being written.
            is_finished: Whether it has also completed the run.
            timeout_s: The longest wait for another thread or process of this host that is copying files.
            max_checkpoint_bytes: A larger file in a trainer's checkpoint is left to a later call.

        Returns:
            The selection, without the outputs of which the leader's host has stored a larger or later version.
        """
        with self._journal.lock("files", timeout_s):
            rollbacks = rollback_log.read_all(self._journal.run_dir)
            withdraw(self._journal.store, rollbacks)
            survey = _Survey.take(self._journal, is_finished)
            self.versions.upload(remote.is_cancelled)  # after the survey, which may have seen their successors
            complete_ns = math.inf if is_last else last_step_end_ns(self._journal)
            removals = survey.deletions(), len(rollbacks)
            is_due = time.monotonic() > self._compared_at + COMPARISON_INTERVAL_S
            compares_all = is_last or is_due or removals != self._removed
            outputs = survey.selection.outputs
            files = [file for file in outputs.values() if not file.is_log] if compares_all else survey.changed_files()
            if not (compares_all or files or self.has_awaited) and _index_contents(survey) == self._indexed:
                return survey.selection

            stored = remote.files() if compares_all else stored_sizes(remote, [file.name for file in files])
            has_rivals = any(file.name in stored for file in files)
            index = OutputIndex.read(self._journal.store) if has_rivals else OutputIndex()
            plan = _plan_uploads(files, survey.history, stored, index, complete_ns, is_finished, max_checkpoint_bytes)
            for name in plan.dropped:
                del outputs[name]
            self._announce({file.name for file in plan.uploads} & survey.selection.prepared - stored.keys())
            checkpoints = survey.history.checkpoints
            with snapshots_of(self._journal, [] if is_last else plan.uploads) as snapshots:
                uploads = [snapshots[file.name][0] if file.name in snapshots else file for file in plan.uploads]
                self._replacing = _replacements(uploads, stored, index)
                # After a kill, no host may take a part of a checkpoint for all of it, or a new version for damage.
                if self._replacing or any(root_of(file.path, checkpoints) for file in uploads):
                    self.update_index(is_finished)
                self._upload(remote, uploads, snapshots, stored, survey.history, is_last)
            self._replacing = {}
            self.versions.upload(remote.is_cancelled)  # the program may have replaced a file during its upload
            if compares_all and not plan.has_postponed:  # a checkpoint stays until its successor has arrived
                if survey.history.leads:
                    self._remove_obsolete(remote, survey, stored.keys() - outputs.keys(), is_finished)
                self._removed = removals
                self._compared_at = time.monotonic()
        self.update_index(is_finished)
        return survey.selection

    def has_news_for_next_leader(self) -> bool:
        """Return whether the program has changed or deleted an output since the last copy. This asks no store."""
        survey = _Survey.take(self._journal, is_finished=False)
        files = (file for name, file in survey.selection.outputs.items() if not name.startswith(f"{LOGS}/"))
        has_changed = not all(is_sent(file, survey.history) for file in files)
        return has_changed or bool(survey.new_removals()) or _index_contents(survey) != self._indexed

    def unsent_results(self) -> list[str]:
        """Return the results from before the newest checkpoint that this host hasn't uploaded. This asks no store."""
        survey = _Survey.take(self._journal, is_finished=False)
        names = (file.name for file in survey.changed_files() if _precedes_step(file, survey.history))
        return sorted(name for name in names if name not in survey.selection.for_resume and not is_run_file(name))

    def update_index(self, is_finished: bool = False) -> None:
        """Record in the store what this host has uploaded, what it hasn't yet, and what it leaves out."""
        journal = self._journal
        with journal.lock("index"):
            survey = _Survey.take(journal, is_finished)
            history = survey.history
            awaited = self._awaited(survey, is_finished) if history.leads else {}
            if history.leads and (removals := survey.new_removals()):
                journal.note(*removals)
                history.removals |= {each.name: each for each in removals}
            logs = self._stored_logs(history) if is_finished and history.leads else {}
            write_index(journal, history, awaited, survey.selection, self._replacing, logs)
            self._indexed = _index_contents(survey)
            self.has_awaited = bool(awaited)

    def _awaited(self, survey: _Survey, is_finished: bool) -> dict[str, OutputVersion]:
        """Return the files of its newest checkpoint that this host hasn't uploaded, and those that it has lost."""
        history = survey.history
        files = {file.name: file for file in survey.changed_files() if is_finished or _precedes_step(file, history)}
        awaited = {name: _output_version(file, history) for name, file in files.items()}
        if awaited:
            index = OutputIndex.read(self._journal.store)
            rollbacks = rollback_log.read_all(self._journal.run_dir)
            for name in files.keys() - index.discarded(files, rollbacks, ()).keys():
                if is_behind_store(name, files[name].ctime_ns, index, history, is_finished):
                    del awaited[name]
        return dict.fromkeys(survey.selection.lost, _ANY_VERSION) | awaited

    def _stored_logs(self, history: History) -> dict[str, OutputVersion]:
        """Return the program's logs that the store has as this host has last sent or received them."""
        logs = [log for name, log in history.log_transfers.items() if not name.startswith(f"{LOGS}/")]
        stored = stored_outputs(RemoteFS(f"{self._journal.store}/outputs").files()) if logs else {}
        own = (log for log in logs if log.name in stored and stored[log.name][-1].end == log.num_bytes)
        return {log.name: OutputVersion(time.time(), num_bytes=log.num_bytes, hash=log.hash) for log in own}

    def _announce(self, prepared: set[str]) -> None:
        if names := sorted(prepared - self._announced):
            self._log(
                f"also uploading what the script wrote beside its results before training: {join_some(names, 20)}"
            )
            self._announced.update(names)

    def _upload(
        self,
        remote: RemoteFS,
        files: list[LocalFile],
        snapshots: Mapping[str, tuple[LocalFile, Path]],
        stored: Collection[str],
        history: History,
        is_last: bool,
    ) -> None:
        """Upload files or their snapshots, and keep those that haven't changed meanwhile."""
        # A file that changes during its upload must not replace a complete one.
        targets = dict[str, tuple[LocalFile, Path]]()
        for file in files:
            if not (is_last or file.name in snapshots or _is_unchanged(file)):  # it may now be private, for example
                continue
            may_change = not is_last or file.path in history.launch.final  # another program may outlive this one
            target = PARTIAL + unique_suffix() if may_change and file.name in stored else file.name
            targets[target] = snapshots.get(file.name, (file, Path(file.path)))

        redacted = dict[str, Path]()

        def on_done(target: str) -> None:
            file, source = targets[target]
            file_hash = hash_output(source) if file.name in snapshots else _hash_if_unchanged(file)
            is_intact = file_hash is not None
            if is_intact:
                if target != file.name:
                    remote.copy(target, file.name)
                time_s = time_after(history.removals[file.name].time_s if file.name in history.removals else 0.0)
                version = replace(_output_version(file, history), time_s=time_s, hash=file_hash)
                if target in redacted:
                    version = replace(version, hash=hash_output(redacted[target]), local_hash=file_hash)
                    self._announce_redaction(file.name)
                self._journal.note(Transfer(file.name, file.version, file.ctime_ns, version))
            if target != file.name or not is_intact:
                remote.remove(target)
            if is_last and not is_intact:
                raise OSError(f"{file.path} has changed during its upload")

        sources = {target: source for target, (_, source) in targets.items()}
        with ExitStack() as stack:
            for target, source in sources.items():
                copy = stack.enter_context(without_secrets(source))
                if copy != source:
                    redacted[target] = copy
            remote.put_files(sources | redacted, on_done)

    def _announce_redaction(self, name: str) -> None:
        if name not in self._redacted:
            self._log(f"{name} contains a secret, so the store gets a copy with {HIDDEN} in its place")
            self._redacted.add(name)

    def _remove_obsolete(self, remote: RemoteFS, survey: _Survey, stored: set[str], is_finished: bool) -> None:
        """List the stored files that are no longer outputs as deleted, and remove those that no resume can need."""
        history = survey.history
        names = [name for name in stored if not name.startswith((APPENDED, CHUNKS, FINISHED, PARTIAL, f"{LOGS}/"))]
        index = OutputIndex.read(self._journal.store) if names else OutputIndex()
        points = {name: point for name in names if (point := self._deletion_point(name, survey, index, is_finished))}
        # The index must not count a file as missing once it is removed.
        if unlisted := [name for name in points if not index.is_deleted(name)]:
            self._journal.note(
                *(Removal(name, time_after(index.upload_time(name)), *points[name]) for name in unlisted)
            )
            self.update_index(is_finished)
        for name, point in points.items():
            is_restorable = point != NO_POINT and APPENDED + name not in stored
            if is_finished or not is_restorable or history.has_outlived(point):
                remote.remove(name)
        for name in stored if is_finished else ():
            if name.startswith(PARTIAL):
                remote.remove(name)

    def _deletion_point(self, name: str, survey: _Survey, index: OutputIndex, is_finished: bool) -> Point | None:
        """Return when the program has deleted a stored file, `NO_POINT` if it isn't needed anyway, or else None."""
        if root_of(name, survey.former_best) and name not in index.additions:
            return NO_POINT
        if is_finished and survey.selection.left_out.get(name) is Reason.OWNER_ONLY:
            return NO_POINT  # an earlier, readable version must not pass for the result
        version = index.stored(name)
        if (root := root_of(name, survey.emptied)) and not survey.emptied[root].precedes(version):
            point = survey.emptied[root].point
        elif index.is_kept_for_resume(name) or (is_finished and version and index.is_deleted(name)):
            point = index.deletion_point(name)  # by an earlier leader or launch
        else:
            return None
        return point if self._is_gone(name, survey.history) else None

    def _is_gone(self, name: str, history: History) -> bool:
        path = path_of(self._journal, name)
        return not path.is_file() or path.is_symlink() or has_foreign_file(path, history)


def stored_sizes(remote: RemoteFS, names: Collection[str]) -> dict[str, int]:
    """Return the size of each stored file among some names, and perhaps of others. The driver's errors propagate."""
    if len(names) > MAX_LOOKUPS:
        return remote.files()
    return {name: size for name in names if (size := remote.size(name)) is not None}


def _hash_if_unchanged(file: LocalFile) -> str | None:
    """Return the hash of a file that has just been uploaded, or None if the store may have received other bytes."""
    with suppress(FileNotFoundError):
        file_hash = hash_output(Path(file.path))
        if _is_unchanged(file):
            return file_hash
    return None


def _is_unchanged(file: LocalFile) -> bool:
    current = describe_file(Path(file.path))
    return current is not None and (current.version, current.ctime_ns) == (file.version, file.ctime_ns)


def _replacements(uploads: list[LocalFile], stored: Collection[str], index: OutputIndex) -> dict[str, OutputVersion]:
    """Return the index's entries for those of some uploads that replace a stored file."""
    return {
        file.name: OutputVersion(time_after(index.upload_time(file.name)), num_bytes=file.version.num_bytes)
        for file in uploads
        if file.name in stored
    }


def _index_contents(survey: _Survey) -> object:
    """Return a value that changes if a host's file in the index has to, apart from awaited and deleted files."""
    history, selection = survey.history, survey.selection
    return history.uploaded, history.launch.takeover, selection.left_out, selection.lost, selection.links


@dataclass
class _UploadPlan:
    """What to do with some outputs.

    Attributes:
        uploads: The files to upload now, in order.
        dropped: The names of those for which the store's state takes precedence.
        has_postponed: Whether a file of a trainer's checkpoint is left to a later copy.
    """

    uploads: list[LocalFile]
    dropped: list[str]
    has_postponed: bool = False


def _plan_uploads(
    files: list[LocalFile],
    history: History,
    stored: Mapping[str, int],
    index: OutputIndex,
    complete_ns: float,
    is_finished: bool,
    max_checkpoint_bytes: float,
) -> _UploadPlan:
    """Decide which files to upload, given the sizes of the stored ones. See `FileUploader.copy` for the options.

    A file that hasn't changed since the Unix time `complete_ns` is known to be complete.
    """
    plan = _UploadPlan([], [])
    checkpoints = history.checkpoints
    for file in sorted(files, key=lambda each: each.version):  # small files go first, in case the time runs out
        name = file.name
        if name not in stored:
            is_dropped = is_sent(file, history) and (name in history.downloaded_s or not history.leads)
        elif is_sent(file, history) and not (history.leads and was_displaced(name, index, history)):
            continue
        else:
            is_behind = is_behind_store(name, file.ctime_ns, index, history, is_finished)
            is_dropped = is_behind or _keeps_stored_version(file, stored[name], history)
        is_old = abs(time.time() - file.version.mtime_ns / 1e9) > SETTLED_S
        is_complete = file.ctime_ns <= complete_ns or is_old or _precedes_step(file, history)
        if is_dropped:
            plan.dropped.append(name)
        elif root_of(file.path, checkpoints) and (file.version.num_bytes > max_checkpoint_bytes or not is_complete):
            plan.has_postponed = True
        elif is_complete:
            plan.uploads.append(file)
        elif not history.steps:  # the script resumes by itself, perhaps from a file that this one replaces
            plan.has_postponed = True
    return plan


def is_sent(file: LocalFile, history: History) -> bool:
    """Return whether this host has uploaded or downloaded a file as it is now."""
    if not (sent := history.transfers.get(file.name)) or sent.version != file.version:
        return False
    # A copy may keep the size and the time. But mounting a volume changes the `ctime` of files that are unchanged.
    return file.path not in history.launch.replaced or sent.ctime_ns in (0, file.ctime_ns)


def _keeps_stored_version(file: LocalFile, stored_bytes: int, history: History) -> bool:
    """Return whether the store's version of an output takes precedence over this host's."""
    if history.launch.is_superseded:
        return True
    sent = history.sent(file.name)
    is_own = sent is not None and sent.num_bytes == stored_bytes
    return not history.leads and stored_bytes > file.version.num_bytes and not is_own


def _precedes_step(file: LocalFile, history: History) -> bool:
    """Return whether a file hasn't changed since the newest checkpoint was taken, or since training resumed."""
    return bool(history.steps) and file.ctime_ns <= history.steps[-1].time_ns


def _output_version(file: LocalFile, history: History) -> OutputVersion:
    noted = history.step_before(file.ctime_ns)
    first_step = history.first_steps.get(file.path, noted.step)
    if earlier := history.uploaded.get(file.name):  # a compaction keeps only a file's last `Write`
        first_step = min(first_step, earlier.step if earlier.first_step is None else earlier.first_step)
    is_rewritten = first_step < noted.step
    return OutputVersion(
        time.time(), noted.step, noted.rollbacks, *file.version, first_step=first_step if is_rewritten else None
    )
