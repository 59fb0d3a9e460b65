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
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import with_values
from outlast.config.sources.conflicts import log_conflicts
from outlast.config.sources.parser import Sources, exit_if_settings_help, text_candidates
from outlast.config.sources.precedence import Candidate, Origin, decide
from outlast.config.sources.script_options import ScriptOptions
from outlast.config.sources.script_settings import (
    SCRIPT_TYPES,
    ignored_settings_warning,
    script_candidates,
    with_survive_settings,
)
from outlast.config.sources.torchtitan_args import (
    TORCHTITAN_TRAIN,
    check_outlast_options,
    is_torchtitan_train,
    torchtitan_sources,
)
from outlast.core.run_dir import checkpoint_files
from outlast.errors import (
    EXIT_OK,
    UserError,
    report_exit,
)
from outlast.launch.rank.rank_setup import (
    new_incarnation_id,
)
from outlast.launch.rank.script_rank import run_script
from outlast.launch.rank.standalone import run_standalone
from outlast.programs.records.script_start import ScriptStart, fix_start, read_start
from outlast.utils.messages.log import logger
from outlast.utils.processes.parent_death import die_with_torchrun
from outlast.utils.processes.rank_env import GROUP_ENV, UNDER_TORCHRUN, RankEnv
from outlast.utils.processes.safe_stdout import ignore_output_errors
from outlast.utils.processes.shutdown import flush_files
from outlast.utils.processes.signals import exit_on_stop_signal
from outlast.utils.user_program import Program, split_program


def _resolve_torchtitan(program: Program, options: list[str]) -> tuple[Program, Sources]:
    """Move the fault-tolerance settings of `torchtitan.train`, from its flags and its config, to outlast's."""
    check_outlast_options(options)
    sys.path.insert(0, program.module_root)
    from outlast.titan.from_torchft.torchft_settings import reachable_host, resolve

    resolved = resolve(program.args, options, announces=RankEnv.from_env().rank == 0)
    sources = torchtitan_sources(program, options, resolved.settings)
    program = dataclasses.replace(program, target=TORCHTITAN_TRAIN, args=tuple(resolved.args))
    return program, sources.add(reachable_host(sources.preview(SCRIPT_TYPES)))


def _read_plan(args: Sequence[str]) -> RankPlan:
    """Return the program, the settings and the options of a command line.

    Raises:
        UserError: The arguments are invalid.
    """
    program, flags, _ = split_program(args)
    if program is None:
        raise UserError("script not found: expected a Python script, an installed Python command or -m MODULE")
    if not program.module_root:
        program = dataclasses.replace(program, target=str(program.find_script()))
    if is_torchtitan_train(program):
        program, sources = _resolve_torchtitan(program, flags)
    else:
        sources = with_survive_settings(Sources.from_args(flags))
    exit_if_settings_help(sources, Settings, "outlast.script")
    if number := os.environ.get(GROUP_ENV, ""):
        texts = {"fault_tolerance.enable": "true", "fault_tolerance.replica_id": number}
        sources = sources.add(text_candidates(texts, SCRIPT_TYPES, Origin.ENVIRONMENT))
    run_dir = sources.preview(SCRIPT_TYPES).get("job.run_dir")
    start = read_start(Path(run_dir)) if run_dir else None
    if start and start.data_parallel:  # which decides the default accumulation
        sources = sources.add([Candidate("data_parallel", start.data_parallel, Origin.STORED)])
    decision = decide(script_candidates(sources))
    options = ScriptOptions.from_dict(decision.explicit_values)
    if RankEnv.from_env().rank == 0:
        log_conflicts(decision, has_launcher=False)
        if warning := ignored_settings_warning(sources):
            logger.warning(warning)
        if options.gpus_per_rank and (UNDER_TORCHRUN in os.environ or not decision.get("fault_tolerance.enable")):
            logger.warning("outlast: warning: ignoring --gpus-per-rank; use `outlast launch` to have GPUs assigned")
    config = with_values(Settings(), decision.values)
    return RankPlan(config, program=program, options=options, origins=decision.origins)


def _fix_options(options: ScriptOptions, config: Settings) -> ScriptOptions:
    """Return a group's options under torchrun. The default seed is 0, as groups may have separate run directories."""
    start = ScriptStart(options.default_seed or 0, options.data_parallel)
    if config.job.run_dir:
        checkpoint_files.make_run_dir(config.job.run_dir, config.checkpoint.enable)
        start = fix_start(Path(config.job.run_dir), options, start, may_replace=False)
    return dataclasses.replace(options, default_seed=start.default_seed, data_parallel=start.data_parallel)


def main(args: Sequence[str]) -> int:
    """Run a program under torchrun: as a replica group if fault tolerance is enabled, otherwise standalone."""
    ignore_output_errors()
    exit_on_stop_signal()
    atexit.register(flush_files)
    die_with_torchrun()
    try:
        plan = _read_plan(args)
        if plan.config.fault_tolerance.enable:
            options = _fix_options(plan.options, plan.config)
            return run_script(dataclasses.replace(plan, incarnation=new_incarnation_id(), options=options))
        run_standalone(plan)
    except UserError as e:
        report_exit(str(e), e.exit_code)
        return e.exit_code
    return EXIT_OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
