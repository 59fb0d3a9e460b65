"""The choice of the framework's checkpoint that a process loads before it resumes or heals.

A script that asks for its newest checkpoint would get another one after each restart, and none on a new host. But a run
counts its steps and its position in the data from its starting point, so every process must load the same.
"""

import shutil
import time
from pathlib import Path

from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.read_retries import read_if_usable, read_with_retries
from outlast.core.store.starting_checkpoint import LOCAL_DIR, STORED_DIR, StartingCheckpoint, version_of
from outlast.core.store.startup_files import DIRECTORY, STARTING_POINT, read_startup_files
from outlast.errors import ConfigError, StorageError
from outlast.frameworks.starting_point import first_values
from outlast.programs.api.resume.adopted_entries import stored_fingerprint
from outlast.utils.files.atomic_fs import install_dir, refresh, staging_dir
from outlast.utils.files.file_lock import file_lock
from outlast.utils.messages.log import logger

UPLOAD_WAIT_S = 600.0
"""How long a host waits for the run's first host to upload the checkpoint."""
_POLL_S = 2.0
_TURN_S = 3600.0
"""How long a process leaves the copying to another one of its run directory."""


def starting_checkpoint(run_dir: Path, store: str, requested: str | None, is_replay: bool = False) -> str | None:
    """Return the path of a copy of the checkpoint from which a run starts, or None if it starts without one.

    A run directory in which training has begun decides, then the store, and only for a new run the script.

    Args:
        run_dir: The run directory.
        store: The store that has the starting point, or "".
        requested: The checkpoint that the script would load.
        is_replay: Whether the directory is a replay's copy, in which training counts as begun.

    Raises:
        UserError: The checkpoint can't be copied or downloaded.
    """

    def has_begun() -> bool:
        return is_replay or stored_fingerprint(run_dir) is not None

    try:
        run_dir.mkdir(parents=True, exist_ok=True)
        refresh(run_dir)
        if not (has_begun() and (record := StartingCheckpoint.read(run_dir / LOCAL_DIR))):
            with file_lock(run_dir / f".{LOCAL_DIR}.lock", _TURN_S):
                record = _choose(run_dir, store, requested, has_begun())
    except OSError as e:
        raise ConfigError(
            f"{run_dir / LOCAL_DIR} is unusable ({type(e).__name__}: {e}): expected a writable run directory of "
            "outlast, and a readable checkpoint if the run starts from one"
        ) from None
    if requested not in (None, record.source):
        location = "run directory and store" if store else "run directory"
        logger.info(f"outlast: continuing the existing run; to start from {requested}, use another {location}")
    return record.path(run_dir / LOCAL_DIR)


def _choose(run_dir: Path, store: str, requested: str | None, has_begun: bool) -> StartingCheckpoint:
    """Put the run's starting point into its directory, in place of one that a rejected launch has left."""
    directory = run_dir / LOCAL_DIR
    local = StartingCheckpoint.read(directory)
    stored = None
    if has_begun:
        if local:
            return local
        requested = _recorded_by_earlier_release(run_dir, requested)
    elif store:
        stored = _read_stored(run_dir, store)
    if local and (local == stored if stored else (local.source, local.version) == (requested, version_of(requested))):
        return local
    with staging_dir(directory) as staged:
        record = stored or StartingCheckpoint.copy_of(requested, staged)
        if stored and stored.files:
            _fetch(stored, staged, store, requested)
        try:
            if StartingCheckpoint.read(directory) != record:  # on a disk without locks, another process may be first
                install_dir(staged, directory, marker=record.write(staged))
        except OSError:
            if StartingCheckpoint.read(directory) != record:
                raise
    return record


def _recorded_by_earlier_release(run_dir: Path, default: str | None) -> str | None:
    """Return the checkpoint that a release up to 0.4.0 has recorded for transformers or Lightning."""
    if not (directory := run_dir / "trainer").exists():
        return default
    if (copy := directory / "checkpoint").exists():
        return str(copy)
    return first_values(directory / "start.json", {"checkpoint": None}, writes=False)["checkpoint"]


def _read_stored(run_dir: Path, store: str) -> StartingCheckpoint | None:
    files = read_if_usable(store, lambda: read_startup_files(store, run_dir, [STARTING_POINT])) or {}
    data = files.get(STARTING_POINT)
    return None if data is None else StartingCheckpoint.parse(data, f"{store}/{DIRECTORY}/{STARTING_POINT}")


def _fetch(stored: StartingCheckpoint, staged: Path, store: str, requested: str | None) -> None:
    """Copy a stored run's checkpoint from this host's disk if the script names it there, or else download it."""
    if requested and Path(requested).name == Path(str(stored.source)).name:
        if StartingCheckpoint.copy_of(requested, staged).files == stored.files:
            return
        for other_copy in [*staged.iterdir()]:
            shutil.rmtree(other_copy)
    _wait_for_upload(stored, store)
    read_with_retries(store, lambda: stored.download(staged, store))


def _wait_for_upload(stored: StartingCheckpoint, store: str) -> None:
    """Wait until a store has a run's starting point, which is uploaded before the run's first checkpoint."""
    has_checkpoints = bool(read_with_retries(store, CheckpointStore(store).steps))
    deadline = time.monotonic() + (0.0 if has_checkpoints else UPLOAD_WAIT_S)
    has_waited = False
    while missing := read_with_retries(store, lambda: stored.missing_from(store)):
        if time.monotonic() >= deadline:
            raise StorageError(
                f"the run in {store} starts from {stored.source}, but {STORED_DIR} there lacks {missing[0]}: launch "
                "on a host where the script finds that checkpoint, or start a new run in another store"
            )
        if not has_waited:
            logger.info(f"waiting for another host to upload {stored.source}, the run's starting point")
        has_waited = True
        time.sleep(_POLL_S)
