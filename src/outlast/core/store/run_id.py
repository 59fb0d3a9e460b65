"""The id that tells runs with the same store and settings apart. Imports no torch.

    STORE/run_id    random, and created by the first host that uses the store
    RUN/run_id      a copy, which shows whose state the directory holds

The store decides. A run directory from before ids, or without any progress, adopts the store's.
"""

import re
import secrets
from contextlib import suppress
from pathlib import Path

from outlast.core.events import last_commit
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.store_ownership import ForeignStoreError
from outlast.errors import ConfigError
from outlast.utils.files.atomic_fs import write_atomic

NAME = "run_id"
_FORMAT = re.compile(rb"\s*([0-9a-f]{16})\s*")


def read_run_id(run_dir: Path) -> str:
    """Return the id of the run in a directory, or "" if it has none, because it has never reached a store."""
    with suppress(OSError):
        if found := _FORMAT.fullmatch((run_dir / NAME).read_bytes()):
            return found[1].decode()
    return ""


def stored_run_id(store: str) -> str:
    """Return a store's id, or "" if it has none. The driver's errors propagate."""
    try:
        found = _FORMAT.fullmatch(RemoteFS(store).read(NAME, 100))
    except FileNotFoundError:
        return ""
    if not found:  # may be half written, so the caller retries
        raise OSError(f"{store}/{NAME} is damaged: copy that file from a host's run directory")
    return found[1].decode()


def check_run_id(store: str, run_dir: Path) -> str:
    """Return `stored_run_id`, or raise `ForeignStoreError` if a run directory has the progress of another run."""
    stored = stored_run_id(store)
    own = read_run_id(run_dir)
    if stored and own not in ("", stored) and _has_progress(run_dir):
        raise ForeignStoreError(
            store,
            f"its id is {stored}, but {run_dir} holds the run {own}",
            f"to join the stored run, delete or rename {run_dir}; to continue the other, give it its own store",
        )
    return stored


def share_run_id(store: str, run_dir: Path, *, is_only_store: bool = False) -> str:
    """Give a store and a run directory the same id, and return it. The driver's errors propagate.

    Args:
        store: The store's URL.
        run_dir: The run directory.
        is_only_store: Whether the directory has only ever had this store, so that a store without an id was emptied.

    Raises:
        ConfigError: The run directory has the progress of another run.
    """
    own = read_run_id(run_dir)
    if not (stored := check_run_id(store, run_dir)):
        continues = bool(own) and _has_progress(run_dir)
        if continues and is_only_store:
            raise ConfigError(
                f"{store} has been emptied since it held the run {own}, which is still in {run_dir}: to start a new "
                f"run, delete or rename that directory; to continue the old one, delete only {run_dir / NAME}"
            )
        RemoteFS(store).create(NAME, f"{own if continues else secrets.token_hex(8)}\n".encode())
        stored = check_run_id(store, run_dir)  # another host may have been first
    if stored != own:
        write_atomic(run_dir / NAME, f"{stored}\n")
    return stored


def _has_progress(run_dir: Path) -> bool:
    return bool(checkpoint_files.checkpoint_steps(run_dir) or last_commit(run_dir))
