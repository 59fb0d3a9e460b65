"""Everything that a rank does around a script so that the script needs no changes."""

import os
import time
from functools import partial
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import LoopPlan
from outlast.config.context.rank_plan import RankPlan
from outlast.config.sources.precedence import Origin
from outlast.config.sources.torchtitan_args import is_torchtitan_train
from outlast.frameworks.callback_setup import RECORDS, initialize_once
from outlast.launch.rank.unmodified.after_training import AfterTraining
from outlast.launch.rank.unmodified.data_preparation import DataPreparation
from outlast.launch.rank.unmodified.default_seed import RandomSeeds, use_default_seed
from outlast.launch.rank.unmodified.detection import has_started, imports_outlast
from outlast.launch.rank.unmodified.listing_order import order_listings
from outlast.launch.rank.unmodified.lone_trainers import LoneTrainers
from outlast.launch.rank.unmodified.open_logs import link_to_first_file, owned_paths
from outlast.launch.rank.unmodified.output_dirs import OutputDirs
from outlast.launch.rank.unmodified.own_loops import OwnLoops
from outlast.launch.rank.unmodified.plain_loop import reject, supervise_training
from outlast.launch.rank.unmodified.rank_lookups import hide_torchrun_variables
from outlast.launch.rank.unmodified.temporary_names import TemporaryNames
from outlast.launch.rank.unmodified.torchft_scripts import reject_managers
from outlast.launch.rank.unmodified.trainer_hooks import TrainerHooks
from outlast.launch.replicas.start_requests import request_start
from outlast.programs.api.adapters.wandb_runs import share_runs
from outlast.programs.api.checks.collectives import watch_collectives
from outlast.programs.trackers.mlflow_callback import defer_during_outages
from outlast.programs.trackers.tensorboard_files import order_event_files, share_default_dirs
from outlast.programs.trackers.tracker_ids import first_name
from outlast.utils.import_hooks import when_imported
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import UNDER_TORCHRUN, RankEnv


def prepare_script(plan: RankPlan) -> AfterTraining:
    """Seed this process, and install the hooks for a program that doesn't call outlast itself.

    Returns:
        The object to notify when the program has ended.
    """
    launch_context.script_end = after_training = AfterTraining(plan.launched_at or time.time())
    if launch_context.is_launched:
        launch_context.start_again = lambda: request_start({})
    _prepare_process(plan)
    arguments = plan.options.survive_arguments()
    if arguments is None:
        return after_training

    config = plan.config
    run_dir = Path(config.job.run_dir).absolute()
    output_dirs = None
    if config.fault_tolerance.enable:
        output_dirs = OutputDirs(run_dir) if config.job.run_dir else None
        _continue_trackers(run_dir / RECORDS if output_dirs else None, config.checkpoint.store)
    if output_dirs and plan.files:
        packages = {site.module.partition(".")[0] for nest in (plan.loops or LoopPlan()).nests for site in nest}
        TemporaryNames(run_dir, packages).install()
    if launch_context.is_launched:
        launch_context.place_training = partial(_before_any_training, output_dirs)

    own_loops = OwnLoops(plan.loops or LoopPlan(), run_dir, is_forced=bool(plan.options.find_loops))
    lone = None
    if plan.loops and output_dirs:  # first, so that its hook precedes that of `supervise_training`
        _install_own_loops(own_loops, output_dirs)
        if plan.options.find_loops or plan.loops.includes_trainers:
            lone = LoneTrainers(output_dirs.share, own_loops.report_evaluation, own_loops.is_in_probe)
        else:
            launch_context.on_undividable = own_loops.on_undividable
    announces = _announces(plan)
    before_training = partial(_before_trainer, plan, output_dirs, after_training, announces)
    TrainerHooks(config, arguments, announces, before_training, own_loops.on_other_training, lone).install()
    if launch_context.config.fault_tolerance.enable:  # not in a replay
        supervise_training(
            lambda: imports_outlast() or has_started(run_dir), own_loops.on_other_training, own_loops.spawn_watcher
        )
    return after_training


def prepare_own_resume(plan: RankPlan) -> None:
    """Seed this process for a program that resumes by itself, and install nothing else."""
    rank_env = RankEnv.from_env()
    if plan.options.default_seed is not None:
        use_default_seed(plan.options.default_seed, announces=rank_env.rank == 0)
    if rank_env.size == 1 and not plan.origins.get("ranks_per_group", Origin.DEFAULT).is_explicit:
        hide_torchrun_variables()
    launch_context.before_run = partial(reject, "the script calls outlast, which resumes it: omit --own-resume")


def _prepare_process(plan: RankPlan) -> None:
    """Install the seeds and the hooks that don't depend on how the program trains."""
    config = plan.config
    options = plan.options
    if options.default_seed is not None:
        is_first_rank = RankEnv.from_env().rank == 0
        use_default_seed(options.default_seed, announces=is_first_rank)
        RandomSeeds(options.default_seed, announces=is_first_rank).install()
    if plan.loops and plan.loops.hides_rank:
        hide_torchrun_variables()
    has_real_ranks = bool(plan.loops and plan.loops.nests)
    if (options.data_parallel or 1) > 1 and not (config.fault_tolerance.semi_sync_method or has_real_ranks):
        watch_collectives()
    when_imported("torchft.manager", reject_managers)
    order_event_files()
    order_listings(launch_context)
    if config.fault_tolerance.enable and config.job.run_dir:
        DataPreparation(Path(config.job.run_dir).absolute()).install()


def _continue_trackers(records: Path | None, store: str) -> None:
    """Make the program's trackers continue their runs after a restart."""
    when_imported("wandb", partial(share_runs, records, store, os.environ.get("WANDB_RUN_ID")))
    when_imported("transformers.integrations.integration_utils", defer_during_outages)
    if records:
        share_default_dirs(partial(first_name, records, store))
        when_imported("transformers.trainer_callback", partial(initialize_once, records))


def _install_own_loops(own_loops: OwnLoops, output_dirs: OutputDirs) -> None:
    own_loops.install(before_training=output_dirs.share_created)
    launch_context.link_output_dir = output_dirs.link_to_first
    launch_context.link_output_file = link_to_first_file
    launch_context.created_files = owned_paths


def _announces(plan: RankPlan) -> bool:
    """Return whether this rank prints the notices. They name options that the drop-in's command line doesn't have."""
    assert plan.program
    return RankEnv.from_env().rank == 0 and not (is_torchtitan_train(plan.program) and UNDER_TORCHRUN in os.environ)


def _before_trainer(
    plan: RankPlan, output_dirs: OutputDirs | None, after_training: AfterTraining, announces: bool, trainer: Any
) -> None:
    is_replicated = plan.config.fault_tolerance.enable
    if output_dirs:
        output_dirs.share(trainer)
    elif is_replicated and announces:
        logger.info(
            "outlast: without --job.run_dir, the run is kept in the trainer's output directory, whose name must "
            "not change between starts"
        )
    after_training.is_exclusive = is_replicated


def _before_any_training(output_dirs: OutputDirs | None, own_dir: Path, is_custom_loop: bool) -> None:
    # With peers, each group may have a directory of its own on purpose.
    if output_dirs and is_custom_loop and launch_context.is_only_group:
        output_dirs.share_created()
