"""`outlast launch` without a script, which runs a trainer class on several replica groups."""

import contextlib
import dataclasses
import json
import shutil
from collections.abc import Callable, Sequence

from outlast.config import DEFAULT_TRAINER
from outlast.config.sources.flags import UnknownArgumentError
from outlast.config.sources.parser import Sources
from outlast.core.run_dir import checkpoint_files, rollback
from outlast.errors import EXIT_OK, ConfigError
from outlast.launch.command_line.help_text import HELP_FLAGS, exit_if_help
from outlast.launch.command_line.options import LaunchOptions, build_options, check_gpus
from outlast.launch.command_line.run_dir_choice import choose_run_dir
from outlast.launch.command_line.setting_sources import with_stored_run
from outlast.launch.helpers.inspector import Inspector
from outlast.launch.helpers.lighthouse import choose_address
from outlast.launch.replicas import forkserver_client
from outlast.launch.run_directory import RunDirectory
from outlast.launch.store.failed_start import reporting_failed_start
from outlast.launch.store.stop_watcher import check_not_stopped
from outlast.launch.supervisor import Supervisor
from outlast.trainer.config import Config
from outlast.trainer.config.stored import check_stored_config
from outlast.trainer.hf_hub import with_downloads
from outlast.trainer.launching.front_end import TrainerFrontEnd
from outlast.trainer.launching.loader import load_config_class
from outlast.utils.host.sockets import listen
from outlast.utils.messages.plain_text import single_line
from outlast.utils.processes.safe_stdout import ignore_output_errors
from outlast.utils.processes.signals import exit_on_stop_signal, ignore_stop_signals

PRELOAD: tuple[str, ...] = (
    "outlast.trainer.launching.worker",
    "outlast.trainer.corpus.grain_shuffle",
    *forkserver_client.PRELOAD,
)
"""Modules that the fork server preloads for the built-in trainer."""
PRELOAD_HF = ("transformers.modeling_utils", "transformers.models.auto.modeling_auto")
"""Additional modules that the fork server preloads for transformers models, which saves seconds per restart."""
PRELOAD_LORA = ("peft",)
"""Additional modules that the fork server preloads when a LoRA adapter is trained."""


def read_options(args: Sequence[str]) -> LaunchOptions:
    """Parse the arguments of `outlast launch` for a trainer class. If they ask for help, print it and exit.

    Raises:
        ConfigError: The options are invalid.
    """
    sources = with_stored_run(Sources.from_args(args))
    spec = sources.trainer()
    if sources.has_flag(*HELP_FLAGS):
        exit_if_help(sources, load_config_class(spec), shows_all=spec != DEFAULT_TRAINER)
    with contextlib.closing(Inspector()) as inspector:
        return build_options(sources, TrainerFrontEnd(spec, inspector))


def launch_command(
    args: Sequence[str], preload: Sequence[str] = PRELOAD, entry: str = forkserver_client.RANK_MAIN
) -> int:
    """Run `outlast launch` for a trainer class, and return the exit code.

    Args:
        args: The command-line arguments.
        preload: See `ForkServerClient`.
        entry: See `ForkServerClient`.

    Raises:
        UserError: The job couldn't be started.
    """
    exit_on_stop_signal()
    ignore_output_errors()
    try:
        options = read_options(args)
    except UnknownArgumentError as e:
        if not shutil.which(e.argument):
            raise
        raise ConfigError(f"{e}, or put the command first: outlast launch {e.argument} [OPTIONS] -- ARGS") from None
    check_not_stopped(options.run_dir, options.config.checkpoint.store)
    with reporting_failed_start(options) as on_started:
        return _supervise(options, args, preload, entry, on_started)


def _supervise(
    options: LaunchOptions, args: Sequence[str], preload: Sequence[str], entry: str, on_started: Callable[[], None]
) -> int:
    """Prepare the corpus and the run directory, and run the groups."""
    check_gpus(options, shards=True)
    from outlast.trainer.corpus.build import check_inputs  # imports numpy, which `--help` doesn't need

    front_end = options.front_end
    config = options.config
    assert isinstance(front_end, TrainerFrontEnd) and isinstance(config, Config)
    listen(config.fault_tolerance.host).close()
    if front_end.reads_corpus:
        check_inputs(config)  # once, before any group starts, so that all find the corpus ready
    options = dataclasses.replace(options, config=(config := with_downloads(config)))
    if config.model.name == "hf":
        preload = (*preload, *PRELOAD_HF, *(PRELOAD_LORA if config.adapter.rank else ()))
    address = choose_address(config.fault_tolerance.lighthouse, options.lighthouse)
    run_dir = choose_run_dir(options, options.config_file, json.dumps(args))
    with contextlib.closing(RunDirectory(run_dir, address.port, options.with_others)) as directory:
        check_stored_config(config, directory.path)
        directory.write_config(config)
        steps = config.training.steps
        done = checkpoint_files.confirmed_end(directory.path, config.checkpoint) or {}
        is_same_code = done.get("origin", {}).get("code", front_end.code_hash) == front_end.code_hash
        # Otherwise the groups compare what the code computes, or the launcher copies the outputs that a store lacks.
        if done.get("step") == steps and is_same_code and not config.checkpoint.store:
            print(single_line(f"outlast launch: {directory.path} is already finished (step {steps}): nothing to do"))
            for suspect in rollback.stored_suspects(directory.path):
                print(f"outlast launch: warning: {suspect.describe(directory.path)}")
            return EXIT_OK
        launcher = Supervisor(options, directory, address, preload, entry)
        on_started()
        code = launcher.run()
        ignore_stop_signals()
        return code
