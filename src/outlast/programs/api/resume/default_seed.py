"""The seed for shuffling and for each microbatch, if the script doesn't pass one to outlast."""

from pathlib import Path

import torch

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.script_options import MIN_RANDOM_SEED
from outlast.core.events import last_commit
from outlast.programs.api.resume.adopted_entries import stored_fingerprint
from outlast.programs.data.open_source import stored_metadata
from outlast.programs.records.script_start import read_start


def default_seed(run_dir: str | Path, store: str) -> int:
    """Return the seed of PyTorch's global generator, or the run's own seed if the script hasn't chosen another.

    A script that sets no seed may have another one at each start. One that has changed its seed means another
    experiment, which the fingerprint then rejects.
    """
    if launch_context.recorded_seed is not None:
        return launch_context.recorded_seed
    seed = torch.initial_seed()
    stored = _stored_seed(run_dir, store)
    if stored is None:
        return seed
    is_chosen = seed < MIN_RANDOM_SEED and seed != launch_context.plan.options.default_seed
    # Up to 0.7.0, the default was 0 whatever the script had chosen.
    may_have_ignored_script = stored == 0 and not _is_known_to_follow_script()
    return seed if is_chosen and not may_have_ignored_script else stored


def _stored_seed(run_dir: str | Path, store: str) -> int | None:
    """Return the seed with which a run has trained so far, or None if it is new."""
    if metadata := stored_metadata(run_dir, store):
        return metadata["trajectory"].get("seed")
    if launch_context.config.fault_tolerance.enable and last_commit(run_dir):  # peers may have those steps
        return (stored_fingerprint(Path(run_dir)) or {}).get("seed")
    return None


def _is_known_to_follow_script() -> bool:
    launch_dir = launch_context.config.job.run_dir
    start = read_start(Path(launch_dir)) if launch_dir else None
    return bool(start and start.follows_script_seed)
