"""Stores the files of a script that has no checkpoints of outlast, and gives one with `--own-resume` its files back.

Such a script has no steps that could order its files. So all of it counts as the code after a training, whose files are
results, and a restart gets the newest version of each.
"""

import math
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from outlast.config.context.launch_context import launch_context
from outlast.core.run_dir.checkpoint_files import checkpoint_steps
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.read_retries import read_with_retries
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.run_id import share_run_id, stored_run_id
from outlast.errors import ConfigError, DataError
from outlast.launch.outputs import hooks
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.journal import CLOCK_TICK_NS, Journal
from outlast.launch.outputs.log_chunks import stored_outputs
from outlast.launch.outputs.names import is_excluded, path_of
from outlast.launch.outputs.places import is_restorable_file
from outlast.launch.outputs.records import Capture, Directory, Leader, Start, Trained, Write
from outlast.launch.outputs.restarts.hooks import rank_files
from outlast.launch.outputs.restore import FileRestorer, restore_logs
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.formatting import join_some
from outlast.utils.processes.rank_env import RankEnv


@own_writes()
def begin_own_resume(script_args: Sequence[str]) -> None:
    """Download the script's stored files, and have those stored that it writes from now on. Each rank calls this.

    Raises:
        UserError: The run has checkpoints of outlast, or a stored file can't be put in its place.
    """
    journal = Journal.of_this_rank()
    run_dir = launch_context.config.job.run_dir
    if checkpoint_steps(run_dir) or (journal and _has_checkpoints(journal.store)):
        raise ConfigError(
            "--own-resume, but this run has checkpoints of outlast: omit the flag to resume from those, or use another "
            "directory and store"
        )
    if journal:
        read_with_retries(journal.store, lambda: share_run_id(journal.store, Path(run_dir)))
        journal.note(*(Directory(path) for path in _paths_among(script_args)))
        _store_files_since(journal, time.time_ns())
        with journal.lock("restore", hooks.RESTORE_TURN_S):  # no rank begins before the files are there
            read_with_retries(journal.store, lambda: _restore(journal))
        journal.note(Capture(training=1, step=1, is_stored=True))  # no checkpoint needs a file that is deleted
    launch_context.has_begun = True


@own_writes()
def store_earlier_files(began_ns: int) -> bool:
    """Have the files stored of a script that has exited with 0, but without a run. Return whether they will be.

    They aren't if several groups have written them, or if they could replace the results of a run in the store.
    """
    journal = Journal.of_this_rank()
    if not (journal and launch_context.is_only_group):
        return False
    if read_with_retries(journal.store, lambda: stored_run_id(journal.store)):
        return False
    journal.note(Start(began_ns))  # so that no file counts as prepared for a training
    _store_files_since(journal, began_ns)
    history = journal.read()
    journal.note(*(Write(path, "file", True, replaces=True) for path in history.owned - history.consulted))
    launch_context.has_finished = True
    if files := rank_files():
        files.on_script_end()
    return True


def _store_files_since(journal: Journal, time_ns: int) -> None:
    rank = RankEnv.from_env().rank
    hooks.note_start(launch_context.config, rank, 0)
    journal.note(Leader(f"g{launch_context.group}.{rank}", rank == 0), Trained(time_ns - CLOCK_TICK_NS))


def _has_checkpoints(store: str) -> bool:
    return bool(read_with_retries(store, CheckpointStore(store).steps))


def _paths_among(script_args: Sequence[str]) -> Iterator[str]:
    """Yield each argument as a path, since a host restores files only to places that the user has named."""
    for argument in script_args:
        value = argument.rpartition("=")[2]
        if "/" in value and "://" not in value:
            yield str(Path(value).absolute())


def _restore(journal: Journal) -> None:
    """Download the newest version of each stored file. The driver's errors propagate."""
    index = OutputIndex.read(journal.store)
    # The store keeps a deleted file only while the one that replaces it may be missing.
    undeleted = {*filter(index.is_kept_for_resume, index.uploads)}
    restorer = FileRestorer(journal, index, math.inf, bool, undeleted)
    restorer.restore()
    restore_logs(journal)
    names = filter(is_restorable_file, stored_outputs(RemoteFS(f"{journal.store}/outputs").files()))
    history = journal.read()
    # This host's script may have deleted a file that it has uploaded or downloaded.
    unseen = {*names} - history.transfers.keys() - history.log_transfers.keys()
    wanted = (name for name in unseen if not (index.is_deleted(name) or is_excluded(journal, name)))
    absent = [name for name in wanted if not path_of(journal, name).exists()]
    lacking = sorted({*absent, *restorer.damaged})
    if lacking:
        raise DataError(
            f"the script would resume without the stored {join_some(lacking)}: expected intact files in the working "
            "directory or below a path among the script's arguments"
        )
