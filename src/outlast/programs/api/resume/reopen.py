"""Deciding whether to continue a run that `run.end()` stopped early.

A script may pass `resume=True` on every start. That alone must not reopen a run, or a group that is restarted while
its peers stop would continue training by itself. So would a host that repeats the command of a run in a store.
"""

import json
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.core.run_dir import checkpoint_files
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic

RESTART_S = 600.0
"""A group that no launcher started counts as restarted if it starts within this time of the run's end."""
REOPENED = "reopened.json"
"""The file in the run directory that records the revoked end. That step's checkpoint still marks the run as ended."""


def reopen(
    config: Settings, metadata: Mapping[str, Any], explicit: bool | Callable[[], bool], log: Callable[[str], None]
) -> bool:
    """Decide whether to continue a run that `run.end()` stopped early, and if so, mark it as unfinished.

    Return whether the run continues. Only rank 0 calls this.

    Args:
        config: This process's config.
        metadata: The metadata of the checkpoint with which the run ended.
        explicit: The argument `resume` of `outlast.run`.
        log: Logs a line.
    """
    run_dir = Path(config.job.run_dir)
    step = metadata["step"]
    steps = config.total_steps
    if step >= steps:
        return False
    end = {"step": step, "ended_at": metadata.get("ended_at", 0.0)}
    with suppress(OSError, ValueError):
        if bounded_json.load(run_dir / REOPENED) == end:
            return True
    if steps <= metadata["trajectory"]["steps"]:
        if not (explicit() if callable(explicit) else explicit):
            return False
        if config.fault_tolerance.enable and end["ended_at"] >= _job_start():
            if launch_context.plan.launched_at is None:
                log(
                    f"resume=True is ignored: the run ended at step {step} under {RESTART_S / 60:.0f} minutes ago, so "
                    "this process is taken for a restarted group; to train further now, increase steps"
                )
            return False
        if explicit is True and is_repeated_launch(step, log):
            return False
    with suppress(OSError):  # a full disk is reported before the first step
        write_atomic(run_dir / REOPENED, json.dumps(end) + "\n")
        if checkpoint_files.is_done(run_dir, step):
            checkpoint_files.unmark_done(run_dir)
    log(f"reopening the run, which had ended early at step {step}")
    return True


def is_repeated_launch(step: int, log: Callable[[str], None]) -> bool:
    """Return whether a launch only repeats the command of a stored run that ended at a step, and log if it does.

    Raises:
        StorageError: The store can't be read.
    """
    plan = launch_context.plan
    if not plan.outputs:
        return False
    from outlast.core.store.client.read_retries import read_if_usable
    from outlast.launch.outputs.finished import repeats_stored_command  # only a run with a store loads its code

    if read_if_usable(plan.outputs.store, lambda: repeats_stored_command(plan)) is False:
        return False
    log(
        f"the run ended early at step {step}, and repeating an earlier command doesn't continue it; to train further, "
        "edit the script, or allow a change of its arguments"
        + ("" if "steps" in plan.config.checkpoint.allow_change else ", or pass --allow-change steps")
    )
    return True


def _job_start() -> float:
    return launch_context.plan.launched_at or time.time() - RESTART_S
