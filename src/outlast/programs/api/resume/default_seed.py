"""The seed for shuffling and for each microbatch, if the script doesn't pass one to outlast."""

from pathlib import Path

import torch

from outlast.config.context.launch_context import launch_context
from outlast.core.events import last_commit
from outlast.programs.api.resume.adopted_entries import stored_fingerprint
from outlast.programs.data.open_source import stored_metadata


def default_seed(run_dir: str | Path, store: str) -> int:
    """Return the seed with which a run has trained so far, or for a new run, that of PyTorch's global generator.

    A stored run's seed comes first, because a script without a fixed seed has another one at each start.
    """
    fingerprint = None
    if metadata := stored_metadata(run_dir, store):
        fingerprint = metadata["trajectory"]
    elif launch_context.config.fault_tolerance.enable and last_commit(run_dir):  # peers may have those steps
        fingerprint = stored_fingerprint(Path(run_dir))
    return int((fingerprint or {}).get("seed", torch.initial_seed()))
