"""Gives a script's rank the CPU threads and the GPUs with which its run has begun.

A run that begins as a single process gets what `python` would give it on that host. It keeps those numbers on any
other host, because threads affect rounding, and a script may derive its batch or its rate from the number of GPUs.
"""

import functools
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.core.parallel.devices import count_visible_gpus, pick_device, restrict_visible_gpu, rotate_visible_gpus
from outlast.launch.rank.rank_setup import uses_nccl
from outlast.launch.replicas.start_requests import request_start
from outlast.programs.records.script_start import ScriptStart, has_trained, read_start, write_start
from outlast.utils.files.own_writes import own_writes
from outlast.utils.import_hooks import when_imported
from outlast.utils.messages.formatting import pluralize
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.processes.rank_env import RankEnv

_FABRIC_CONNECTORS = ("lightning.fabric.connector", "lightning_fabric.connector")


def complete_start(run_dir: Path) -> ScriptStart:
    """Return the run's record, after adding this host's threads and GPUs if the launcher has left those open."""
    start = read_start(run_dir) or ScriptStart()
    if start.threads and start.gpus:
        return start
    start = replace(start, threads=start.threads or torch.get_num_threads(), gpus=max(count_visible_gpus(), 1))
    with own_writes():
        write_start(run_dir, start)
    return start


def set_threads(threads: int, rank_env: RankEnv) -> None:
    """Use the run's number of threads, or this host's cores if it has fewer and needn't agree with other hosts."""
    cores = len(os.sched_getaffinity(0))
    if threads > cores and launch_context.plan.may_change_threads:
        if rank_env.rank == 0:
            message = (
                f"notice: the run has begun with {threads} CPU threads, but this host has {pluralize(cores, 'core')}, "
                "so sums on the CPU may round differently"
            )
            logger.info(StartupNotice("fewer_threads", message))
        threads = cores
    if rank_env.size > 1 or threads != torch.get_num_threads():
        # Without it, accelerate changes the number of threads, and with that the rounding of sums.
        os.environ.setdefault("OMP_NUM_THREADS", str(threads))
    torch.set_num_threads(threads)


def select_gpus(rank_env: RankEnv, config: Settings, gpus_per_rank: int | None, start: ScriptStart) -> None:
    """Make "cuda" refer to this rank's own GPU, and hide those that it isn't meant to use."""
    nccl = uses_nccl(config.fault_tolerance)
    run_gpus = start.gpus or 1
    if rank_env.size == 1 and run_gpus > 1 and not gpus_per_rank:
        if (num_gpus := rotate_visible_gpus(rank_env.local_rank, nccl, run_gpus)) < run_gpus:
            message = (
                f"notice: the run has begun with {run_gpus} visible GPUs, but this host has {num_gpus}; a script that "
                "depends on torch.cuda.device_count() needs as many"
            )
            logger.info(StartupNotice("fewer_gpus", message))
    elif rank_env.size == 1:
        restrict_visible_gpu(rank_env.local_rank, nccl, gpus_per_rank or 1)
    elif config.training.device != "cpu":  # NCCL needs all GPUs visible; "cuda" means this rank's GPU
        device = pick_device("auto", rank_env.local_rank, count=gpus_per_rank or 1)
        if device.type == "cuda" and (gpus_per_rank or 1) > 1:
            from outlast.core.parallel.torch_versions import bind_current_gpu_by_default

            bind_current_gpu_by_default()


def watch_trainer_devices(run_dir: Path) -> None:
    """Have the script started again if its trainer would use several devices, for which it needs as many ranks."""
    plan = launch_context.plan
    if plan.may_request_start and RankEnv.from_env().size == 1 and not plan.options.gpus_per_rank:
        launch_context.on_several_devices = functools.partial(_on_several_devices, run_dir, os.getpid())
        when_imported("transformers.trainer", _watch_transformers)
        for name in _FABRIC_CONNECTORS:
            when_imported(name, _watch_fabric)


def _on_several_devices(run_dir: Path, pid: int, count: int, takes_all_gpus: bool) -> None:
    """Start again with the batch of a trainer's devices or, if the batch is fixed, with only one GPU visible."""
    plan = launch_context.plan
    start = read_start(run_dir)
    if not start or os.getpid() != pid or launch_context.has_begun:
        return
    if start.data_parallel != plan.options.data_parallel:  # a host that shares the directory has been here first
        request_start({})
    if has_trained(run_dir):
        return
    if start.follows_ranks and plan.may_choose_ranks:
        threads = plan.config.training.threads if plan.has_chosen_threads else 1
        start = replace(start, data_parallel=count, threads=threads, gpus=1)
        message = f"the trainer uses {count} devices, so starting again with --ranks-per-group {count}"
    elif takes_all_gpus and start.gpus != 1:
        start = replace(start, gpus=1)
        message = f"the trainer would use all {count} GPUs, so starting again with one for each group"
    elif start.follows_ranks and start.data_parallel == 1 and not launch_context.is_semi_sync:
        start = replace(start, data_parallel=count, follows_ranks=False)  # as in a pool, whose groups keep their size
        message = f"the trainer uses {count} devices, so starting again with --data-parallel {count}"
    else:
        return
    logger.info(StartupNotice("trainer_devices", f"outlast: {message}"))
    with own_writes():
        write_start(run_dir, start)
    request_start({})


def _watch_transformers(module: Any) -> None:
    """Report the GPUs of each `Trainer` once it has counted them, before a subclass of TRL rejects several."""
    initialize = module.Trainer.__init__

    @functools.wraps(initialize)
    def initialize_and_report(trainer: Any, *args: Any, **kwargs: Any) -> None:
        initialize(trainer, *args, **kwargs)
        if trainer.args.n_gpu > 1:  # alone, it would use `DataParallel`
            launch_context.on_several_devices(trainer.args.n_gpu, True)

    module.Trainer.__init__ = initialize_and_report


def _watch_fabric(module: Any) -> None:
    """Report the devices of each `Fabric`. It would otherwise wait for ranks that nobody starts."""
    resolve_auto = module._Connector._set_devices_flag_if_auto_passed

    def resolve_and_report(connector: Any) -> None:
        takes_all = connector._devices_flag in ("auto", -1, "-1")
        resolve_auto(connector)
        devices = connector.accelerator.parse_devices(connector._devices_flag)
        count = devices if isinstance(devices, int) else len(devices or ())
        if count > 1 and connector._num_nodes_flag == 1 and connector._strategy_flag != "dp":
            launch_context.on_several_devices(count, takes_all)

    module._Connector._set_devices_flag_if_auto_passed = resolve_and_report
