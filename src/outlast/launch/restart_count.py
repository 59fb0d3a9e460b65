"""Counts how often a whole run has restarted since its newest checkpoint, over all of its launches.

    STORE/restarts/TRAINING-STEP-ROUND.INCARNATION    empty; in the run directory, without a store

Each restart has its own file, so hosts never write the same one. The name begins with the checkpoint from which the run
restarts, so a new checkpoint begins a new count.
"""

import re
from collections.abc import Collection
from pathlib import Path

from outlast.config.launch_context import training_location
from outlast.lifecycle.commit_id import NO_COMMIT, CommitId
from outlast.state.storage import checkpoint_files
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.remote_fs import RemoteFS
from outlast.utils.background import run_briefly

DIRECTORY = "restarts"
TIMEOUT_S = 10.0
"""Maximum wait for the store. Without an answer, only this launch's restarts count."""
_RECORD = re.compile(rf"{DIRECTORY}/(\d+-\d+-\d+)\.\w+")


class RestartCount:
    """The restarts that have lost all of a run's progress since a checkpoint.

    Args:
        run_dir: The run directory.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._records = set[str]()
        """The files that this launch has written or seen."""
        self._failed_groups = set[int]()

    def have_all_failed(self, group: int, groups: Collection[int]) -> bool:
        """Note a group's failure, and return whether each of `groups` has failed since the last counted restart."""
        self._failed_groups.add(group)
        return self._failed_groups.issuperset(groups)

    def add(self, store: str, training: int, incarnation: str) -> tuple[int, int]:
        """Count a restart of the whole run.

        Args:
            store: The checkpoint store, or "".
            training: The number of the program's current training.
            incarnation: The id of the group's process whose failure has caused the restart.

        Returns:
            The number of restarts since the newest checkpoint, and that checkpoint's step or 0.
        """
        self._failed_groups.clear()
        newest = self._newest_checkpoint(store, training)
        checkpoint = f"{training}-{newest.step}-{newest.round}"
        own = f"{DIRECTORY}/{checkpoint}.{incarnation}"
        stored = run_briefly(lambda: _record(RemoteFS(store or str(self._run_dir)), own, checkpoint), TIMEOUT_S)
        self._records |= {own, *(stored or ())}
        return sum(_checkpoint_of(name) == checkpoint for name in self._records), newest.step

    def _newest_checkpoint(self, store: str, training: int) -> CommitId:
        on_disk = checkpoint_files.newest_unverified_commit(training_location(self._run_dir, training))
        if not store:
            return on_disk
        stored = run_briefly(CheckpointStore(training_location(store, training)).newest_commit, TIMEOUT_S)
        return max(on_disk, stored or NO_COMMIT)


def _checkpoint_of(name: str) -> str:
    return match[1] if (match := _RECORD.fullmatch(name)) else ""


def _record(remote: RemoteFS, own: str, checkpoint: str) -> list[str]:
    """Write a restart's file, and delete those of other checkpoints. Return the names of all that there were."""
    remote.write(own, b"")
    names = [name for name in remote.files(DIRECTORY) if _checkpoint_of(name)]
    for name in names:
        if _checkpoint_of(name) != checkpoint:
            remote.remove(name)
    return names
