"""Gives all processes of a launched program one Weights & Biases run, which only the leader keeps open."""

import functools
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.core.engine.leadership import leadership
from outlast.core.engine.run_context import RunContext
from outlast.programs.trackers.tracker_ids import first_name, new_id
from outlast.programs.trackers.wandb_client import is_supported, protect_random_state
from outlast.programs.trackers.wandb_offline import keep_directories
from outlast.programs.trackers.wandb_shared_run import SharedRun
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import RankEnv

opened: list[SharedRun | None] = []
"""The runs that the program has opened in this process. None stands for one with `reinit="create_new"`."""


def share_runs(records: Path | None, store: str, given: str | None, wandb: Any) -> None:
    """Make each call of `wandb.init` continue the run that the same call opened in the first process.

    Args:
        records: A directory in the run directory, if that is known. Otherwise, only runs with an id are shared.
        store: The checkpoint store, or "".
        given: The launch's `WANDB_RUN_ID`, which always applies. An id that the script sets may be random.
        wandb: The `wandb` module.
    """
    init = wandb.init
    protect_random_state()
    calls = dict[str, str]()
    """The call that has opened each `SharedRun`, by the run's id."""

    def name_of_call() -> str:
        return f"{RankEnv.from_env().rank}-{len(opened)}"

    @functools.cache
    def shared_directory(run_id: str) -> str | None:
        if not records or run_id not in calls:
            return None
        own = f"offline-run-{time.strftime('%Y%m%d_%H%M%S')}-{run_id}"
        return first_name(records, store, f"wandb-directory-{calls[run_id]}", own)

    with suppress(AttributeError):  # another release has a directory for each time that a run is opened
        keep_directories(wandb, shared_directory)

    def shared_id(own: str | None) -> str | None:
        if not records:
            return own
        call = name_of_call()
        shared = first_name(records, store, f"wandb-{call}", own or f"{new_id(records.parent)}-{call}")
        return given if given and own == given else shared

    @functools.wraps(init)
    def init_shared(*args: Any, **kwargs: Any) -> Any:
        is_branch = kwargs.get("fork_from") or kwargs.get("resume_from")  # neither can be combined with `resume`
        if is_branch or not (run_id := shared_id(kwargs.get("id") or os.environ.get("WANDB_RUN_ID"))):
            return init(*args, **kwargs)
        resume = functools.partial(init, *args, **kwargs | {"id": run_id, "resume": "allow"})
        if not is_supported(wandb):
            logger.warning(
                f"warning: wandb {wandb.__version__} lacks functions that outlast expects, so a change of leader may "
                "lose metrics: install an earlier release of wandb"
            )
            return init(*args, **kwargs)
        settings = kwargs.get("settings") or {}
        settings = wandb.Settings(**settings) if isinstance(settings, dict) else settings
        reinit = wandb.Settings(reinit=kwargs.get("reinit") or os.environ.get("WANDB_REINIT") or settings.reinit).reinit
        if reinit == "create_new":
            opened.append(None)
            return resume()
        if reinit in (True, "finish_previous"):
            wandb.finish()
        # wandb itself would replace the disabled run of a follower, as it does one that the program has disabled.
        is_active = wandb.run and not wandb.run.disabled
        if not is_active and not any(each and each.is_current and each.is_suspended for each in opened):
            mode = kwargs.get("mode") or settings.mode
            # `setup` also registers wandb's exit handler, which must run after that of `SharedRun`.
            is_online = mode != "disabled" and {mode, wandb.setup().settings.mode} <= {"online", "shared"}
            calls[run_id] = name_of_call()
            opened.append(SharedRun(wandb, resume, settings, is_online))
        return wandb.run

    wandb.init = init_shared


def follow_leader(context: RunContext, is_leader: bool) -> None:
    """Tell the trackers whether this group leads, and open or close the program's current run accordingly."""
    leadership.update(is_leader)
    for each in opened:
        if each and each.is_current and each.needs_update:
            with context.coordinator.busy():
                each.update()
