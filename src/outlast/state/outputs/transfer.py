"""Copying of a run's outputs to its store.

STORE/outputs/NAME              an output; see `selection.name_of`
STORE/outputs/_appended/NAME    empty; says that NAME is a log, which a new host restores
STORE/outputs/_finished/STEP    empty; says that the run ended at this step, and that all outputs are here
STORE/outputs/_partial/         uploads that are about to replace an output
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import astuple
from pathlib import Path
from typing import NamedTuple

import xxhash

from outlast.events import rollback_log
from outlast.state.outputs.index import OutputVersion, withdraw, write_index
from outlast.state.outputs.journal import Journal, Records, leads
from outlast.state.outputs.selection import APPENDED, LOGS, PARTIAL, find_outputs, name_of, path_of
from outlast.state.storage.remote_fs import RemoteFS
from outlast.utils.atomic_fs import unique_suffix
from outlast.utils.file_lock import file_lock

MAX_LOG_BYTES = 128 << 20
"""A larger log is copied like any other file, so that it doesn't delay checkpoints."""
SETTLED_S = 2.0
"""Time without a change after which a file counts as complete, while the program runs."""
LOCK_TIMEOUT_S = 120.0
"""The longest wait for another process of this host that is copying logs."""


class _Upload(NamedTuple):
    """An output's name, its local file, and the `version_of` that file when it was chosen for upload."""

    name: str
    path: Path
    version: list[int]


def copy_logs(journal: Journal) -> None:
    """Upload the logs that have grown. No line that another host has stored is lost. The driver's errors propagate."""
    with logs_lock(journal):
        records, remote = journal.read(), RemoteFS(f"{journal.store}/outputs")
        logs = {name: path for name, (path, is_log) in find_outputs(journal, records).items() if _is_log(path, is_log)}
        stored = remote.files() if logs else {}
        for name, path in logs.items():
            version, sent = version_of(path), records["sent"].get(name) if name in stored else None
            is_foreign = name in stored and not (sent and sent[0] == stored[name])
            is_kept = name in stored if records["superseded"] else is_foreign and not leads(records)
            if not version or version == sent or (is_kept and not name.startswith(LOGS)):
                continue
            data, theirs = path.read_bytes()[: version[0]], remote.read(name) if is_foreign else b""
            if is_foreign and theirs.startswith(data):
                continue
            if not data.startswith(theirs):
                remote.publish(f"{name}.{xxhash.xxh32_hexdigest(theirs)}", theirs)
            if APPENDED + name not in stored and path_of(journal, name).resolve() == path.resolve():
                remote.write(APPENDED + name, b"")
            remote.publish(name, data)
            journal.note("sent", name, version)


def copy_files(
    journal: Journal, remote: RemoteFS, *, is_last: bool, is_finished: bool, timeout_s: float = LOCK_TIMEOUT_S
) -> set[Path]:
    """Upload the changed outputs other than logs, and remove the deleted ones. The driver's errors propagate.

    Args:
        journal: This host's journal.
        remote: The directory `outputs` of its store.
        is_last: Whether the program has exited, so that no file is still being written.
        is_finished: Whether it has also completed the run.
        timeout_s: The longest wait for another process of this host that is copying files.

    Returns:
        The outputs, without those of which the leader's host has stored a larger or later version.
    """
    with _locked(journal.file.with_suffix(".files.lock"), timeout_s):
        withdraw(journal.store, rollback_log.read_all(journal.run_dir))
        copied = _copy_files(journal, remote, is_last, is_finished)
    update_index(journal)
    return copied


def update_index(journal: Journal) -> None:
    """Record in the store what this host has uploaded, and which files of its newest checkpoint it hasn't yet."""
    with logs_lock(journal):
        records, awaited = journal.read(), dict[str, OutputVersion]()
        outputs = _current_outputs(journal, records, is_finished=False) if leads(records) else {}
        for name, (path, is_log) in outputs.items():
            is_sent = version_of(path) == records["sent"].get(name)
            if _precedes_checkpoint(path, records) and not (is_sent or _is_log(path, is_log)):
                with suppress(FileNotFoundError):
                    awaited[name] = OutputVersion.of(path, records)
        deleted = (name_of(journal, Path(path)) for path in records["deleted"] if not Path(path).exists())
        write_index(journal, records, awaited, deleted if leads(records) else ())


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


def _copy_files(journal: Journal, remote: RemoteFS, is_last: bool, is_finished: bool) -> set[Path]:
    """Do the work of `copy_files`, while its lock is held."""
    records = journal.read()
    stored = remote.files()
    outputs = _current_outputs(journal, records, is_finished)
    uploads: dict[str, _Upload] = {}
    for name, (path, is_log) in [*outputs.items()]:
        version = version_of(path)
        sent = records["sent"].get(name) if name in stored else None
        if not version or version == sent or _is_log(path, is_log):
            continue
        if name in records["restored"] and version == records["sent"].get(name):  # the leader has removed it since
            del outputs[name]
            continue
        is_settled = abs(time.time() - version[1] / 1e9) > SETTLED_S or _precedes_checkpoint(path, records)
        if name in stored and _keeps_stored_version(records, stored[name], version[0], sent):
            del outputs[name]
        elif is_last or is_settled:
            # A file that changes during its upload must not replace a complete one.
            target = name if is_last or name not in stored else PARTIAL + unique_suffix()
            uploads[target] = _Upload(name, path, version)
    _upload_files(journal, remote, records, uploads, is_last)
    _remove_obsolete(journal, remote, records, stored, is_finished)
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


def _remove_obsolete(
    journal: Journal, remote: RemoteFS, records: Records, stored: Mapping[str, int], is_finished: bool
) -> None:
    """On the leader's host, remove the outputs that the program has deleted, and a finished run's partial uploads."""
    deleted = {Path(name_of(journal, Path(path))) for path in records["deleted"]}
    if not leads(records):
        return
    for name in stored:
        is_deleted = not deleted.isdisjoint((Path(name), *Path(name).parents)) and not path_of(journal, name).exists()
        if is_deleted or (is_finished and name.startswith(PARTIAL)):
            remote.remove(name)


def _is_log(path: Path, is_appended: bool) -> bool:
    return is_appended and (version_of(path) or [0])[0] <= MAX_LOG_BYTES


def version_of(path: Path) -> list[int] | None:
    """Return a file's size and modification time, or None if there is no such file."""
    with suppress(OSError):
        return [(status := path.stat()).st_size, status.st_mtime_ns]
    return None


@contextmanager
def logs_lock(journal: Journal) -> Iterator[None]:
    """Context manager in which no other thread or process copies logs or the index, so that no older copy follows."""
    with _locked(journal.file.with_suffix(".lock"), LOCK_TIMEOUT_S):
        yield


@contextmanager
def _locked(path: Path, timeout_s: float) -> Iterator[None]:
    with file_lock(path, timeout_s) as is_held:
        if not is_held:
            raise TimeoutError(f"another process has held {path} for {timeout_s:g} s")
        yield
