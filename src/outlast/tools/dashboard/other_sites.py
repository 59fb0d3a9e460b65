"""Copies the events of a run's other sites from its store to `RUN/other_sites/`, where the dashboard reads them."""

import os
import re
from pathlib import Path

from outlast.config.store_urls import check_store
from outlast.events import event_files, newest_event
from outlast.state.storage.remote_fs import RemoteFS, describe_error

DIRECTORY = "other_sites"
INTERVAL_S = 15.0
_CHUNK = re.compile(r"events/(\w+\.\w+)\.([0-9]{8,})\.jsonl")


def download_new_events(run_dir: Path) -> str:
    """Update the copies, if this site's latest launch shares its events. Return a notice if that fails, else ""."""
    try:
        if store := newest_event(event_files(run_dir, "launch"), "launch").get("store"):
            check_store("checkpoint.store", store)
            _extend_copies(RemoteFS(store), run_dir)
    except Exception as e:  # each driver has its own types
        return f"can't copy the other sites' events: {describe_error(e)}"
    return ""


def _extend_copies(store: RemoteFS, run_dir: Path) -> None:
    (run_dir / DIRECTORY).mkdir(exist_ok=True)
    sizes = store.files("events")
    for source, start, name in sorted((m[1], int(m[2]), m[0]) for m in map(_CHUNK.fullmatch, sizes) if m):
        file = run_dir / DIRECTORY / f"{source}.jsonl"
        num_copied = file.stat().st_size if file.exists() else 0
        if start <= num_copied < start + sizes[name] and not (run_dir / "events" / file.name).exists():
            with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as copy:
                copy.seek(start)  # instead of appending, because another dashboard may write the same bytes
                copy.write(store.read(name))
