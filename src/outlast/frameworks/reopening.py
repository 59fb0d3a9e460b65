"""Whether a script's request to resume may continue a run that a callback has stopped.

A script for spot machines asks to resume at every start. If its host is lost between an early stop and `save_model`,
the next one must save that model, and not train on. Nor may a host that repeats the command after the run's end.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from outlast.config.context.training_context import TrainingContext
from outlast.core.run_dir.checkpoint_files import SCRIPT_END, newest_unverified_step
from outlast.core.store.client.read_retries import read_if_usable
from outlast.launch.outputs.finished import is_finished
from outlast.programs.api.resume.reopen import is_repeated_launch
from outlast.programs.data.open_source import stored_metadata
from outlast.utils.background import run_briefly
from outlast.utils.files import bounded_json
from outlast.utils.messages.log import logger


def may_reopen(context: TrainingContext) -> bool:
    """Return whether the script has run to its end since the run's last step, or no launcher keeps track of that.

    A run in a store that has stopped early is also kept from a launch that only repeats its command.

    Raises:
        StorageError: The store can't be read.
    """
    plan = context.plan
    run_dir = context.run_dir
    if not run_dir or context.is_replay:
        return True
    if outputs := plan.outputs:
        if not read_ending(run_dir, outputs.store, lambda: is_finished(outputs.store)):
            return False
        newest = stored_metadata(run_dir, outputs.store, is_newest=True)
        if newest and newest["step"] < newest["trajectory"]["steps"]:
            return not is_repeated_launch(newest["step"], logger.info)
        return True
    if not plan.has_single_launcher:  # all groups must decide alike, but may have separate directories
        return True
    with suppress(OSError, ValueError, KeyError, TypeError):
        return bounded_json.load(run_dir / SCRIPT_END)["step"] == newest_unverified_step(run_dir)
    return False


def read_ending[T](run_dir: Path, store: str, read: Callable[[], T]) -> T | None:
    """Return what a store records of a run's end. Only a directory in the middle of the run can do without that.

    Raises:
        StorageError: The store can't be read.
    """
    newest = stored_metadata(run_dir)
    return run_briefly(read) if newest and not newest.get("ends") else read_if_usable(store, read)
