"""The main function of a rank process: builds the trainer, runs it, and shuts down gracefully."""

import dataclasses
import os
import uuid
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from outlast.config import Config, FaultTolerance, host_and_port, lighthouse_address, with_run_dir
from outlast.config.timeouts import Timeouts
from outlast.errors import (
    EXIT_FAILED,
    EXIT_OK,
    EXIT_REFUSED,
    EXIT_STOPPED,
    ConfigError,
    HurriedError,
    UserError,
    report_exit,
)
from outlast.events import EventLog, NullEventLog
from outlast.parallel import Ranks, first_line
from outlast.parallel.devices import nondeterminism_message, pick_device, set_numerics
from outlast.storage import checkpoint_files, rollback
from outlast.trainer import Trainer
from outlast.trainer_loader import load_trainer
from outlast.utils.cpu_cores import usable_cores
from outlast.utils.memory import retain_freed_memory
from outlast.utils.rank_env import UNDER_TORCHRUN, RankEnv
from outlast.utils.signals import install_graceful_stop, shield_loader_workers
from outlast.utils.sockets import address_of, is_local_host, is_loopback, listen, select_interface


def new_incarnation_id() -> str:
    """Return a unique id for one incarnation (start or restart) of a process."""
    return uuid.uuid4().hex[:8]


def run_rank(config: Config, incarnation: str, may_have_threads: Callable[[], None] = lambda: None) -> int:
    """Train, and return the exit code.

    Args:
        config: A validated config with `job.run_dir` set.
        incarnation: An id from `new_incarnation_id`.
        may_have_threads: Called after this process has forked for the last time, when starting threads is safe.
    """
    group = config.fault_tolerance.replica_id if config.fault_tolerance.enable else 0
    events: EventLog | None = None
    trainer: Trainer | None = None
    try:
        rank_env = RankEnv.from_env()
        if config.fault_tolerance.enable:  # must come first: it forks, which is unsafe once there are threads
            start_heartbeat(config.fault_tolerance, rank_env)
        may_have_threads()
        torch.set_num_threads(config.training.threads or max(1, usable_cores() // max(1, rank_env.local_size)))
        retain_freed_memory()
        set_numerics(config.training)
        config = configure_network(config, rank_env)
        nccl = rank_env.size > 1 or uses_nccl(config.fault_tolerance)
        device = pick_device(config.training.device, rank_env.local_rank, nccl)
        ranks = Ranks(rank_env, device, Timeouts.from_config(config.fault_tolerance).rank_collective)
        incarnation, run_dir = ranks.first([incarnation, config.job.run_dir])
        config = with_run_dir(config, run_dir)
        identity: dict[str, Any] = {"group": group, "life": incarnation, "rank": ranks.rank}
        events = (
            EventLog(config.job.run_dir, f"g{group}.{incarnation}", **identity)
            if ranks.rank == 0
            else NullEventLog(**identity)
        )
        shield_loader_workers(ranks)  # the trainer's constructor may start data loader workers
        trainer = load_trainer(config.job.trainer)(config, events, ranks)
        install_graceful_stop(trainer._outlast_engine.stop)
        done = ranks.by_first(partial(checkpoint_files.confirmed_end, run_dir, config.checkpoint), nullcontext)
        done = ranks.first(done)
        if done and not _should_continue(trainer, done):
            code, reason = EXIT_OK, f"{trainer.run_dir} is finished (step {done['step']}): nothing to do"
            trainer.say(reason)
            for suspect in rollback.stored_suspects(Path(run_dir)) if ranks.rank == 0 else ():
                trainer.say(f"warning: {suspect.describe(run_dir)}")
        else:
            trainer.train()
            finished = trainer.step == config.training.steps or ranks.first(trainer.is_done())
            code, reason = (EXIT_OK, "finished") if finished else (EXIT_STOPPED, "stopped as asked")
            if UNDER_TORCHRUN in os.environ:  # no launcher prints a summary, and only the leader logs its progress
                trainer.say(f"{reason}: step {trainer.step}/{config.training.steps}")
        ranks.close()
    except (UserError, OSError, MemoryError) as e:
        code = e.exit_code if isinstance(e, UserError) else EXIT_FAILED
        reason = str(e)
        report_exit(reason, code)
    except KeyboardInterrupt:
        if trainer is None or not trainer.stopping:
            raise
        hurried = HurriedError(trainer.step, checkpoint_files.newest_unverified_step(trainer.run_dir))
        code, reason = hurried.exit_code, str(hurried)
        report_exit(reason, code)
    except RuntimeError as e:
        if is_collective_error(e):
            code, reason = EXIT_FAILED, f"another rank of this group exited or hangs: {first_line(e)}"
        elif reason := nondeterminism_message(e):
            code = EXIT_REFUSED
        else:
            raise
        report_exit(reason, code)
    if trainer is not None:
        trainer.metrics.close()  # the metrics of a failed run are the most useful ones
    if events is not None:
        events.emit("exit", code=code, step=trainer.step if trainer else 0, reason=reason)
        events.close()
    return code


def start_heartbeat(settings: FaultTolerance, rank_env: RankEnv) -> None:
    """Start the process that sends this group's heartbeats, independently of the training process."""
    from outlast.lighthouse.heartbeat import Heartbeat

    Heartbeat.current = Heartbeat(
        lighthouse_address(settings), Timeouts.from_config(settings), is_sender=rank_env.rank == 0
    )


def uses_nccl(settings: FaultTolerance) -> bool:
    """Return whether gradients are reduced across groups with NCCL."""
    return settings.enable and settings.process_group == "nccl"


def configure_network(config: Config, rank_env: RankEnv) -> Config:
    """Resolve the configured network address, restrict connections to it, and return the updated config.

    A plain run on a single host is restricted to loopback.

    Raises:
        UserError: The address doesn't belong to this host, or other groups couldn't reach it.
    """
    ft = config.fault_tolerance
    if ft.interface:
        address = address_of(ft.interface)
        if ft.host not in (FaultTolerance.host, address):
            raise ConfigError(
                f"fault_tolerance.host = {ft.host!r}, but fault_tolerance.interface = {ft.interface!r} has {address}: "
                "expected one of the two settings"
            )
        ft = dataclasses.replace(ft, host=address)
    if ft.enable:
        listen(ft.host).close()
        lighthouse = lighthouse_address(ft)
        if ft.bucket and is_loopback(ft.host):  # NCCL would otherwise listen on a network interface
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
        elif is_loopback(ft.host) and is_local_host(host_and_port(lighthouse)[0]) is False:
            raise ConfigError(
                f"fault_tolerance.host = {ft.host!r} is loopback, but the lighthouse at {lighthouse} is on another "
                "host, so other groups couldn't reach this one; set fault_tolerance.host or fault_tolerance.interface"
            )
    single_host = (
        rank_env.local_size == rank_env.size
        if rank_env.local_size
        else is_loopback(os.environ.get("MASTER_ADDR", ft.host))
    )
    if ft.enable or rank_env.size == 1 or single_host:
        select_interface(ft.host)
    return dataclasses.replace(config, fault_tolerance=ft)


def is_collective_error(error: RuntimeError) -> bool:
    """Return whether an error came from a collective. torch has no exception class for Gloo's errors."""
    return isinstance(error, dist.DistError) or "gloo/transport" in str(error) or "Gloo" in str(error)


def _should_continue(trainer: Trainer, done: dict[str, Any]) -> bool:
    """Return whether a finished run should continue, because it was given a different number of steps.

    Raises:
        UserError: The config belongs to a different run, or there is no checkpoint to resume from.
    """
    config = trainer.config
    if done["step"] != config.training.steps and config.checkpoint.enable:
        return True  # the settings are compared when the checkpoint is loaded
    checkpoint_files.check_changes(
        done["trajectory"], trainer.trajectory(), config.checkpoint.allow_change, trainer.run_dir
    )
    if done["step"] == config.training.steps:
        trainer._outlast_engine.code_check.check(done, str(trainer.run_dir))
        return False
    raise UserError(
        f"{trainer.run_dir} finished at step {done['step']} and has no checkpoint to resume from: "
        "start a new run in another directory"
    )
