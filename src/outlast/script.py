"""Runs a user's training script or module as one rank of a replica group, the way that `python` would run it.

`outlast launch SCRIPT.py` creates these processes. Under torchrun, on one or several hosts, use:

    python -m outlast.script SCRIPT.py|-m MODULE [--section.key=value …] [-- the script's own arguments]
"""

import atexit
import dataclasses
import functools
import json
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from outlast.api.integrations.resume_check import stored_fingerprint
from outlast.config import Settings, with_long_names
from outlast.config.launch_context import launch_context
from outlast.config.script_options import ScriptOptions, take_script_options
from outlast.config.script_settings import ignored_settings_warning, load_script_settings
from outlast.config.settings import config_from_dict
from outlast.config.torchtitan_args import TORCHTITAN_TRAIN, check_outlast_options, is_torchtitan_train
from outlast.errors import (
    EXIT_FAILED,
    EXIT_FAILED_AFTER_TRAINING,
    EXIT_OK,
    EXIT_STOPPED,
    StorageError,
    UserError,
    report_exit,
)
from outlast.launch.rank_setup import (
    configure_network,
    is_collective_error,
    new_incarnation_id,
    start_heartbeat,
    uses_nccl,
)
from outlast.launch.unmodified.after_training import AfterTraining
from outlast.launch.unmodified.supervision import prepare_script
from outlast.parallel import first_line
from outlast.parallel.determinism import nondeterminism_message
from outlast.parallel.devices import pick_device, restrict_visible_gpu
from outlast.state.storage import checkpoint_files
from outlast.state.storage.script_start import fix_options
from outlast.utils.import_hooks import when_imported
from outlast.utils.log import logger
from outlast.utils.memory import retain_freed_memory
from outlast.utils.parent_death import die_with_torchrun
from outlast.utils.rank_env import GROUP_ENV, STORE, STORE_FD, UNDER_TORCHRUN, RankEnv, torchrun_variables
from outlast.utils.safe_stdout import ignore_output_errors
from outlast.utils.shutdown import flush_files, shut_down
from outlast.utils.signals import SignalRelay, exit_on_stop_signal
from outlast.utils.sockets import listen, serve_store
from outlast.utils.user_program import PROGRAM, Program, split_program

_stores: list[object] = []
"""The rendezvous store, which serves for as long as it is referenced."""


def run_script(values: dict[str, Any], incarnation: str) -> int:
    """Run the launcher's program, given its settings as JSON, and return the exit code. `SystemExit` propagates."""
    config = config_from_dict(Settings, values)
    launch_context.holds_run_lock = True
    try:
        return _run(config, incarnation, Program.from_dict(json.loads(os.environ[PROGRAM])))
    except SystemExit as e:
        if launch_context.has_finished and e.code == EXIT_STOPPED:
            return -signal.SIGTERM  # unless the whole launch is stopping, a restart completes the rest of the script
        raise


def _run(config: Settings, incarnation: str, program: Program) -> int:
    """Run a program as one rank of a replica group, and return the exit code."""
    start_heartbeat(config.fault_tolerance, RankEnv.from_env())  # first: it forks, which is unsafe with threads
    prepare = functools.partial(prepare_script, program, config, ScriptOptions.from_env())
    return run_program(config, incarnation, program, prepare)


def run_program(config: Settings, incarnation: str, program: Program, prepare: Callable[[], AfterTraining]) -> int:
    """Set up this process as a rank, call `prepare`, run the program, and return the exit code."""
    rank_env = RankEnv.from_env()
    os.environ["OUTLAST_GROUP"] = str(config.fault_tolerance.replica_id or 0)
    torch.set_num_threads(config.training.threads or 1)
    retain_freed_memory()
    launch_context.config, launch_context.incarnation = configure_network(config, rank_env), incarnation
    if UNDER_TORCHRUN not in os.environ:
        num_gpus = ScriptOptions.from_env().gpus_per_rank or 1
        if rank_env.size == 1:
            restrict_visible_gpu(rank_env.local_rank, uses_nccl(config.fault_tolerance), num_gpus)
        elif config.training.device != "cpu":  # NCCL needs all GPUs visible; "cuda" means this rank's GPU
            pick_device("auto", rank_env.local_rank, count=num_gpus)
        _set_up_rendezvous(rank_env, config)
    try:
        code = _complete(program, prepare(), config.checkpoint.stop_grace_s)
    except (Exception, SystemExit) as e:
        is_explained = isinstance(e.__context__ or e, UserError) or getattr(e, "code", None) == EXIT_STOPPED
        if (
            not (launch_context.has_begun or is_explained)
            and config.job.run_dir
            and stored_fingerprint(Path(config.job.run_dir))
        ):
            logger.warning(
                f"outlast: {program.target} ended before training, unlike earlier in this run. The script runs again "
                "at each restart, so it must accept what it has written, such as a non-empty output directory"
            )
            if isinstance(e, SystemExit) and not e.code:
                if checkpoint_files.done_marker(config.job.run_dir):
                    raise
                raise UserError(f"{program.target} exited with code 0, but its run is unfinished") from None
        if launch_context.has_begun or not isinstance(e, SystemExit) or e.code:
            raise
        code = EXIT_OK
    if not launch_context.has_begun:
        raise UserError(f"{program.target} exited without calling outlast.run: wrap its training loop in that call")
    return code


def _complete(program: Program, after_training: AfterTraining, grace_s: float) -> int:
    """Run a program, and return the exit code, which tells a failure after training from one during it."""
    code = EXIT_OK
    try:
        _run_with_threads(program)
    except SystemExit as e:
        if not after_training.is_chosen or e.code == EXIT_STOPPED:
            raise
        if isinstance(e.code, str):
            report_exit(e.code)
        code = EXIT_FAILED_AFTER_TRAINING if e.code else EXIT_OK
    except Exception as e:
        if not launch_context.has_finished:
            if isinstance(e, RuntimeError) and is_collective_error(e):
                raise StorageError(f"another rank of this group exited or hangs: {first_line(e)}") from None
            if message := nondeterminism_message(e):
                raise UserError(message) from None
            if isinstance(e, RuntimeError) and "invalid device ordinal" in str(e):
                raise UserError(
                    f"{program.target} uses a GPU that its rank doesn't have (CUDA_VISIBLE_DEVICES="
                    f'{os.environ.get("CUDA_VISIBLE_DEVICES")}): use "cuda" without an index, or pass --gpus-per-rank N'
                ) from None
            raise
        traceback.print_exc()
        if message := nondeterminism_message(e):
            report_exit(message)
        code = EXIT_FAILED_AFTER_TRAINING
    if after_training.is_chosen:
        shut_down(code, grace_s)  # first, so that another group takes over if this one dies while a thread saves
        after_training.finish()
    return code


def _run_with_threads(program: Program) -> None:
    """Run a program whose training loop may be in any thread, and propagate that loop's exception or exit code.

    Python discards what a thread raises, so a failed or stopped run would otherwise exit with 0 and count as finished.
    """
    relay, errors = SignalRelay(lambda: launch_context.has_finished), list[BaseException]()
    relay.install()
    print_error = threading.excepthook

    def record_error(args: threading.ExceptHookArgs) -> None:
        error = args.exc_value
        if error and args.thread is relay.thread:
            errors.append(error)
            return
        print_error(args)
        if not relay.thread:  # the thread may have failed before reaching `outlast.run`
            code = error.code if isinstance(error, SystemExit) else EXIT_FAILED
            errors.extend([SystemExit(code)] if code else [])

    threading.excepthook = record_error
    early_exit = None
    try:
        program.run()
    except SystemExit as e:
        if e.code:
            raise
        early_exit = e
    if relay.thread or not launch_context.has_finished:
        _wait_for_threads()
    if errors and (relay.thread or not launch_context.has_finished):
        raise errors[-1]
    if relay.thread and not launch_context.has_finished:  # the program dropped the error, as an unread future does
        if relay.has_relayed:
            raise SystemExit(EXIT_STOPPED)
        report_exit(f"{program.target} ended, but its run in thread {relay.thread.name} didn't finish", EXIT_FAILED)
        raise SystemExit(EXIT_FAILED)
    if early_exit:
        raise early_exit


def _wait_for_threads() -> None:
    """Wait for the program's non-daemon threads, as Python does after the main module."""

    def is_awaited(thread: threading.Thread) -> bool:
        module = getattr(getattr(thread, "_target", None) or thread, "__module__", None) or ""
        return not (thread.daemon or thread is threading.current_thread() or module.startswith("concurrent.futures"))

    while thread := next(filter(is_awaited, threading.enumerate()), None):
        logger.info(f"outlast: the main module has ended; waiting for thread {thread.name}")
        thread.join()
    # Executors' workers end only here. It comes last because it makes all executors reject work, the run's too.
    getattr(threading, "_shutdown")()  # noqa: B009


def _set_up_rendezvous(rank_env: RankEnv, config: Settings) -> None:
    """Give the program torchrun's environment, so that `init_process_group()` finds the ranks of this group."""
    if rank_env.rank == 0:
        store_fd = os.environ.pop(STORE_FD, "")
        store = serve_store(socket.socket(fileno=int(store_fd)) if store_fd else listen(config.fault_tolerance.host))
        _stores.append(store)
        local_rank = rank_env.local_rank if rank_env.size > 1 else 0  # a single rank sees only its own GPU
        os.environ |= torchrun_variables(0, rank_env.size, local_rank, store.host, store.port, rank_env.nodes)
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    os.environ[STORE] = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    # Without it, accelerate changes the number of CPU threads, and with that the rounding of sums.
    os.environ.setdefault("OMP_NUM_THREADS", str(torch.get_num_threads()))
    if rank_env.size == 1:
        when_imported("accelerate.state", _keep_accelerate_single_process)


def _keep_accelerate_single_process(module: Any) -> None:
    """Hide `LOCAL_RANK` from accelerate, which would wrap the model of a single rank in `DistributedDataParallel`."""
    initialize = module.PartialState.__init__

    @functools.wraps(initialize)
    def initialize_without_local_rank(*args: Any, **kwargs: Any) -> None:
        local_rank = os.environ.pop("LOCAL_RANK", None)
        try:
            initialize(*args, **kwargs)
        finally:
            if local_rank is not None:
                os.environ["LOCAL_RANK"] = local_rank

    module.PartialState.__init__ = initialize_without_local_rank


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
        config = load_script_settings(None, settings, Settings, "outlast.script")
        if RankEnv.from_env().rank == 0 and (warning := ignored_settings_warning(None, settings)):
            logger.warning(warning)
        if config.fault_tolerance.enable:
            _fix_options(options, config).export()
            return _run(config, new_incarnation_id(), program)
        options.export()
        prepare_script(program, config, options)
        _run_with_threads(program)
    except UserError as e:
        report_exit(str(e), e.exit_code)
        return e.exit_code
    return EXIT_OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
