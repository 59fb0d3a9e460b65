"""Counts how often a whole run has restarted since its newest checkpoint, over all of its launches.

    STORE/restarts/TRAINING-STEP-ROUND[-CODE].NUMBER    empty; in the run directory, without a store

The name begins with the checkpoint from which the run restarts and a hash of a script's code, so a new checkpoint or
an edit begins a new count. A failure's number follows the highest that there was when its group started. So hosts that
fail together write the same file.
"""

import json
import zlib
from collections.abc import Collection
from pathlib import Path

from outlast.config.store_urls import training_location
from outlast.core.lifecycle.commit_id import NO_COMMIT, CommitId
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.own_files import RESTART_FILE
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.programs.records.script_sources import read_sources
from outlast.utils.background import run_briefly

DIRECTORY = "restarts"
TIMEOUT_S = 10.0
"""Maximum wait for the store. Without an answer, only this launch's restarts count."""


class RestartCount:
    """The restarts that have lost all of a run's progress since a checkpoint. `read` and `add` wait for the store.

    Args:
        run_dir: The run directory.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._counted = set[str]()
        """The files of the restarts that this launch has counted."""
        self._failed_groups = set[int]()

    def have_all_failed(self, group: int, groups: Collection[int]) -> bool:
        """Note a group's failure, and return whether each of `groups` has failed since the last counted restart."""
        self._failed_groups.add(group)
        return self._failed_groups.issuperset(groups)

    def forget_failures(self) -> None:
        """Note that the failures so far have been counted as a restart."""
        self._failed_groups.clear()

    def read(self, store: str) -> list[str]:
        """Return the files of the restarts so far, given the checkpoint store or ""."""
        if not (store or (self._run_dir / DIRECTORY).exists()):  # which spares a run without a store its imports
            return []
        return run_briefly(lambda: _list_records(RemoteFS(store or str(self._run_dir))), TIMEOUT_S) or []

    def add(self, store: str, training: int, earlier: Collection[str], has_joined: bool = True) -> tuple[int, int]:
        """Count a restart of the whole run.

        Args:
            store: The checkpoint store, or "".
            training: The number of the program's current training.
            earlier: What `read` has returned when the group started whose failure has caused the restart.
            has_joined: Whether the run is known to be this launch's. Otherwise no other launch learns of the restart.

        Returns:
            The number of restarts since the newest checkpoint, and that checkpoint's step or 0.
        """
        newest = self._newest_checkpoint(store, training)
        checkpoint = f"{training}-{newest.step}-{newest.round}"
        address = str(training_location(store or self._run_dir, training))
        sources = run_briefly(lambda: read_sources(address), TIMEOUT_S)
        if sources and sources.trained:
            checkpoint += f"-{zlib.crc32(json.dumps(sources.trained, sort_keys=True).encode())}"
        number = _highest_number({*earlier, *self._counted}, checkpoint) + 1
        own = f"{DIRECTORY}/{checkpoint}.{number}"
        self._counted.add(own)
        if has_joined:
            run_briefly(lambda: _record(RemoteFS(store or str(self._run_dir)), own, checkpoint), TIMEOUT_S)
        return number, newest.step

    def _newest_checkpoint(self, store: str, training: int) -> CommitId:
        on_disk = checkpoint_files.newest_unverified_commit(training_location(self._run_dir, training))
        if not store:
            return on_disk
        stored = run_briefly(CheckpointStore(training_location(store, training)).newest_commit, TIMEOUT_S)
        return max(on_disk, stored or NO_COMMIT)


def _highest_number(names: Collection[str], checkpoint: str) -> int:
    matches = filter(None, map(RESTART_FILE.fullmatch, names))
    return max((int(match["number"]) for match in matches if match["checkpoint"] == checkpoint), default=0)


def _list_records(remote: RemoteFS) -> list[str]:
    return [name for name in remote.files(DIRECTORY) if RESTART_FILE.fullmatch(name)]


def _record(remote: RemoteFS, own: str, checkpoint: str) -> None:
    """Write a restart's file, and delete those of other checkpoints."""
    remote.write(own, b"")
    for name in _list_records(remote):
        if not name.startswith(f"{DIRECTORY}/{checkpoint}."):
            remote.remove(name)
