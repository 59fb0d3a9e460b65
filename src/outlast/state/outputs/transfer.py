"""Copying of a run's outputs to its store.

STORE/outputs/NAME              an output; see `selection.name_of`
STORE/outputs/_appended/NAME    empty; says that NAME is a log, which a new host restores
STORE/outputs/_finished/STEP    empty; says that the run ended at this step, and that all outputs are here
STORE/outputs/_partial/         uploads that are about to replace an output
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple
from pathlib import Path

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
    records, stored = journal.read(), remote.files()
    outputs, files, versions = _current_outputs(journal, records, is_finished), dict[str, Path](), {}
    for name, (path, is_log) in [*outputs.items()]:
        version, sent = version_of(path), records["sent"].get(name) if name in stored else None
        if not version or version == sent or _is_log(path, is_log):
            continue
        if name in records["restored"] and version == records["sent"].get(name):  # the leader has removed it since
            del outputs[name]
            continue
        is_lesser = not leads(records) and stored.get(name, 0) > version[0] and not (sent and sent[0] == stored[name])
        is_settled = abs(time.time() - version[1] / 1e9) > SETTLED_S or _precedes_checkpoint(path, records)
        if is_lesser or (records["superseded"] and name in stored):
            del outputs[name]
        elif is_last or is_settled:
            # A file that changes during its upload must not replace a complete one.
            target = name if is_last or name not in stored else PARTIAL + unique_suffix()
            files[target], versions[target] = path, (name, version)

    def on_done(target: str) -> None:
        name, version = versions[target]
        if is_intact := version_of(files[target]) == version:
            if target != name:
                remote.copy(target, name)
            with suppress(FileNotFoundError):
                journal.note("stored", name, astuple(OutputVersion.of(files[target], records)))
            journal.note("sent", name, version)
        elif is_last:
            raise OSError(f"{files[target]} has changed during its upload")
        if target != name or not is_intact:
            remote.remove(target)

    remote.put_files(files, on_done)
    deleted = {Path(name_of(journal, Path(path))) for path in records["deleted"]}
    for name in stored if leads(records) else ():
        is_deleted = not deleted.isdisjoint((Path(name), *Path(name).parents)) and not path_of(journal, name).exists()
        if is_deleted or (is_finished and name.startswith(PARTIAL)):
            remote.remove(name)
    return {path for path, _ in outputs.values()}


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
