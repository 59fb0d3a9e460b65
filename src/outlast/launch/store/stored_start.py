"""Gives a run directory that hasn't trained yet the values with which the run in its store has begun."""

from dataclasses import replace
from pathlib import Path

from outlast.config.sources.script_options import ScriptOptions
from outlast.core.run_dir.own_files import parts_of_run_dir
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.read_retries import read_if_usable
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.run_id import read_run_id, stored_run_id
from outlast.core.store.startup_files import (
    DIRECTORY,
    HASH_SEED,
    LISTINGS,
    OPTIONS,
    RANDOM_INIT,
    SEED,
    download_listings,
    first_startup_file,
    read_startup_files,
)
from outlast.launch.outputs.finished import is_finished
from outlast.programs.records.script_start import ScriptStart, first_value, has_trained, write_start
from outlast.utils.files import bounded_json


def adopt_stored_start(run_dir: Path, store: str, given: ScriptOptions, new: ScriptStart) -> tuple[ScriptStart, bool]:
    """Return what a launch begins with, and whether the store's run has fixed that. If so, copy the run's records.

    Args:
        run_dir: The run directory, on whose record no other process depends.
        store: The run's store.
        given: The options on the command line.
        new: What this command begins a new run with.

    Raises:
        StorageError: The store can't be read.
    """

    def adopt() -> tuple[ScriptStart, bool]:
        files = read_startup_files(store, run_dir, [OPTIONS, HASH_SEED, RANDOM_INIT])
        if OPTIONS in files:
            start = ScriptStart.from_dict(bounded_json.loads(files[OPTIONS]))
        elif CheckpointStore(store).steps() and RemoteFS(store).size(f"{DIRECTORY}/{SEED}") is None:
            # The run has begun under `python`, or with a release that stored no record.
            start = ScriptStart()
        else:
            return _with_shared_seed(store, given, new), False
        # The fingerprint decides whether the run can continue with another batch or seed.
        if given.data_parallel not in (None, start.data_parallel):
            start = replace(start, data_parallel=given.data_parallel, follows_ranks=False)
        if given.default_seed is not None:
            start = replace(start, default_seed=given.default_seed)
        write_start(run_dir, start)
        if HASH_SEED in files:
            first_value(run_dir, Path(HASH_SEED).parent.name, bounded_json.loads(files[HASH_SEED]))
        if RANDOM_INIT in files and not is_finished(store):  # see `RandomInit.matches`
            (run_dir / RANDOM_INIT).write_bytes(files[RANDOM_INIT])
        return start, True

    return read_if_usable(store, adopt) or (new, False)


def prepare_listings(run_dir: Path, store: str) -> None:
    """Give a run directory in which no group runs the orders of directories on which its next start depends.

    A store's checkpoints depend on the store's orders, and nothing depends on those of a start that hasn't trained.

    Raises:
        StorageError: The store can't be read.
    """
    run_id = ""
    if has_trained(run_dir):
        run_id = read_run_id(run_dir)
    else:
        for file in run_dir.glob(f"{LISTINGS}/*"):
            if parts_of_run_dir([f"{LISTINGS}/{file.name}"], is_script=True):
                file.unlink(missing_ok=True)

    def download() -> None:
        if not run_id or run_id == stored_run_id(store):  # another run's store is rejected later
            download_listings(store, run_dir)

    if store:
        read_if_usable(store, download)


def _with_shared_seed(store: str, given: ScriptOptions, new: ScriptStart) -> ScriptStart:
    """Return a new run's record with the seed that the first host has drawn, since several may start at once."""
    seed = int(first_startup_file(store, SEED, str(new.default_seed).encode()))
    return replace(new, default_seed=seed) if given.default_seed is None else new
