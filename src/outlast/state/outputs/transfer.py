"""Copying of a run's outputs to its store. For logs, see `log_transfer`.

STORE/outputs/NAME              an output; see `selection.name_of`
STORE/outputs/_appended/NAME    empty; says that NAME is a log, which a new host restores
STORE/outputs/_finished/STEP    empty; says that the run ended at this step, and that all outputs are here
STORE/outputs/_partial/         uploads that are about to replace an output
"""

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import astuple
from pathlib import Path
from typing import NamedTuple

from outlast.events import rollback_log
from outlast.state.outputs.index import OutputIndex, OutputVersion, withdraw, write_index
from outlast.state.outputs.journal import LOCK_TIMEOUT_S, Journal, Records, leads
from outlast.state.outputs.precedence import is_behind_store, was_displaced
from outlast.state.outputs.selection import (
    PARTIAL,
    find_outputs,
    former_best_checkpoints,
    is_foreign,
    is_within,
    name_of,
    path_of,
    trainer_checkpoints,
    version_of,
    wants_last_checkpoint,
)
from outlast.state.storage.remote_fs import RemoteFS
from outlast.utils.atomic_fs import unique_suffix

SETTLED_S = 2.0
"""Time without a change after which a file counts as complete, while the program runs."""
_ANY_VERSION = OutputVersion(time_s=1.0)
"""The version of a missing file of which only the name is known. Every upload and deletion is later."""


class _Upload(NamedTuple):
    """An output's name, its local file, and the `version_of` that file when it was chosen for upload."""

    name: str
    path: Path
    version: list[int]


def copy_files(
    journal: Journal,
    remote: RemoteFS,
    *,
    is_last: bool,
    is_finished: bool,
    timeout_s: float = LOCK_TIMEOUT_S,
    max_checkpoint_bytes: float = math.inf,
) -> set[Path]:
    """Upload the changed outputs other than logs, and remove the deleted ones. The driver's errors propagate.

    Args:
        journal: This host's journal.
        remote: The directory `outputs` of its store.
        is_last: Whether the program has exited, so that no file is still being written.
        is_finished: Whether it has also completed the run.
        timeout_s: The longest wait for another process of this host that is copying files.
        max_checkpoint_bytes: A larger file in a trainer's checkpoint is left to a later call.

    Returns:
        The outputs, without those of which the leader's host has stored a larger or later version.
    """
    with journal.lock("files", timeout_s):
        withdraw(journal.store, rollback_log.read_all(journal.run_dir))
        copied = _copy_files(journal, remote, is_last, is_finished, max_checkpoint_bytes)
    update_index(journal, is_finished)
    return copied


def update_index(journal: Journal, is_finished: bool = False) -> None:
    """Record in the store what this host has uploaded, and which files of its newest checkpoint it hasn't yet."""
    with journal.lock("index"):
        records = journal.read()
        deleted_at = dict.fromkeys(_deleted_names(journal, records), time.time()) if leads(records) else {}
        for name in deleted_at.keys() - records["removed"].keys():
            journal.note("removed", name, deleted_at[name])
        if awaited := awaited_outputs(journal, records, is_finished):
            index, rollbacks = OutputIndex.read(journal.store), rollback_log.read_all(journal.run_dir)
            for name in awaited.keys() - index.discarded(awaited, rollbacks, ()).keys():
                if is_behind_store(name, path_of(journal, name), index, records, is_finished):
                    del awaited[name]
        write_index(journal, records, awaited, records["removed"] | deleted_at)


def awaited_outputs(journal: Journal, records: Records, is_finished: bool = False) -> dict[str, OutputVersion]:
    """Return the files of its newest checkpoint that the leader's host hasn't uploaded, and those that it has lost."""
    if not leads(records):
        return {}
    outputs, awaited = _current_outputs(journal, records, is_finished), dict[str, OutputVersion]()
    wants_last = is_finished and wants_last_checkpoint({path for path, _ in outputs.values()}, records)
    for path, (is_best, training) in records["lost"].items():
        if is_best or (wants_last and training == max(records["start"].values())):
            awaited[name_of(journal, Path(path))] = _ANY_VERSION
    for name, (path, is_log) in outputs.items():
        if (
            (is_finished or _precedes_checkpoint(path, records))
            and not is_log
            and version_of(path) != records["sent"].get(name)
        ):
            with suppress(FileNotFoundError):
                awaited[name] = OutputVersion.of(path, records)
    return awaited


def _deleted_names(journal: Journal, records: Records) -> set[str]:
    """Return the names of the files and directories that are no longer outputs."""
    deleted = {path for path in map(Path, records["deleted"]) if not path.exists()}
    return {name_of(journal, path) for path in deleted | former_best_checkpoints(records)}


def _current_outputs(journal: Journal, records: Records, is_finished: bool) -> dict[str, tuple[Path, bool]]:
    """Return the result of `find_outputs` without the files that a rollback has discarded, which stay on this disk."""
    outputs = find_outputs(journal, records, is_finished)
    if rollbacks := rollback_log.read_all(journal.run_dir):
        for name, (path, is_log) in [*outputs.items()]:
            with suppress(FileNotFoundError):
                if not is_log and OutputVersion.of(path, records).discarded_by(rollbacks):
                    del outputs[name]
    return outputs


def _precedes_checkpoint(path: Path, records: Records) -> bool:
    """Return whether a file hasn't changed since the newest checkpoint was taken, or since training resumed."""
    with suppress(OSError):
        return path.stat().st_ctime_ns <= max(records["step"], default=0)
    return False


def _copy_files(
    journal: Journal, remote: RemoteFS, is_last: bool, is_finished: bool, max_checkpoint_bytes: float
) -> set[Path]:
    """Do the work of `copy_files`, while its lock is held."""
    records = journal.read()
    stored = remote.files()
    outputs = _current_outputs(journal, records, is_finished)
    has_files = not all(is_log for _, is_log in outputs.values())
    index = OutputIndex.read(journal.store) if has_files else OutputIndex()
    uploads: dict[str, _Upload] = {}
    checkpoints, has_postponed = trainer_checkpoints(records), False
    # Small files go first, in case the time runs out.
    for name, (path, is_log) in sorted(outputs.items(), key=lambda item: version_of(item[1][0]) or []):
        version = version_of(path)
        sent = records["sent"].get(name) if name in stored else None
        is_displaced = name in stored and leads(records) and was_displaced(name, index, records)
        if not version or (version == sent and not is_displaced) or is_log:
            continue
        was_removed = name not in stored and version == records["sent"].get(name)
        if was_removed and (name in records["restored"] or not leads(records)):
            del outputs[name]
            continue
        is_settled = abs(time.time() - version[1] / 1e9) > SETTLED_S or _precedes_checkpoint(path, records)
        is_behind = is_behind_store(name, path, index, records, is_finished)
        if name in stored and (is_behind or _keeps_stored_version(records, stored[name], version[0], sent)):
            del outputs[name]
        elif is_within(path, checkpoints) and (version[0] > max_checkpoint_bytes or not (is_last or is_settled)):
            has_postponed = True
        elif is_last or is_settled:
            # A file that changes during its upload must not replace a complete one.
            target = name if is_last or name not in stored else PARTIAL + unique_suffix()
            uploads[target] = _Upload(name, path, version)
    if any(is_within(upload.path, checkpoints) for upload in uploads.values()):
        update_index(journal, is_finished)  # so that no host takes a part of a checkpoint for all of it
    _upload_files(journal, remote, records, uploads, is_last)
    if leads(records) and not has_postponed:  # a checkpoint stays until its successor has arrived
        _remove_obsolete(journal, remote, records, stored.keys() - outputs.keys(), is_finished)
    return {path for path, _ in outputs.values()}


def _keeps_stored_version(records: Records, stored_bytes: int, local_bytes: int, sent: list[int] | None) -> bool:
    """Return whether the store's version of an output takes precedence over this host's, which last sent `sent`."""
    if records["superseded"]:
        return True
    is_own = bool(sent and sent[0] == stored_bytes)
    return not leads(records) and stored_bytes > local_bytes and not is_own


def _upload_files(
    journal: Journal, remote: RemoteFS, records: Records, uploads: Mapping[str, _Upload], is_last: bool
) -> None:
    """Upload files to the targets by which they are keyed. Keep those that haven't changed, under their own names."""

    def on_done(target: str) -> None:
        name, path, version = uploads[target]
        is_intact = version_of(path) == version
        if is_intact:
            if target != name:
                remote.copy(target, name)
            with suppress(FileNotFoundError):
                journal.note("stored", name, astuple(OutputVersion.of(path, records)))
            journal.note("sent", name, version)
        elif is_last:
            raise OSError(f"{path} has changed during its upload")
        if target != name or not is_intact:
            remote.remove(target)

    remote.put_files({target: upload.path for target, upload in uploads.items()}, on_done)


def _remove_obsolete(journal: Journal, remote: RemoteFS, records: Records, stored: set[str], is_finished: bool) -> None:
    """Remove the stored files that are no longer outputs. In a finished run, also remove what lost hosts have left."""
    deleted = {Path(name_of(journal, Path(path))) for path in records["deleted"]}
    former_best = {Path(name_of(journal, path)) for path in former_best_checkpoints(records)}
    index = OutputIndex.read(journal.store) if is_finished else OutputIndex()
    for name in stored:
        is_deleted = is_within(Path(name), deleted) or (index.stored(name) and index.is_deleted(name))
        path = path_of(journal, name)
        is_gone = not path.exists() or is_foreign(path, records)
        is_obsolete = (is_deleted and is_gone) or is_within(Path(name), former_best)
        if is_obsolete or (is_finished and name.startswith(PARTIAL)):
            remote.remove(name)
