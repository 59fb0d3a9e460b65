"""The main function of the built-in trainer's ranks: builds the trainer, runs it, and shuts down gracefully."""

import os
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch

from outlast.config import with_run_dir
from outlast.config.timeouts import Timeouts
from outlast.core.events import EventLog, NullEventLog
from outlast.core.parallel import Ranks, first_line
from outlast.core.parallel.determinism import nondeterminism_message
from outlast.core.parallel.devices import pick_device, set_numerics
from outlast.core.run_dir import checkpoint_files, rollback
from outlast.errors import (
    EXIT_FAILED,
    EXIT_OK,
    EXIT_REFUSED,
    EXIT_STOPPED,
    PEER_FAILED,
    HurriedError,
    UserError,
    report_exit,
)
from outlast.launch.rank.rank_setup import (
    configure_network,
    is_collective_error,
    start_heartbeat,
    uses_nccl,
)
from outlast.trainer import Trainer
from outlast.trainer.config import Config
from outlast.trainer.launching.loader import load_trainer
from outlast.utils.host.cpu_cores import usable_cores
from outlast.utils.host.memory import retain_freed_memory
from outlast.utils.processes.rank_env import UNDER_TORCHRUN, RankEnv
from outlast.utils.processes.signals import install_graceful_stop, shield_loader_workers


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
    settings = ExitStack()
    try:
        config, ranks = _set_up_process(config, settings, may_have_threads)
        incarnation, run_dir = ranks.first([incarnation, config.job.run_dir])
        config = with_run_dir(config, run_dir)
        events = _open_event_log(config.job.run_dir, group, incarnation, ranks.rank)
        shield_loader_workers(ranks)  # the trainer's constructor may start data loader workers
        trainer = load_trainer(config.job.trainer)(config, events, ranks)
        install_graceful_stop(trainer._outlast_engine.stop)
        done = ranks.by_first(partial(checkpoint_files.confirmed_end, run_dir, config.checkpoint), nullcontext)
        done = ranks.first(done)
        if done and not _should_continue(trainer, done):
            reason = _report_finished(trainer, ranks, run_dir, done["step"])
            code = EXIT_OK
        else:
            code, reason = _train(trainer, ranks, config)
        ranks.close()
    except (UserError, OSError, MemoryError) as e:
        code = e.exit_code if isinstance(e, UserError) else EXIT_FAILED
        reason = str(e)
        report_exit(reason, code)
    except KeyboardInterrupt:
        if trainer is None or not trainer._outlast_engine.stop.requested:
            raise
        hurried = HurriedError(trainer.step, checkpoint_files.newest_unverified_step(trainer.run_dir))
        code = hurried.exit_code
        reason = str(hurried)
        report_exit(reason, code)
    except RuntimeError as e:
        if is_collective_error(e):
            reason = f"{PEER_FAILED}: {first_line(e)}"
            code = EXIT_FAILED
        elif reason := nondeterminism_message(e):
            code = EXIT_REFUSED
        else:
            raise
        report_exit(reason, code)
    finally:
        settings.close()
    if trainer is not None:
        trainer.metrics.close(is_finished=False)  # the metrics of a failed run are the most useful ones
    if events is not None:
        events.emit("exit", code=code, step=trainer.step if trainer else 0, reason=reason)
        events.close()
    return code


def _set_up_process(config: Config, settings: ExitStack, may_have_threads: Callable[[], None]) -> tuple[Config, Ranks]:
    """Set up this process as a rank. Return the config with this host's network settings, and the group's ranks.

    Closing `settings` undoes the determinism settings.
    """
    rank_env = RankEnv.from_env()
    if config.fault_tolerance.enable:  # must come first: it forks, which is unsafe once there are threads
        start_heartbeat(config.fault_tolerance, rank_env)
    may_have_threads()
    torch.set_num_threads(config.training.threads or max(1, usable_cores() // max(1, rank_env.local_size)))
    retain_freed_memory()
    settings.push(set_numerics(config.training, config.training.tf32))
    config = configure_network(config, rank_env)
    nccl = rank_env.size > 1 or uses_nccl(config.fault_tolerance)
    device = pick_device(config.training.device, rank_env.local_rank, nccl)
    ranks = Ranks(rank_env, device, Timeouts.from_config(config.fault_tolerance).rank_collective)
    return config, ranks


def _open_event_log(run_dir: str, group: int, incarnation: str, rank: int) -> EventLog:
    """Return the group's event log on rank 0, and a log that writes nothing on the other ranks."""
    identity: dict[str, Any] = {"group": group, "life": incarnation, "rank": rank}
    if rank == 0:
        return EventLog(run_dir, f"g{group}.{incarnation}", **identity)
    return NullEventLog(**identity)


def _report_finished(trainer: Trainer, ranks: Ranks, run_dir: str, step: int) -> str:
    """Log that the run has already finished, and warn of its suspect steps. Return the reason for the exit."""
    reason = f"{trainer.run_dir} is finished (step {step}): nothing to do"
    trainer.say(reason)
    if ranks.rank == 0:
        for suspect in rollback.stored_suspects(Path(run_dir)):
            trainer.say(f"warning: {suspect.describe(run_dir)}")
    return reason


def _train(trainer: Trainer, ranks: Ranks, config: Config) -> tuple[int, str]:
    """Train until the run finishes or is asked to stop. Return the exit code and its reason."""
    trainer.train()
    finished = trainer.step == config.training.steps or ranks.first(trainer._outlast_engine.is_done())
    code, reason = (EXIT_OK, "finished") if finished else (EXIT_STOPPED, "stopped as asked")
    if UNDER_TORCHRUN in os.environ:  # no launcher prints a summary
        trainer.say(f"{reason}: step {trainer.step}/{config.training.steps}")
    return code, reason


def _should_continue(trainer: Trainer, done: dict[str, Any]) -> bool:
    """Return whether a finished run should continue, because it was given a different number of steps.

    Raises:
        UserError: The config belongs to a different run, or there is no checkpoint to resume from.
    """
    config = trainer.config
    if done["step"] != config.training.steps and config.checkpoint.enable:
        return True  # the settings are compared when the checkpoint is loaded
    engine = trainer._outlast_engine
    checkpoint_files.check_changes(
        done["trajectory"], engine.fingerprint(), config.checkpoint.allow_change, trainer.run_dir, step=done["step"]
    )
    if done["step"] == config.training.steps:
        engine.code_check.check(done, str(trainer.run_dir))
        return False
    raise UserError(
        f"{trainer.run_dir} finished at step {done['step']} and has no checkpoint to resume from: "
        "start a new run in another directory"
    )
