"""Builds torchtitan's plain trainer in place of its torchft experiment's `FaultTolerantTrainer`."""

import functools
import shlex
from typing import Any

from outlast.config import Settings
from outlast.config.settings import leaf_values
from outlast.config.sources.parser import Sources
from outlast.config.sources.script_settings import load_script_settings
from outlast.config.sources.torchtitan_args import TORCHFT_TRAINER, is_running_torchtitan_train
from outlast.errors import ConfigError
from outlast.titan.from_torchft import torchft_config
from outlast.titan.from_torchft.torchft_checkpoint import restore_shard
from outlast.titan.from_torchft.torchft_settings import translate
from outlast.utils.processes.rank_env import RankEnv

_PROCESS_SETTINGS = ("enable", "replica_id", "process_group", "process_group_timeout_ms", "join_timeout_ms")
"""The `fault_tolerance` settings that don't affect the result, so that the launcher's may replace a script's."""


def build_plain_trainer(cls: type, config: Any, launched: Settings) -> tuple[Any, dict[str, Any]]:
    """Return the plain trainer, and the arguments of `survive` with which it reads the samples that torchft's would.

    Args:
        cls: `FaultTolerantTrainer`, or a subclass.
        config: Its config.
        launched: This process's config.

    Raises:
        ConfigError: outlast can't follow the class or the config.
    """
    if cls.__module__ != TORCHFT_TRAINER:
        raise torchft_config.custom_subclass_error(cls)
    if not is_running_torchtitan_train():  # whose settings were read earlier
        _check_settings(config, launched)
    groups = launched.fault_tolerance.groups
    trainer = torchft_config.plain_config(config, groups, RankEnv.from_env().size).build()
    return trainer, {"data_shards": groups, "restore_shard": functools.partial(restore_shard, trainer)}


def _check_settings(config: Any, launched: Settings) -> None:
    """Reject a script's `fault_tolerance` section that differs from the settings that this process started with."""
    wanted = {"fault_tolerance.semi_sync_method": ""} | translate(config, {}, Sources(), [])
    flags = {key: f"--{key}={value}" for key, value in wanted.items() if key.partition(".")[2] not in _PROCESS_SETTINGS}
    parsed = dict(leaf_values(load_script_settings([*flags.values()])))
    if missing := [flags[key] for key, value in leaf_values(launched) if key in flags and value != parsed[key]]:
        raise ConfigError(
            "the script's torchtitan config has other fault-tolerance settings than outlast was started with: add "
            f"{shlex.join(missing)} to outlast's options, or change the config"
        )
