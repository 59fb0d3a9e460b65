"""Gives a new run directory the seeds with which the run in its store has begun."""

from pathlib import Path

from outlast.core.store.client.read_retries import read_if_usable
from outlast.core.store.startup_files import HASH_SEED, OPTIONS, RANDOM_INIT, read_startup_files
from outlast.launch.outputs.finished import is_finished
from outlast.programs.records.script_start import first_value
from outlast.utils.files import bounded_json


def adopt_stored_seeds(run_dir: Path, store: str, new_seed: int) -> int:
    """Copy the stored run's hash seed and its record of the initial weights, and return its default seed.

    Return `new_seed` if the directory has its own seeds, or the store has none.

    Raises:
        StorageError: The store can't be read.
    """
    if not store or (run_dir / OPTIONS).exists():
        return new_seed

    def adopt() -> int:
        if OPTIONS not in (files := read_startup_files(store, run_dir, [OPTIONS, HASH_SEED, RANDOM_INIT])):
            return new_seed
        if HASH_SEED in files:
            first_value(run_dir, Path(HASH_SEED).parent.name, bounded_json.loads(files[HASH_SEED]))
        if RANDOM_INIT in files and not is_finished(store):  # see `RandomInit.matches`
            (run_dir / RANDOM_INIT).write_bytes(files[RANDOM_INIT])
        return int(bounded_json.loads(files[OPTIONS])["default_seed"])

    seed = read_if_usable(store, adopt)
    return new_seed if seed is None else seed
