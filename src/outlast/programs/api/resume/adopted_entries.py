"""Lets a process continue a run whose fingerprint differs harmlessly from its own; see `harmless_changes`."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.core.engine.run_context import RunContext
from outlast.core.events import event_files, first_event, newest_event
from outlast.core.run_dir.run_identity import ROUNDED_BATCHES, describe_differences
from outlast.programs.data.open_source import stored_metadata
from outlast.programs.state.fingerprint.harmless_changes import adopted, harmless_differences
from outlast.utils.background import run_briefly


def adopt_harmless_entries(context: RunContext, fingerprint: Mapping[str, Any]) -> tuple[dict[str, Any], str]:
    """Return the fingerprint with which to continue the run, and a description of the entries that it has adopted.

    All ranks call this together.
    """
    stored = context.ranks.first(_run_fingerprint(context.config) if context.ranks.rank == 0 else None) or {}
    found = harmless_differences(stored, fingerprint, context.config.checkpoint.allow_change)
    shown = {key: values for key, values in found.items() if key != ROUNDED_BATCHES}
    if _follow_threads(stored.get("threads"), context.config):
        found["threads"] = [stored["threads"], fingerprint.get("threads")]
    return adopted(stored, fingerprint, found), describe_differences(shown)


def _follow_threads(run_threads: int | None, config: Settings) -> bool:
    """Use as many of a run's threads as this host can, and return whether this process had another number.

    It has if its host has fewer cores, or if its launcher didn't know of the run, as when the script names the store.
    A number that the user or the script has chosen stays.
    """
    if not launch_context.plan.may_change_threads or run_threads is None:
        return False
    cores = len(os.sched_getaffinity(0))
    threads = torch.get_num_threads()
    if threads == run_threads or threads != min(config.training.threads, cores):
        return False
    torch.set_num_threads(min(run_threads, cores))
    return True


def stored_fingerprint(run_dir: Path) -> Mapping[str, Any] | None:
    """Return the fingerprint of a directory's newest checkpoint, else of the process that last started there."""
    if metadata := stored_metadata(run_dir):
        return metadata["trajectory"]
    return _started_fingerprint(run_dir)


def _started_fingerprint(run_dir: Path) -> Mapping[str, Any] | None:
    files = [file for file in event_files(run_dir) if not first_event(file, "refused")]
    return newest_event(files, "start").get("trajectory")


def _run_fingerprint(config: Settings) -> Mapping[str, Any] | None:
    """Return the fingerprint of a checkpoint. Before the first one, the store's owner and the peers must be matched."""
    run_dir = Path(config.job.run_dir)
    store = config.checkpoint.store
    if metadata := stored_metadata(run_dir) or (store and _stored_run(store, run_dir)):
        return metadata["trajectory"]
    return _started_fingerprint(run_dir) if config.fault_tolerance.enable else None


def _stored_run(store: str, run_dir: Path) -> Mapping[str, Any] | None:
    from outlast.core.store.store_ownership import StoreClaim  # only a run with a store loads its code

    claim = run_briefly(lambda: StoreClaim(store, run_dir).read())  # the run reports an unusable store
    return claim and (stored_metadata(run_dir, store) or claim)
