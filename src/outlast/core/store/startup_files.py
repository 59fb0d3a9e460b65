"""The store's copies of the small files in a run directory that decide how a script starts. Imports no torch.

    STORE/startup/PATH    a copy of RUN/PATH

A host uploads them once the store has accepted its run. A run directory that hasn't trained yet takes them from there.
"""

from collections.abc import Collection
from pathlib import Path

from outlast.config.store_urls import first_location
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.store_ownership import StoreClaim
from outlast.utils.files.atomic_fs import write_atomic

DIRECTORY = "startup"
OPTIONS = "start/values.json"
SEED = "default_seed"
"""The one file that has no local copy, and that a launcher writes before its run is accepted."""
HASH_SEED = "hash_seed/values.json"
LOOPS = "loops.json"
RANDOM_INIT = "random_init.safetensors"
STARTING_POINT = "starting_point/record.json"
ABANDONED_STEPS = "trainer/abandoned-*"
LISTINGS = "listings"
"""A directory whose files change, so they are uploaded with each checkpoint, and every launch takes the store's."""
_MAX_BYTES = 64 << 20


class StartupUploader:
    """Uploads a run directory's files as they appear."""

    def __init__(self, run_dir: Path, store: str) -> None:
        self._run_dir = run_dir
        self._remote = RemoteFS(store)
        self._uploaded = set[Path]()

    def upload(self, *, replaces: bool) -> None:
        """Upload the files that this process hasn't yet. The driver's errors propagate.

        Args:
            replaces: Whether the stored files may be those of an earlier launch that has trained nothing.
        """
        patterns = [STARTING_POINT, ABANDONED_STEPS]
        if (self._run_dir / OPTIONS).exists():  # only a script's launcher reads these
            patterns += [OPTIONS, HASH_SEED, RANDOM_INIT, LOOPS, f"{LISTINGS}/shared-*.jsonl"]
        write = self._remote.publish if replaces else self._remote.create
        for file in (file for pattern in patterns for file in self._run_dir.glob(pattern)):
            if file not in self._uploaded and file.stat().st_size <= _MAX_BYTES:
                write(f"{DIRECTORY}/{file.relative_to(self._run_dir)}", file.read_bytes())
                self._uploaded.add(file)

    def upload_listings(self) -> None:
        """Upload the orders of directories, on which a checkpoint may depend. The driver's errors propagate.

        An unchanged file is uploaded too, because a host that has since lost the lease may have replaced it.
        """
        run_dir = self._run_dir
        remote = self._remote
        if not (run_dir / OPTIONS).exists():  # all trainings of a script have the record of the first
            run_dir = Path(first_location(run_dir))
            remote = RemoteFS(first_location(remote.address))
        for name in ("lasting.jsonl", "recent.jsonl", "older.jsonl"):  # the second may meanwhile become the third
            try:
                data = (run_dir / LISTINGS / name).read_bytes()
            except FileNotFoundError:
                continue
            remote.publish(f"{DIRECTORY}/{LISTINGS}/{name}", data)


def download_listings(store: str, run_dir: Path) -> None:
    """Copy the store's orders of directories, unless the local ones extend them. The driver's errors propagate."""
    remote = RemoteFS(store)
    for name in remote.files(f"{DIRECTORY}/{LISTINGS}"):
        file = run_dir / LISTINGS / Path(name).name
        if file.suffix != ".jsonl":  # it is still being written
            continue
        stored = remote.read(name)
        if not (file.exists() and file.read_bytes().startswith(stored)):
            file.parent.mkdir(exist_ok=True)
            write_atomic(file, stored.decode())


def first_startup_file(store: str, path: str, own: bytes) -> bytes:
    """Return what the first host has stored under a path, storing `own` if none has. The driver's errors propagate."""
    remote = RemoteFS(store)
    name = f"{DIRECTORY}/{path}"
    return own if remote.create(name, own) else remote.read(name, _MAX_BYTES)


def read_startup_file(store: str, path: str) -> bytes | None:
    """Return the store's copy of a file, or None if it has none. The driver's other errors propagate."""
    try:
        return RemoteFS(store).read(f"{DIRECTORY}/{path}", _MAX_BYTES)
    except FileNotFoundError:
        return None


def publish(store: str, run_dir: Path, path: str) -> None:
    """Replace the store's copy of a file. The driver's errors propagate."""
    RemoteFS(store).publish(f"{DIRECTORY}/{path}", (run_dir / path).read_bytes())


def read_startup_files(store: str, run_dir: Path, patterns: Collection[str]) -> dict[str, bytes]:
    """Return the stored files that match some of this module's patterns, by their paths in a run directory.

    A launch that has ended before its first step leaves none that count. The driver's errors propagate.
    """
    remote = RemoteFS(store)
    paths = [Path(name).relative_to(DIRECTORY) for name in remote.files(DIRECTORY)]
    paths = [path for path in paths if any(Path("/", path).match(f"/{pattern}") for pattern in patterns)]
    if not paths or not (CheckpointStore(store).steps() or StoreClaim(store, run_dir).is_held()):
        return {}
    return {str(path): remote.read(DIRECTORY / path, _MAX_BYTES) for path in paths}
