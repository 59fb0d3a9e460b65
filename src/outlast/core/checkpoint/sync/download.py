"""Download of a checkpoint from a remote store into a local cache, for commands that read a run's model."""

import hashlib
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import explain_read_errors
from outlast.core.store.local_cache import cache_dir
from outlast.errors import UserError
from outlast.utils.messages.log import STDERR, logger

SCRIPT_RUN_MESSAGE = (
    "this run was trained by a script, and only that script can build its model: save the model in the script, for "
    "example with torch.save after the loop, if run.is_leader"
)


def cached_run_dir(address: str) -> Path:
    """Return the local directory that caches the checkpoints downloaded from a remote store's URL."""
    return cache_dir().absolute() / "runs" / hashlib.sha256(address.rstrip("/").encode()).hexdigest()[:12]


def download_checkpoint(address: str, step: int | None) -> tuple[Path, int]:
    """Download one checkpoint from a store into a cached run directory.

    Args:
        address: The store's URL.
        step: The checkpoint's step, or None for the newest intact one.

    Returns:
        The run directory, and the checkpoint's step.

    Raises:
        UserError: There is no such checkpoint, or the run was trained by a user's script.
        StorageError: The store can't be read.
    """

    def check_metadata(metadata: Mapping[str, Any]) -> None:
        if "plain" in metadata:
            raise UserError(f"{address}: {SCRIPT_RUN_MESSAGE}")

    store = CheckpointStore(address)
    run_dir = cached_run_dir(address)
    with explain_read_errors(address):
        stored = store.valid_steps()
        for found in stored if step is None else {step}.intersection(stored):
            path = checkpoint_files.checkpoint_path(run_dir, found)
            if store.matches_local(path, found) or not store.fetch(run_dir, found, check_metadata):
                if step is None and found != (newest := max([stored[0], *store.unreadable])):
                    url = store.checkpoint_url(newest)
                    logger.info(f"outlast: warning: using step {found}, because {url} is damaged", extra=STDERR)
                shutil.copyfile(path / "config.toml", run_dir / "config.toml")
                return run_dir, found
    which = "no intact checkpoint" if step is None else f"no intact checkpoint of step {step}"
    raise UserError(f"{address} has {which}; available steps: {', '.join(map(str, reversed(stored))) or 'none'}")
