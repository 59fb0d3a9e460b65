"""Comparison of a script's code with the code that has finished its run. Imports no torch.

STORE/sources.json    or in the run directory, without a store: each source file's name -> a hash of its contents
"""

import json
from collections.abc import Mapping
from pathlib import Path

from outlast.config import is_folder
from outlast.programs.records.program_record import source_hashes
from outlast.utils.background import run_briefly
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.user_program import running_program

NAME = "sources.json"
TIMEOUT_S = 5.0


def report_sources(address: str, step: int, is_finished: bool) -> None:
    """Store the hashes of the code that is about to train, or say that a run is finished and what has changed since.

    The lines speak of this run alone, because the script may go on to another training.

    Args:
        address: The store, or else the run directory.
        step: The step at which this process has resumed.
        is_finished: Whether that is the run's last.
    """
    hashes = relative_source_hashes()
    if not is_finished:
        run_briefly(lambda: _write(address, json.dumps(hashes, indent=1) + "\n"), TIMEOUT_S)
        return
    stored = run_briefly(lambda: read_sources(address), TIMEOUT_S) or {}
    comparable = hashes.keys() & stored.keys()
    if edited := edited_sources(hashes, stored):
        message = (
            f"warning: the code in {', '.join(edited)} has changed since the run in {address} finished at step {step}, "
            "so that run isn't trained again and keeps the earlier code's weights; to train again, give the job "
            "another store or run directory"
        )
        logger.warning(StartupNotice("edited_since_finished", message))
    else:
        sources = "the script is unchanged" if comparable else "it isn't known whether the script has changed"
        message = f"notice: the run in {address} is already finished at step {step} and isn't trained again; {sources}"
        logger.info(StartupNotice("already_finished", message))


def relative_source_hashes() -> dict[str, str]:
    """Return the hashes of the user's imported files, by names that don't depend on the script's directory."""
    prefix = str(Path(running_program()[1])).removesuffix("/") + "/"
    return {path.removeprefix(prefix): value for path, value in source_hashes().items()}


def edited_sources(hashes: Mapping[str, str], earlier: Mapping[str, str]) -> list[str]:
    """Return the files that two results of `relative_source_hashes` both have, but with different contents."""
    return sorted(name for name in hashes.keys() & earlier.keys() if hashes[name] != earlier[name])


def _write(address: str, text: str) -> None:
    if is_folder(address) and Path(address).is_dir():
        write_atomic(Path(address, NAME), text)
        return
    from outlast.core.store.client.remote_fs import RemoteFS  # only a run with a store loads its code

    RemoteFS(address).publish(NAME, text.encode())


def read_sources(address: str) -> Mapping[str, str]:
    """Return the hashes of the code that has trained a run. The driver's errors propagate."""
    if is_folder(address) and Path(address).is_dir():
        return dict(bounded_json.load(Path(address, NAME)))
    from outlast.core.store.client.remote_fs import RemoteFS

    return dict(bounded_json.loads(RemoteFS(address).read(NAME, bounded_json.MAX_BYTES)))
