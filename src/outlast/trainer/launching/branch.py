"""The config of a run that `outlast branch` starts from a trainer's run. Imports torch only for a custom trainer.

A branch continues from one of its parent's steps, with the settings that the parent had at that step. The parent's
config file has only its latest settings, so the earlier ones are taken from the fingerprint in the `BranchPlan`. The
branch is also a separate job on this host: it must neither write to its parent's store nor join its parent's groups.
"""

import dataclasses
from pathlib import Path
from typing import Any

from outlast.config.settings import with_values
from outlast.core.events import event_files, newest_event
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.checkpoint_files import CONFIG, trained_config_file
from outlast.core.run_dir.run_identity import UNSAID
from outlast.errors import UserError
from outlast.tools.branch_plan import BranchPlan
from outlast.trainer.config import Config, FaultTolerance
from outlast.trainer.config.stored import with_moved_inputs
from outlast.trainer.launching.loader import load_run_config
from outlast.utils.host.sockets import is_local_host

_DATA_KEYS = ("corpus", "tokenizer", "samples held out")
"""The fingerprint entries that follow from settings which are not in the fingerprint, such as `data.path`."""


def branch_config(run_dir: Path, plan: BranchPlan) -> Config:
    """Return the branch's config: the parent's with the planned settings, and without its store and lighthouse.

    Raises:
        UserError: The parent's config or trainer can't be loaded.
    """
    config = load_run_config(run_dir / CONFIG if (run_dir / CONFIG).exists() else trained_config_file(run_dir))
    if any(key in _DATA_KEYS for key in plan.later_changes):
        config = _with_earlier_data(config, run_dir, plan)
    settings_at_step = {**UNSAID, **plan.fingerprint}  # a fingerprint omits some settings while they are unused
    return with_values(config, settings_at_step | _separate_job_settings(config, run_dir, plan))


def _with_earlier_data(config: Config, run_dir: Path, plan: BranchPlan) -> Config:
    """Return a config with the data of the branch's step. A fingerprint identifies a corpus, but lacks its path."""
    earlier = with_moved_inputs(load_run_config(_config_with_same_data(run_dir, plan)), run_dir)
    return dataclasses.replace(config, data=earlier.data, validation=earlier.validation)


def _separate_job_settings(config: Config, run_dir: Path, plan: BranchPlan) -> dict[str, Any]:
    """Return the settings that run the branch on this host, with as many groups and ranks as its parent had."""
    is_launched = plan.is_replicated or plan.ranks > 1  # it needs `outlast launch` to start its processes
    groups = _num_groups(run_dir, config) if plan.is_replicated else 1
    host = config.fault_tolerance.host
    return {
        "checkpoint.enable": config.checkpoint.enable or plan.step > 0,  # it resumes from the shared step
        "checkpoint.store": "",
        "fault_tolerance.enable": is_launched,
        "fault_tolerance.group_size": groups if is_launched else FaultTolerance.group_size,
        "fault_tolerance.min_replica_size": min(groups, config.fault_tolerance.min_replica_size),
        "fault_tolerance.replica_id": 0,
        "fault_tolerance.lighthouse": "",
        "fault_tolerance.host": host if is_local_host(host) else FaultTolerance.host,
        "parallelism.data_parallel_shard_degree": plan.ranks if is_launched else -1,
    }


def _config_with_same_data(run_dir: Path, plan: BranchPlan) -> Path:
    """Return the config file of a checkpoint that was trained on the branch's corpus."""
    for step in checkpoint_files.checkpoint_steps(run_dir):
        stored = (checkpoint_files.read_metadata(run_dir, step) or {}).get("trajectory", {})
        if all(stored.get(key) == plan.fingerprint.get(key) for key in _DATA_KEYS):
            return checkpoint_files.checkpoint_path(run_dir, step) / CONFIG
    raise UserError(
        f"{run_dir} switched to another corpus after step {plan.step}, and no checkpoint records the earlier one's "
        "path: expected a --step at or after the switch"
    )


def _num_groups(run_dir: Path, config: Config) -> int:
    """Return the parent's number of groups. With several hosts, its config has only the minimum."""
    groups = newest_event(event_files(run_dir, "launch"), "launch").get("groups")
    return max(config.fault_tolerance.group_size, groups if type(groups) is int else 1)
