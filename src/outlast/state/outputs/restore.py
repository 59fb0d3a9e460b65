"""Copying of a run's outputs from its store back to a host, so that the program finds what it has written elsewhere.

The store's names are untrusted. So a file goes only below a directory that the program has named, is never hidden or
importable, and never replaces a file that the run hasn't written.
"""

import re
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from importlib.machinery import all_suffixes
from pathlib import Path

from outlast.state.outputs.index import OutputIndex
from outlast.state.outputs.journal import Journal, Records
from outlast.state.outputs.selection import APPENDED, FINISHED, LOGS, PARTIAL, is_run_file, name_of, path_of
from outlast.state.outputs.transfer import MAX_LOG_BYTES, logs_lock, version_of
from outlast.state.storage.checkpoint_files import checkpoints_dir
from outlast.state.storage.remote_fs import RemoteFS
from outlast.utils.atomic_fs import unique_suffix
from outlast.utils.background import run_briefly
from outlast.utils.shutdown import flush_files

_RESTORABLE_LOG = re.compile(r"([^./][^/]*/)*([^./]+|[^./][^/]*\.(log|txt|out|[ct]sv|jsonl|[0-9]+))")


def restore_files(journal: Journal, index: OutputIndex, step: int, is_cancelled: Callable[[], bool]) -> list[str]:
    """Download the outputs that were written before a step, unless this host has them. The driver's errors propagate.

    Returns:
        The names of the downloaded files.
    """
    remote, records = RemoteFS(f"{journal.store}/outputs", is_cancelled), journal.read()
    stored, (_, places) = remote.files(), _known_paths(journal, records)
    deleted = {name_of(journal, Path(path)) for path in records["deleted"] if not Path(path).exists()}

    def is_wanted(name: str) -> bool:
        version, path = index.stored(name), path_of(journal, name)
        is_log = APPENDED + name in stored
        if is_log or not _is_restorable_file(name) or places.isdisjoint(path.resolve().parents):
            return False
        if name in deleted or index.deleted_at.get(name, 0.0) > (version.time_s if version else 0.0):
            return False
        if version is None:  # an earlier release has uploaded it
            return not path.exists()
        return version.step < step and (not path.exists() or _is_outdated(name, path, index, records))

    names = [*filter(is_wanted, stored)]
    if names:
        checkpoints_dir(journal.run_dir).mkdir(exist_ok=True)  # whose files don't count as the program's
        with tempfile.TemporaryDirectory(prefix=".outputs-", dir=checkpoints_dir(journal.run_dir)) as staging:
            staged = {name: Path(staging, str(number)) for number, name in enumerate(names)}
            remote.get_files(staged)
            for name, file in staged.items():
                _install(file, path := path_of(journal, name))
                journal.note("sent", name, version_of(path))
                journal.note("restored", name, index.stored(name) and index.uploads[name][-1].time_s)
    return names


def _is_restorable_file(name: str) -> bool:
    parts = name.split("/")
    is_ordinary = all(part and not part.startswith(".") and not part.endswith("-packages") for part in parts)
    is_internal = name.startswith((APPENDED, FINISHED, PARTIAL, f"{LOGS}/")) or is_run_file(name)
    return is_ordinary and not is_internal and not name.endswith(tuple(all_suffixes()))


def _is_outdated(name: str, path: Path, index: OutputIndex, records: Records) -> bool:
    """Return whether a local file is a version that this disk has exchanged with the store before the newest."""
    *older, newest = index.uploads[name]
    local = version_of(path)
    if local == [newest.num_bytes, newest.mtime_ns]:
        return False
    if name in records["restored"] and local == records["sent"].get(name):
        return records["restored"][name] != newest.time_s
    return any(local == [version.num_bytes, version.mtime_ns] for version in older)


def _install(file: Path, path: Path) -> None:
    """Move a file to a path atomically, also from another disk."""
    path.parent.mkdir(parents=True, exist_ok=True)
    Path(shutil.move(file, path.with_name(f".{unique_suffix()}"))).replace(path)


def _known_paths(journal: Journal, records: Records) -> tuple[set[Path], set[Path]]:
    """Return the files that the program has opened on this host, and the directories that it has named."""
    written = {Path(path).resolve() for kind in ("file", "log") for path in records[kind]}
    written |= {*Path(journal.run_dir).resolve().glob("logs/*.log")}
    places = {Path(each).resolve() for each in (journal.cwd, f"{journal.run_dir}/logs", *records["place"])}
    return written, places | {path.parent for path in written}


def restore_logs(journal: Journal) -> None:
    """Put the stored logs where the program continues them. If that fails, `copy_logs` keeps them under other names."""
    remote, records = RemoteFS(f"{journal.store}/outputs"), journal.read()
    written, places = _known_paths(journal, records)

    def is_wanted(name: str, size: int) -> bool:
        path = path_of(journal, name).resolve()
        is_known = path.exists() and (path not in written or records["sent"].get(name, [-1])[0] == size)
        return size <= MAX_LOG_BYTES and not is_known and not places.isdisjoint(path.parents)

    def download() -> dict[str, bytes]:
        stored = remote.files()
        logs = (name for name in stored if APPENDED + name in stored and _RESTORABLE_LOG.fullmatch(name))
        return {name: remote.read(name) for name in logs if is_wanted(name, stored[name])}

    for name, data in (run_briefly(download) or {}).items():
        with suppress(OSError), logs_lock(journal):
            path = path_of(journal, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.exists():
                flush_files()
            path.touch()
            with path.open("r+b") as file:  # in place, because the program may have it open
                local = file.read()
                joined = join_logs(data, local)
                if joined != local:
                    file.seek(0)
                    file.write(joined)
            if joined == data:
                journal.note("sent", name, version_of(path))


def join_logs(stored: bytes, local: bytes) -> bytes:
    """Return a stored log, followed by a local one without the lines with which both begin, such as a header."""
    if local.startswith(stored) or stored.startswith(local):
        return max(stored, local, key=len)
    first_difference = next(i for i, (a, b) in enumerate(zip(stored, local, strict=False)) if a != b)
    return stored + local[local.rfind(b"\n", 0, first_difference) + 1 :]
