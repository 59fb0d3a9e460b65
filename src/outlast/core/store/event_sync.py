"""Copying of a run's event logs to and from its remote store, so that the run can be audited from the store alone.

    STORE/events/SOURCE.00000000.jsonl    the chunk of `RUN/events/SOURCE.jsonl` that starts at this byte offset

Object stores can't append, so a file is split into chunks, and the last chunk is replaced as it grows. Chunk boundaries
depend only on the file's contents, so two hosts that upload the same file write the same chunks. Imports no torch.
"""

import itertools
import mmap
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from outlast.config.store_urls import training_location
from outlast.core.events import event_files
from outlast.core.store.client.remote_fs import RemoteFS, explain_read_errors

PART = 1 << 20
"""Maximum size in bytes of one uploaded chunk of an event log."""
_BATCH_CHUNKS = 16
_SENT = ".sent"
"""The file in `RUN/events/` that each upload touches."""


def upload_events(run_dir: Path, address: str, min_interval_s: float = 0.0, only: Path | None = None) -> bool:
    """Upload the parts of a run's event logs that its remote store lacks. Errors of the fsspec driver propagate.

    Args:
        run_dir: The local run directory.
        address: The URL of the store.
        min_interval_s: Skip the upload if any process uploaded from this directory within this many seconds.
        only: The one event log to upload, instead of all.

    Returns:
        False if the upload was skipped.
    """
    files = [only] if only else event_files(run_dir)
    marker = run_dir / "events" / _SENT
    remote = RemoteFS(address)
    if not files or (marker.exists() and abs(time.time() - marker.stat().st_mtime) < min_interval_s):
        return False
    missing = _missing_chunks(files, stored_chunks(remote))
    while batch := dict(itertools.islice(missing, _BATCH_CHUNKS)):
        remote.publish_all(batch)
    if not only:
        marker.touch()
    return True


def _missing_chunks(files: Iterable[Path], stored: Mapping[str, int]) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the contents of each chunk that a store lacks, or has with another size."""
    for file in files:
        for start, end in chunk_ranges(file):
            name = f"events/{file.stem}.{start:08}.jsonl"
            if stored.get(name) != end - start:
                with file.open("rb") as f:
                    f.seek(start)
                    yield name, f.read(end - start)


def upload_latest_training(run_dir: Path, address: str) -> None:
    """Upload the events of a program's latest training, unless that is its first, or its groups have uploaded none."""
    number = 1
    while Path(training_location(run_dir, number + 1), "events", _SENT).exists():
        number += 1
    if number > 1:
        upload_events(Path(training_location(run_dir, number)), training_location(address, number))


def stored_chunks(remote: RemoteFS) -> dict[str, int]:
    """Return the size in bytes of each chunk in a store, by its path. An upload's temporary file isn't a chunk."""
    return {name: size for name, size in remote.files("events").items() if name.endswith(".jsonl")}


def source_of(file: Path) -> str:
    """Return the name of the process that wrote an event log, or the log that an uploaded chunk belongs to."""
    chunk = re.fullmatch(r"(.+\..+)\.[0-9]{8,}", file.stem)  # an incarnation's id may be all digits too
    return chunk[1] if chunk else file.stem


def chunk_ranges(file: Path) -> Iterator[tuple[int, int]]:
    """Yield the start and end byte offsets of the chunks in which a log is uploaded, split at line ends."""
    if not file.stat().st_size:
        return
    with file.open("rb") as f, mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_READ) as text:
        start = 0
        while end := text.rfind(b"\n", start, start + PART) + 1:
            yield start, end
            start = end


def download_events(address: str, run_dir: Path) -> None:
    """Mirror a store's events into a local run directory, deleting any other event files in it.

    Raises:
        StorageError: The store can't be read.
    """
    directory = run_dir / "events"
    remote = RemoteFS(address)
    directory.mkdir(parents=True, exist_ok=True)
    with explain_read_errors(address):
        stored = {Path(name).name: size for name, size in stored_chunks(remote).items()}
        for file in directory.iterdir():
            if file.name not in stored:
                file.unlink()
        local = {file.name: file.stat().st_size for file in directory.iterdir()}
        remote.get_files({f"events/{name}": directory / name for name in stored if local.get(name) != stored[name]})
