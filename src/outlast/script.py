"""Starts a user's training script or module as a rank under torchrun, on one or several hosts.

python -m outlast.script SCRIPT.py|-m MODULE [--section.key=value …] [-- the script's own arguments]
"""

import atexit
import dataclasses
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from outlast.config import Settings
from outlast.config.launch_context import launch_context
from outlast.config.parser import last_value, with_long_names
from outlast.config.rank_plan import RankPlan
from outlast.config.script_options import FLOAT_ACCUMULATION, ScriptOptions, take_script_options
from outlast.config.script_settings import ignored_settings_warning, load_script_settings
from outlast.config.torchtitan_args import TORCHTITAN_TRAIN, is_torchtitan_train
from outlast.errors import (
    EXIT_OK,
    UserError,
    report_exit,
)
from outlast.launch.rank_setup import (
    new_incarnation_id,
)
from outlast.launch.script_rank import run_script, run_with_threads
from outlast.launch.titan import check_outlast_options
from outlast.launch.unmodified.supervision import prepare_script
from outlast.state.storage import checkpoint_files
from outlast.state.storage.script_start import fix_options, stored_data_parallel
from outlast.utils.log import logger
from outlast.utils.parent_death import die_with_torchrun
from outlast.utils.rank_env import GROUP_ENV, RankEnv
from outlast.utils.safe_stdout import ignore_output_errors
from outlast.utils.shutdown import flush_files
from outlast.utils.signals import exit_on_stop_signal
from outlast.utils.user_program import Program, split_program


def _resolve_torchtitan(program: Program, options: list[str]) -> tuple[Program, list[str]]:
    """Move the fault-tolerance settings of `torchtitan.train`, from its flags and its config, to outlast's."""
    check_outlast_options(options)
    sys.path.insert(0, program.module_root)
    from outlast.titan.torchft_settings import reachable_host, resolve

    resolved = resolve(program.args, options, announces=RankEnv.from_env().rank == 0)
    settings = [*resolved.settings, *options]
    program = dataclasses.replace(program, target=TORCHTITAN_TRAIN, args=tuple(resolved.args))
    return program, [*reachable_host(settings), *settings]


def _fix_options(options: ScriptOptions, config: Settings) -> ScriptOptions:
    """Return a group's options under torchrun. The default seed is 0, as groups may have separate run directories."""
    if not config.job.run_dir:
        return dataclasses.replace(options, default_seed=options.default_seed or 0)
    checkpoint_files.make_run_dir(config.job.run_dir, config.checkpoint.enable)
    return fix_options(Path(config.job.run_dir), options, 0, is_only_user=False)


def main(args: Sequence[str]) -> int:
    """Run a program under torchrun: as a replica group if fault tolerance is enabled, otherwise standalone."""
    ignore_output_errors()
    exit_on_stop_signal()
    atexit.register(flush_files)
    die_with_torchrun()
    try:
        program, settings, _ = split_program(args)
        if program is None:
            raise UserError("script not found: expected a Python script, an installed Python command or -m MODULE")
        if not program.module_root:
            program = dataclasses.replace(program, target=str(program.find_script()))
        if is_torchtitan_train(program):
            program, settings = _resolve_torchtitan(program, settings)
        if number := os.environ.get(GROUP_ENV, ""):
            settings = ["--fault_tolerance.enable", f"--fault_tolerance.replica_id={number}", *settings]
        options, settings = take_script_options(settings)
        settings = with_long_names(settings)
        if options.data_parallel or stored_data_parallel(last_value(settings, "job.run_dir")):
            settings = [FLOAT_ACCUMULATION, *settings]
        config = load_script_settings(None, settings, Settings, "outlast.script")
        if RankEnv.from_env().rank == 0 and (warning := ignored_settings_warning(None, settings)):
            logger.warning(warning)
        if config.fault_tolerance.enable:
            return run_script(RankPlan(config, new_incarnation_id(), None, program, _fix_options(options, config)))
        launch_context.adopt(RankPlan(program=program, options=options))  # the script's own arguments describe its run
        prepare_script(RankPlan(config, program=program, options=options))
        run_with_threads(program)
    except UserError as e:
        report_exit(str(e), e.exit_code)
        return e.exit_code
    return EXIT_OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
