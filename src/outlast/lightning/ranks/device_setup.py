"""The mapping of a trainer's `devices` to the ranks of a replica group. Uses private names of Lightning."""

import functools
import os
from collections.abc import Callable
from importlib import import_module
from typing import Any, cast

import torch
from lightning_utilities.core.rank_zero import rank_zero_only

from outlast.config.context.launch_context import launch_context
from outlast.errors import ConfigError, exit_on_user_error
from outlast.frameworks.mixins import mix_in
from outlast.frameworks.rejection import reject_undividable
from outlast.lightning.hooks import inherits
from outlast.lightning.ranks.device_strategy import DeviceStrategy, disable_metric_sync
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import UNDER_TORCHRUN, RankEnv

_ALL_DEVICES = ("auto", -1, "-1")


def watch_new_trainers(root: str, runs_alone: Callable[[], bool]) -> None:
    """Make the trainers that a launched script creates use the GPUs and ranks of its group.

    The constructor would otherwise count the GPUs of other groups, and derive ranks from `LOCAL_RANK`, which counts all
    processes on the host.

    Args:
        root: The name of Lightning's package.
        runs_alone: Returns whether a new trainer will train without `survive`, and so keeps its own strategy.
    """
    connector = import_module(f"{root}.trainer.connectors.accelerator_connector")._AcceleratorConnector
    initialize = connector.__init__
    resolve_auto = connector._set_devices_flag_if_auto_passed
    if not launch_context.is_launched or hasattr(initialize, "__wrapped__"):
        return

    @functools.wraps(initialize)
    def initialize_for_group(self: Any, *args: Any, **kwargs: Any) -> None:
        with exit_on_user_error():
            initialize(self, *args, **kwargs)
            if not runs_alone():
                _adapt_strategy(self.strategy)
            elif inherits(self.strategy.launcher, ["_MultiProcessingLauncher"]):
                self.strategy._launcher = None  # "ddp_spawn" and "ddp_fork" would start all ranks again in each rank

    def resolve_for_group(self: Any) -> None:
        _report_devices(self)
        num_ranks = RankEnv.from_env().size
        if runs_alone():
            counts_gpus = self._devices_flag in _ALL_DEVICES  # the host may have more than the run has ranks
        else:
            _drop_devices_without_ranks(self, num_ranks)
            counts_gpus = not _names_one_visible_gpu(self._devices_flag)
        if counts_gpus and inherits(self.accelerator, ["CUDAAccelerator"]):
            self._devices_flag = gpu_count(self._devices_flag, self._num_nodes_flag, num_ranks)
        resolve_auto(self)

    connector.__init__ = initialize_for_group
    connector._set_devices_flag_if_auto_passed = resolve_for_group


def _report_devices(connector: Any) -> None:
    """Let the launcher start a rank for each device that a trainer would use without outlast."""
    takes_all = connector._devices_flag in _ALL_DEVICES
    count = connector.accelerator.auto_device_count() if takes_all else _count_devices(connector._devices_flag)
    if count > 1 and connector._num_nodes_flag == 1:
        launch_context.on_several_devices(count, takes_all)


def _names_one_visible_gpu(devices: Any) -> bool:
    """Return whether a single process that sees several GPUs has chosen one of them, as with `devices=[1]`."""
    is_one = devices not in _ALL_DEVICES and _count_devices(devices) == 1
    return is_one and RankEnv.from_env().size == 1 and torch.cuda.device_count() > 1


def _drop_devices_without_ranks(connector: Any, num_ranks: int) -> None:
    """Give a trainer one device for each of the group's ranks, if `--data-parallel` provides the others."""
    if connector._devices_flag in _ALL_DEVICES or not launch_context.ddp_ranks:
        return
    count = _count_devices(connector._devices_flag) * connector._num_nodes_flag
    if count > num_ranks and launch_context.ddp_ranks % count == 0:
        connector._devices_flag = num_ranks
        connector._num_nodes_flag = 1
        if connector._strategy_flag == "auto":  # the script may expect a process group
            connector._strategy_flag = "ddp"


def _count_devices(devices: Any) -> int:
    if isinstance(devices, str):
        devices = [index for index in devices.split(",") if index.strip()] if "," in devices else int(devices)
    return devices if isinstance(devices, int) else len(devices)


def gpu_count(devices: Any, num_nodes: int, num_ranks: int) -> int:
    """Return the number of GPUs per node that a trainer's `devices` stands for in a group. The launcher picks them.

    Raises:
        ConfigError: The group has another number of ranks.
    """
    if devices in _ALL_DEVICES:
        return max(1, num_ranks // num_nodes)
    count = _count_devices(devices)
    if count * num_nodes > 1:
        _check_ranks(count * num_nodes, num_ranks)
    return count


def use_group_ranks(trainer: Any) -> None:
    """Make a trainer run on the processes that were started for it, and start none itself.

    Raises:
        ConfigError: The strategy isn't supported, or the group has the wrong number of ranks.
    """
    strategy = trainer.strategy
    rank_env = RankEnv.from_env()
    is_ddp = _is_ddp(strategy)
    devices = trainer.world_size
    if not is_ddp and (devices > 1 or inherits(strategy, ["ParallelStrategy"])):
        reject_undividable(f'the strategy {type(strategy).__name__} isn\'t supported: expected "ddp" or "auto"')
    _adapt_strategy(strategy)
    if rank_env.size > 1:
        disable_metric_sync()
    if devices == 1:
        if rank_env.size > 1 and rank_env.rank == 0:
            logger.info(
                f"outlast: the trainer has one device, so {rank_env.size} ranks only share the accumulated batches of "
                f"a step; to train as DDP does, set devices={rank_env.size}, or else use {_flag()} 1"
            )
        return
    if launch_context.is_semi_sync:
        raise ConfigError(
            f"the trainer has {devices} devices in semi-synchronous mode: expected devices=1; the ranks of a group "
            "then share the batches that accumulate_grad_batches counts"
        )
    if rank_env.size == 1:
        logger.warning(
            f"outlast: warning: this process computes the batches of all {devices} devices in turn, on "
            f"{strategy.root_device}; to use all of them, run `outlast launch SCRIPT --ranks-per-group {devices}`"
        )


def check_devices(trainer: Any) -> None:
    """Check that a trainer which keeps its own strategy has a device for each rank.

    Raises:
        ConfigError: It hasn't, so its ranks would wait for others, or would each train a model of their own.
    """
    _check_ranks(trainer.num_devices * trainer.num_nodes, RankEnv.from_env().size)


def _is_ddp(strategy: Any) -> bool:
    return inherits(strategy, ["DDPStrategy"]) and not inherits(strategy, ["DeepSpeedStrategy", "XLAStrategy"])


def _adapt_strategy(strategy: Any) -> None:
    """Give a strategy this rank's GPU, and replace DDP's processes and collectives.

    Raises:
        ConfigError: The group has the wrong number of ranks.
    """
    rank_env = RankEnv.from_env()
    if inherits(strategy, ["SingleDeviceStrategy"]):
        strategy._root_device = _own_device([strategy._root_device], rank_env)
    elif _is_ddp(strategy) and not isinstance(strategy, DeviceStrategy):
        if launch_context.is_launched or rank_env.size > 1:
            _check_ranks(strategy.num_nodes * strategy.num_processes, rank_env.size)
        if strategy._ddp_comm_hook is not None:
            reject_undividable("DDPStrategy has a ddp_comm_hook, but outlast reduces the gradients itself: remove it")
        mix_in(strategy, DeviceStrategy)
        strategy.device = _own_device(strategy.parallel_devices, rank_env)
        strategy.rank_env = rank_env
        strategy._launcher = None
        cast(Any, rank_zero_only).rank = rank_env.rank


def _own_device(devices: list[torch.device], rank_env: RankEnv) -> torch.device:
    """Return the one of a trainer's devices that this process uses, or the GPU that the launcher has given it."""
    if devices[0].type != "cuda" or rank_env.size == 1:
        return devices[0]
    if launch_context.is_launched and UNDER_TORCHRUN not in os.environ:
        return torch.device("cuda", torch.cuda.current_device())
    if len(devices) > 1:
        return devices[rank_env.local_rank % len(devices)]
    return torch.device("cuda", rank_env.local_rank % torch.cuda.device_count())


def _check_ranks(devices: int, num_ranks: int) -> None:
    if devices != num_ranks:
        raise ConfigError(
            f"the trainer has {devices} device{'s' if devices > 1 else ''}, but a group has {num_ranks} "
            f"rank{'s' if num_ranks > 1 else ''}: expected one rank per device; use {_flag()} {devices}, or set "
            f"devices={num_ranks}"
        )


def _flag() -> str:
    return "--nproc-per-node" if UNDER_TORCHRUN in os.environ else "--ranks-per-group"
