"""`outlast train`: one rank of a plain run or of a replica group.

torch is imported only after the config is parsed, so that help and errors appear instantly.
"""

import os
import shlex
from collections.abc import Sequence
from contextlib import nullcontext

from outlast.config import DEFAULT_TRAINER, with_run_dir
from outlast.config.sources.conflicts import log_conflicts
from outlast.config.sources.parser import Sources, exit_if_settings_help, new_run_dir, text_candidates
from outlast.config.sources.precedence import Origin, decide
from outlast.config.sources.setting_types import types_of
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.run_lock import RunLock, lock_holder_for
from outlast.errors import EXIT_STOPPED, EXIT_UNSAVED
from outlast.trainer.backends import load_backends
from outlast.trainer.config import Config, check_config
from outlast.trainer.config.debug_batch import fit_debug_batch
from outlast.trainer.config.parser import build_config
from outlast.trainer.hf_hub import with_downloads
from outlast.trainer.launching.loader import config_class, load_trainer, replaces_hook
from outlast.trainer.reserved_names import shadowing_warnings
from outlast.utils.messages.log import STDERR, logger
from outlast.utils.processes.parent_death import die_with_torchrun
from outlast.utils.processes.rank_env import GROUP_ENV, UNDER_TORCHRUN, RankEnv, SchedulerTask
from outlast.utils.processes.safe_stdout import ignore_output_errors
from outlast.utils.processes.signals import exit_on_stop_signal, ignore_stop_signals


def train_command(args: Sequence[str]) -> int:
    """Run `outlast train [--config FILE] [--section.key=value …]` and return the exit code.

    Raises:
        UserError: The config or its inputs are invalid.
    """
    ignore_output_errors()
    exit_on_stop_signal()
    die_with_torchrun()
    sources = Sources.from_args(args)
    if number := os.environ.get(GROUP_ENV, ""):
        texts = {"fault_tolerance.replica_id": number}
        sources = sources.add(text_candidates(texts, types_of(Config), Origin.ENVIRONMENT))
    rank_env = RankEnv.from_env()
    trainer = sources.trainer()
    cls = Config
    reads_corpus = True
    if trainer != DEFAULT_TRAINER:
        trainer_class = load_trainer(trainer)
        cls = config_class(trainer_class)
        reads_corpus = not replaces_hook(trainer_class, "open_data")
        for line in shadowing_warnings(trainer_class) if rank_env.rank == 0 else ():
            logger.warning(f"outlast: {line}", extra=STDERR)
    exit_if_settings_help(sources, cls, "outlast train")
    decision = decide(sources.candidates(types_of(cls)))
    config, batch_notice = fit_debug_batch(build_config(decision, cls), decision, sources.file, rank_env.size)
    check_config(config, rank_env.size)
    load_backends(config.metrics)  # fail before any file is created
    if config.job.callbacks:
        from outlast.trainer.callbacks import load_callbacks

        load_callbacks(config.job.callbacks)
    if reads_corpus:
        from outlast.trainer.corpus.build import check_inputs  # imports numpy, which `--help` doesn't need

        check_inputs(config)
    config = with_downloads(config)
    copy = None if config.fault_tolerance.enable else SchedulerTask.from_env()
    if not config.job.run_dir:
        if copy:
            copy.exit_as_duplicate()
        # All ranks later adopt rank 0's name.
        config = with_run_dir(config, new_run_dir(sources.file, shared=config.fault_tolerance.enable))
    if rank_env.rank == 0:
        checkpoint_files.make_run_dir(config.job.run_dir, config.checkpoint.enable)
    with RunLock(config.job.run_dir, lock_holder_for(config, copy)) if rank_env.rank == 0 else nullcontext() as lock:
        if lock:
            logger.info(f"run directory {config.job.run_dir}")
            log_conflicts(decision, has_launcher=False)
            if batch_notice:
                logger.info(batch_notice)

        with lock.heartbeat if lock else nullcontext():  # importing torch from a network disk can take a minute
            from outlast.launch.rank.rank_setup import new_incarnation_id
            from outlast.trainer.launching.worker import run_rank

        code = run_rank(config, new_incarnation_id(), lock.start_heartbeat if lock else lambda: None)
        ignore_stop_signals()
    if code in (EXIT_STOPPED, EXIT_UNSAVED) and rank_env.rank == 0:
        newest = max(checkpoint_files.checkpoint_steps(config.job.run_dir), default=None)
        print("no checkpoint was written" if newest is None else f"the newest checkpoint is at step {newest}")
        added = [] if decision.get("job.run_dir") else [f"--job.run_dir={config.job.run_dir}"]
        print(f"to resume: {_resume_command(args, added)}")
    return code


def _resume_command(args: Sequence[str], added: Sequence[str]) -> str:
    """Return the command that resumes a run, given the arguments that it was started with and those that it lacks."""
    if UNDER_TORCHRUN not in os.environ:
        return shlex.join(["outlast", "train", *args, *added])
    return "the same command" + (f" with {shlex.join(added)}" if added else "")
