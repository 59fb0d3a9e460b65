"""Comparison of a script's code with the code that has finished its run. Imports no torch.

    STORE/sources.json    or in the run directory, without a store: a `StoredSources`

Code may be edited until the script has exited with 0, so that an error can be fixed even if it comes after training.
From then on, edited code that has nothing to train would pass off the earlier code's weights as its own.
"""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from outlast.config import is_folder
from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.core.run_dir.run_identity import CODE, STEPS
from outlast.errors import UserError
from outlast.programs.records.program_record import source_hashes
from outlast.utils.background import run_briefly
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.user_program import running_program

NAME = "sources.json"
TIMEOUT_S = 5.0

_opened = dict[str, dict[str, str]]()
"""The address of each run that this process has opened -> the hashes of its code at that time."""


@dataclass(frozen=True)
class StoredSources:
    """The code of a run, as results of `relative_source_hashes`.

    Attributes:
        trained: The code that has last begun to train.
        exited: The code that has last exited with 0 since then, if any has.
    """

    trained: Mapping[str, str] = field(default_factory=dict)
    exited: Mapping[str, str] = field(default_factory=dict)


def check_sources(
    address: str, step: int, is_finished: bool, is_restart: bool, allow_change: Collection[str], unused_changes: str
) -> None:
    """Store the hashes of the code that is about to train, or compare them with those of a finished run.

    The lines speak of this run alone, because the script may go on to another training.

    Args:
        address: The store, or else the run directory.
        step: The step at which this process has resumed.
        is_finished: Whether that is the run's last.
        is_restart: Whether the run has finished during this launch.
        allow_change: The launch's setting of that name.
        unused_changes: Describes the allowed changes that the user may expect to extend the run, but don't.

    Raises:
        UserError: The code or those settings have changed since the script exited with 0.
    """
    _opened[address] = hashes = relative_source_hashes()
    if not is_finished:
        run_briefly(lambda: _write(address, StoredSources(trained=hashes)), TIMEOUT_S)
        return
    if is_restart:
        return
    stored = run_briefly(lambda: read_sources(address)) or StoredSources()
    keep_weights = "to keep that run's weights, and run only the code after training again"
    if unused_changes and stored.exited and CODE not in allow_change:
        raise UserError(
            f"the run in {address} is finished at step {step}, and no further step is made with "
            f"the change of {unused_changes}: to train with it, use another store or run directory; {keep_weights}: "
            f"{remedies.allow_change([*allow_change, CODE])}"
        )
    earlier = stored.exited or stored.trained
    edited = ", ".join(edited_sources(hashes, earlier))
    if not edited:
        is_known = hashes.keys() & earlier.keys()
        sources = "the script is unchanged" if is_known else "it isn't known whether the script has changed"
        message = f"notice: the run in {address} is already finished at step {step} and isn't trained again; {sources}"
        logger.info(StartupNotice("already_finished", message))
        return
    change = f"the code in {edited} has changed since the run in {address} finished at step {step}"
    if stored.exited and CODE not in allow_change:
        # Other programs have their length in their fingerprints, so a longer one wouldn't have got here.
        is_untried = launch_context.plan.loops and launch_context.plan.loops.nests and STEPS not in allow_change
        extend = f"if the edit adds steps: {remedies.allow_change([STEPS])}; " if is_untried else ""
        raise UserError(
            f"{change}, and nothing is left to train: to train the new code, use another store or run directory; "
            f"{extend}{keep_weights}: {remedies.allow_change([CODE])}"
        )
    message = (
        f"{change}, so that run isn't trained again and keeps the earlier code's weights; to train again, give the "
        "job another store or run directory"
    )
    # Under plain `python`, outlast doesn't see the exit code, and so can't tell a repair from another job.
    if launch_context.decides_exit_code or CODE in allow_change:
        logger.info(StartupNotice("edited_since_finished", f"notice: {message}"))
    else:
        logger.warning(StartupNotice("edited_since_finished", f"warning: {message}"))


def record_exit() -> None:
    """Note in each run that this process has opened that its script is about to exit with 0."""

    def record(address: str) -> None:
        _write(address, replace(read_sources(address), exited=_opened[address]))

    for address in _opened:
        run_briefly(partial(record, address))


def relative_source_hashes() -> dict[str, str]:
    """Return the hashes of the user's imported files, by names that don't depend on the script's directory."""
    prefix = str(Path(running_program()[1])).removesuffix("/") + "/"
    return {path.removeprefix(prefix): value for path, value in source_hashes().items()}


def edited_sources(hashes: Mapping[str, str], earlier: Mapping[str, str]) -> list[str]:
    """Return the files that two results of `relative_source_hashes` both have, but with different contents."""
    return sorted(name for name in hashes.keys() & earlier.keys() if hashes[name] != earlier[name])


def _write(address: str, sources: StoredSources) -> None:
    text = json.dumps(asdict(sources), indent=1) + "\n"
    if is_folder(address) and Path(address).is_dir():
        write_atomic(Path(address, NAME), text)
        return
    from outlast.core.store.client.remote_fs import RemoteFS  # only a run with a store loads its code

    RemoteFS(address).publish(NAME, text.encode())


def read_sources(address: str) -> StoredSources:
    """Return the record of a run's code, which is empty if there is none. The driver's errors propagate."""
    with suppress(FileNotFoundError, ValueError, TypeError):
        stored = dict(_read(address))
        if not isinstance(stored.get("trained"), dict):  # releases up to 0.7.0 stored only those hashes
            return StoredSources(trained=stored)
        return StoredSources(stored["trained"], dict(stored.get("exited", {})))
    return StoredSources()


def _read(address: str) -> Any:
    if is_folder(address) and Path(address).is_dir():
        return bounded_json.load(Path(address, NAME))
    from outlast.core.store.client.remote_fs import RemoteFS

    return bounded_json.loads(RemoteFS(address).read(NAME, bounded_json.MAX_BYTES))
