"""The choice of a run directory for a launch that names none, so that the same command continues its run."""

import contextlib
import hashlib
import shlex
from collections.abc import Collection
from pathlib import Path

from outlast.config.sources.parser import new_run_dir
from outlast.core.events import rollback_log
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.run_id import read_run_id, stored_run_id
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.run_directory import make_run_dir
from outlast.utils.background import run_briefly
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.log import logger

COMMAND_FILE = "command.sha256"


def choose_run_dir(
    options: LaunchOptions, name: str | None, command: str, program: str, with_secrets: tuple[str, str] | None = None
) -> Path:
    """Return a launch's run directory, and create it if it is new.

    Args:
        options: The launch options.
        name: The script or config file after which a new directory is named.
        command: The whole command. With a store, its earlier directory on this disk is reused if that is up to date.
        program: The part of the command that says what is trained. Without a store, a warning names its unfinished run.
        with_secrets: The same two before their secrets were removed, as releases up to 0.5.0 recorded them.

    Raises:
        ConfigError: The directory can't be created or written.
    """
    settings = options.config.checkpoint
    has_fixed_name = bool(options.lighthouse or options.ray)
    if options.run_dir or has_fixed_name:
        return make_run_dir(options.run_dir, name, settings.enable, has_fixed_name)
    digest = _digest(command, program, settings.store)
    released_digest = _digest(*with_secrets, settings.store) if with_secrets else digest
    earlier = _earlier_dirs(Path(new_run_dir(name)).parent, {digest, released_digest})
    if settings.store and earlier and (kept := run_briefly(lambda: _find_current(earlier, settings.store))):
        run_dir = make_run_dir(str(kept), name, settings.enable)
    else:
        run_dir = make_run_dir("", name, settings.enable)
    with contextlib.suppress(OSError):
        write_atomic(run_dir / COMMAND_FILE, digest)
    if not settings.store:
        _warn_of_unfinished_run(earlier)
    return run_dir


def _digest(command: str, program: str, store: str) -> str:
    return hashlib.sha256((command if store else program).encode()).hexdigest()  # it may have unrecognized secrets


def _earlier_dirs(parent: Path, digests: Collection[str]) -> list[tuple[int, Path]]:
    """Return the directories of a command that have a checkpoint, each with its newest step, the highest first."""
    found = list[tuple[int, Path]]()
    with contextlib.suppress(OSError):
        for file in parent.glob(f"*/{COMMAND_FILE}"):
            if file.read_text() in digests and (step := checkpoint_files.newest_unverified_step(file.parent)):
                found.append((step, file.parent.absolute()))
    return sorted(found, reverse=True)


def _find_current(earlier: list[tuple[int, Path]], address: str) -> Path | None:
    """Return a directory that holds a store's run, knows of all its rollbacks, and isn't behind it."""
    store = CheckpointStore(address)
    run_id = stored_run_id(address)
    stored_step = max(store.valid_steps(), default=0)
    rollbacks = {each.machine for each in store.rollbacks()}
    for step, run_dir in earlier:
        known = {each.machine for each in rollback_log.read_all(run_dir)}
        if run_id and read_run_id(run_dir) == run_id and rollbacks <= known and step >= stored_step:
            return run_dir
    return None


def _warn_of_unfinished_run(earlier: list[tuple[int, Path]]) -> None:
    for step, run_dir in earlier:
        if not checkpoint_files.done_marker(run_dir):
            logger.warning(
                "outlast launch: warning: starting over, although this command has an unfinished run with a checkpoint "
                f"of step {step}: to resume that, add --run-dir {shlex.quote(str(run_dir))}"
            )
            return
