"""Copies the events of a run's other hosts from its store to `RUN/other_sites/`, where the dashboard reads them.

To watch a store alone, RUN is a directory in the cache, and all hosts are other hosts.
"""

import itertools
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from outlast.config.store_urls import check_store, training_location
from outlast.core.events import event_files, newest_event
from outlast.core.store.client.remote_fs import RemoteFS, describe_error, explain_read_errors
from outlast.core.store.event_sync import source_of, stored_chunks

DIRECTORY = "other_sites"
INTERVAL_S = 5.0
_CHUNK = re.compile(r"events/(\w+\.[\w-]+)\.([0-9]{8,})\.jsonl")


def download_new_events(run_dir: Path, store: str = "") -> str:
    """Update the copies from a store, by default one that the latest launch shares. Return a notice if that fails."""
    is_cache = bool(store)
    try:
        if store := store or newest_event(event_files(run_dir, "launch"), "launch").get("store", ""):
            check_store("checkpoint.store", store)
            remote = RemoteFS(store)
            sizes = stored_chunks(remote)
            if is_cache and _stale_copies(run_dir, sizes):
                remove_stale_copies(run_dir, store)
            _extend_copies(remote, sizes, run_dir)
    except Exception as e:  # each driver has its own types
        return f"can't read the events in {store}, and keeps trying: {describe_error(e)}"
    return ""


def download_trainings(run_dir: Path, store: str, first: int) -> str:
    """Update the copies of the launchers' events, and those of each training from the number `first` on."""
    for number in itertools.count(max(first, 2)):
        copies = Path(training_location(run_dir, number))
        if error := download_new_events(copies, training_location(store, number)):
            return error
        if not event_files(copies, directory=DIRECTORY):
            break
    return download_new_events(run_dir, store)  # last, so that the first training is never taken for the only one


def remove_stale_copies(run_dir: Path, store: str) -> None:
    """Delete the copies from a run that a store no longer has. Raise `StorageError` if the store can't be read."""
    with explain_read_errors(store):
        chunks = stored_chunks(RemoteFS(store))
    for file in _stale_copies(run_dir, chunks):
        file.unlink(missing_ok=True)
    for copies in run_dir.glob("trainings/*"):
        remove_stale_copies(copies, f"{store}/{copies.relative_to(run_dir)}")


def _stale_copies(run_dir: Path, chunks: Iterable[str]) -> list[Path]:
    sources = {source_of(Path(name)) for name in chunks}
    return [file for file in event_files(run_dir, directory=DIRECTORY) if file.stem not in sources]


def _extend_copies(store: RemoteFS, sizes: Mapping[str, int], run_dir: Path) -> None:
    (run_dir / DIRECTORY).mkdir(parents=True, exist_ok=True)
    for source, start, name in sorted((m[1], int(m[2]), m[0]) for m in map(_CHUNK.fullmatch, sizes) if m):
        file = run_dir / DIRECTORY / f"{source}.jsonl"
        num_copied = file.stat().st_size if file.exists() else 0
        if start <= num_copied < start + sizes[name] and not (run_dir / "events" / file.name).exists():
            with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as copy:
                copy.seek(start)  # instead of appending, because another dashboard may write the same bytes
                copy.write(store.read(name))
