"""Runs a user's training script or module as one rank of a replica group, the way that `python` would run it.

The script expects what torchrun would give it, so this module first selects its GPUs and sets up its rendezvous.

The launcher decides from a rank's exit code whether to restart its group, and the script's own code doesn't say enough
for that. Each of these functions calls the next, and corrects one kind of ending:

1. `run_script`: a stop that arrives after training.
2. `run_program`: an exit before training has begun.
3. `_run_to_end`: an error after training, for which the group must not be restarted.
4. `run_with_threads`: an error or a stop that the script has caught, or that has ended only one of its threads.
"""

import functools
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.config.context.remedies import OWN_RESUME_REMEDY
from outlast.config.settings import with_values
from outlast.config.sources.script_options import MAX_SEED
from outlast.core.parallel import first_line
from outlast.core.parallel.determinism import nondeterminism_message
from outlast.core.run_dir import checkpoint_files
from outlast.errors import (
    EXIT_FAILED,
    EXIT_FAILED_AFTER_TRAINING,
    EXIT_OK,
    EXIT_STOPPED,
    StorageError,
    UserError,
    report_exit,
)
from outlast.launch.outputs.restarts.hooks import rank_files
from outlast.launch.rank import host_resources
from outlast.launch.rank.debugger import connect_debugger
from outlast.launch.rank.early_variables import watch_early_variables
from outlast.launch.rank.misplaced_options import watching_arguments
from outlast.launch.rank.rank_setup import (
    configure_network,
    is_collective_error,
    start_heartbeat,
)
from outlast.launch.rank.unmodified.after_training import AfterTraining
from outlast.launch.rank.unmodified.child_processes import prepare_children
from outlast.launch.rank.unmodified.detection import has_started
from outlast.launch.rank.unmodified.output_watch import watch_outputs
from outlast.launch.rank.unmodified.supervision import prepare_own_resume, prepare_script
from outlast.launch.rank.unmodified.torchft_scripts import describe_missing_variable
from outlast.programs.effects.diverted_writes import diverting_writes
from outlast.programs.records.script_start import ScriptStart
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER
from outlast.utils.host.memory import retain_freed_memory
from outlast.utils.host.sockets import LOOPBACK, listen, serve_store
from outlast.utils.import_hooks import when_imported
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import STORE, STORE_FD, UNDER_TORCHRUN, RankEnv, torchrun_variables
from outlast.utils.processes.shutdown import shut_down
from outlast.utils.processes.signals import SignalRelay
from outlast.utils.user_program import Program, print_program_traceback

_stores: list[object] = []
"""The rendezvous store, which serves for as long as it is referenced."""


def run_script(plan: RankPlan) -> int:
    """Run a plan's program as one rank of a replica group, and return the exit code. `SystemExit` propagates."""
    plan = _with_seed_of_rank(plan)
    launch_context.adopt(plan)
    if plan.outputs or plan.files:
        watch_outputs()
    if plan.placement:
        prepare_children()
    start_heartbeat(plan.config.fault_tolerance, RankEnv.from_env())  # first: it forks, which is unsafe with threads
    if launch_context.is_launched:
        connect_debugger()
    start = ScriptStart()
    if plan.config.job.run_dir:
        run_dir = Path(plan.config.job.run_dir).absolute()
        start = host_resources.complete_start(run_dir)
        host_resources.watch_trainer_devices(run_dir)
    try:
        with watching_arguments(launch_context):
            if plan.options.own_resume:
                return _run_with_own_resume(plan, start)
            return run_program(plan, start, functools.partial(prepare_script, plan))
    except SystemExit as e:
        if plan.placement and launch_context.has_finished and e.code == EXIT_STOPPED:
            return -signal.SIGTERM  # unless the whole launch is stopping, a restart completes the rest of the script
        raise


def _with_seed_of_rank(plan: RankPlan) -> RankPlan:
    """Give each rank of an unchanged script another default seed, since under torchrun they would draw their own."""
    seed = plan.options.default_seed
    if seed is None or not (plan.options.own_resume or (plan.loops and plan.loops.seeds_each_rank)):
        return plan
    seed = (seed + RankEnv.from_env().rank) % (MAX_SEED + 1)
    return replace(plan, options=replace(plan.options, default_seed=seed))


def run_program(plan: RankPlan, start: ScriptStart, prepare: Callable[[], AfterTraining]) -> int:
    """Set up this process as a rank, call `prepare`, run the plan's program, and return the exit code."""
    config = plan.config
    program = plan.program
    assert program
    _set_up_process(plan, start)
    began_ns = time.time_ns()
    try:
        after_training = prepare()
        watch_early_variables()
        _protect_files_of_peers()
        code = _run_to_end(program, after_training, config.checkpoint.stop_grace_s)
    except (Exception, SystemExit) as e:
        is_clean_exit = isinstance(e, SystemExit) and not e.code
        if _ended_early_on_restart(e, config.job.run_dir):
            _report_early_end(program, config.job.run_dir, is_clean_exit)
            raise
        if not (launch_context.has_begun or getattr(e, "code", None) == EXIT_STOPPED):
            launch_context.on_early_failure(e if isinstance(e, Exception) else None)
        if launch_context.has_begun or not is_clean_exit:
            raise
        code = EXIT_OK
    if not launch_context.has_begun:
        launch_context.on_early_failure(None)
        message = f"{program.target} exited without calling outlast.run{_explain_missing_run(plan)}"
        if plan.outputs:
            from outlast.launch.rank.unmodified.unmanaged_files import store_earlier_files  # with the code for stores

            message += ". The store gets its files anyway" if store_earlier_files(began_ns) else ""
        raise UserError(f"{message}. {OWN_RESUME_REMEDY}" if plan.placement else message)
    return code


def _run_with_own_resume(plan: RankPlan, start: ScriptStart) -> int:
    """Run a program that resumes by itself, as `python` or torchrun would. `SystemExit` propagates."""
    from outlast.launch.rank.unmodified.unmanaged_files import begin_own_resume  # it loads the code for stores

    assert plan.program
    _set_up_process(plan, start)
    prepare_own_resume(plan)
    begin_own_resume(plan.program.args)
    watch_early_variables()
    _run_on_this_rank(plan.program)
    return EXIT_OK


def _run_on_this_rank(program: Program) -> None:
    """Run a program or, if it spawns its ranks, this rank's side of it."""
    if launch_context.plan.spawned_ranks:
        from outlast.launch.rank.spawned.ranks import run_spawning_program  # other programs load none of that

        run_spawning_program(program)
    else:
        program.run()


def _protect_files_of_peers() -> None:
    """Keep the code before training from changing the run's files, if other groups may be using them."""
    files = rank_files()
    if files and (paths := files.paths_of_peers()):
        files.until_arrival.enter_context(diverting_writes(Path(launch_context.config.job.run_dir), only=paths))


def _explain_missing_run(plan: RankPlan) -> str:
    """Return the end of the message for a program that has ended although no training has begun."""
    if launch_context.why_unmanaged:
        return f". It {launch_context.why_unmanaged}"
    expected = " or a trainer" if plan.loops is None else ", a trainer or a loop that updates weights"
    return (
        f"{expected}, so nothing was trained: expected such a call. If the script skips work that it finds finished, "
        "move those results away to train again"
    )


def _set_up_process(plan: RankPlan, start: ScriptStart) -> None:
    """Give this process its threads and its network settings and, unless torchrun has, its GPUs and its rendezvous."""
    config = with_values(plan.config, {"training.threads": plan.config.training.threads or start.threads})
    rank_env = RankEnv.from_env()
    os.environ["OUTLAST_GROUP"] = str(config.fault_tolerance.replica_id or 0)
    if not start.data_parallel:
        os.environ[BATCH_MULTIPLIER] = str(start.batch_multiplier)
    host_resources.set_threads(config.training.threads, rank_env)
    retain_freed_memory()
    has_own_collectives = bool(plan.options.own_resume or (plan.loops and plan.loops.nests))
    launch_context.adopt(replace(plan, config=configure_network(config, rank_env, has_own_collectives)))
    if UNDER_TORCHRUN not in os.environ:
        if plan.spawned_ranks <= 1:  # several choose their GPUs themselves, among those that their parent sees
            host_resources.select_gpus(rank_env, config, plan.options.gpus_per_rank, start)
        _set_up_rendezvous(rank_env)


def _ended_early_on_restart(error: BaseException, run_dir: str) -> bool:
    """Return whether a program ended before training, for no known reason, although its run has started earlier."""
    is_explained = isinstance(error.__context__ or error, UserError) or getattr(error, "code", None) == EXIT_STOPPED
    if launch_context.has_begun or is_explained or not run_dir:
        return False
    return has_started(Path(run_dir))


def _report_early_end(program: Program, run_dir: str, is_clean_exit: bool) -> None:
    """Warn that a restarted program has ended before training. Raise `UserError` if it wrongly reports success."""
    logger.warning(
        f"outlast: {program.target} ended before training, unlike earlier in this run. The script runs again "
        "at each restart, so it must accept the files that outlast couldn't put aside, such as a cache"
    )
    if is_clean_exit and not checkpoint_files.done_marker(run_dir):
        raise UserError(f"{program.target} exited with code 0, but its run is unfinished") from None


def _run_to_end(program: Program, after_training: AfterTraining, grace_s: float) -> int:
    """Run a program, and return the exit code, which tells a failure after training from one during it.

    If this group is chosen to run the code after training alone, the others wait for `after_training.finish`. An
    error in that code counts as finishing it, because they would only repeat the error. A stop doesn't.
    """
    code = EXIT_OK
    try:
        with after_training.muted_output, launch_context.pending_end:
            run_with_threads(program)
    except SystemExit as e:
        if not e.code and (files := rank_files()):
            files.on_script_end()
        if not after_training.is_chosen and not e.code:
            after_training.on_success()
            after_training.finish()
        if not after_training.is_chosen or e.code == EXIT_STOPPED:
            raise
        if isinstance(e.code, str):  # as in `sys.exit("message")`
            report_exit(e.code)
        code = EXIT_FAILED_AFTER_TRAINING if e.code else EXIT_OK
    except Exception as e:
        if not launch_context.has_finished:
            _raise_known_cause(e, program)
            raise
        print_program_traceback(e)
        if message := nondeterminism_message(e):
            report_exit(message)
        code = EXIT_FAILED_AFTER_TRAINING
    if files := rank_files():
        files.on_script_end()
    if code == EXIT_OK:
        after_training.on_success()
    if after_training.is_chosen:
        shut_down(code, grace_s)  # first, so that another group takes over if this one dies while a thread saves
    after_training.finish()
    return code


def _raise_known_cause(error: Exception, program: Program) -> None:
    """Raise a one-line error in place of a library's, if its cause is known."""
    if isinstance(error, RuntimeError) and is_collective_error(error):
        raise StorageError(f"another rank of this group exited or hangs: {first_line(error)}") from None
    if message := nondeterminism_message(error):
        raise UserError(message) from None
    if not launch_context.has_begun and (message := describe_missing_variable(error)):
        raise UserError(message) from None
    if isinstance(error, RuntimeError) and "invalid device ordinal" in str(error):
        raise UserError(
            f"{program.target} uses a GPU that its rank doesn't have (CUDA_VISIBLE_DEVICES="
            f'{os.environ.get("CUDA_VISIBLE_DEVICES")}): use "cuda" without an index, or pass --gpus-per-rank N'
        ) from None


def run_with_threads(program: Program) -> None:
    """Run a program whose training loop may be in any thread, and propagate that loop's exception or exit code.

    Python discards what a thread raises, and the program may catch what its loop raises. A failed or stopped run would
    otherwise exit with 0 and count as finished.
    """
    relay = SignalRelay(lambda: launch_context.has_finished)
    relay.install()
    errors = _record_thread_errors(relay)

    def has_finished_in_main_thread() -> bool:
        return launch_context.has_finished and not relay.thread

    early_exit = None
    try:
        _run_on_this_rank(program)
    except SystemExit as e:
        if e.code:
            raise
        early_exit = e  # another thread may still be training
    if not has_finished_in_main_thread():
        _wait_for_threads()
    if errors and not has_finished_in_main_thread():
        raise errors[-1]
    if launch_context.has_begun and not launch_context.has_finished:
        raise _exit_for_unfinished_run(program)
    if early_exit:
        raise early_exit


def _record_thread_errors(relay: SignalRelay) -> list[BaseException]:
    """Return a list that receives what the training thread raises, which is `relay.thread` once its run has begun."""
    errors = list[BaseException]()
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
    return errors


def _exit_for_unfinished_run(program: Program) -> SystemExit:
    """Return the exit for a program that has ended normally, although its run has failed or was stopped."""
    code = launch_context.run_exit_code or EXIT_FAILED
    if code == EXIT_FAILED:
        cause = "expected it to let the run's exceptions propagate, and to wait for the thread that trains"
        if launch_context.run_error:
            cause = f"it has caught {launch_context.run_error}"
        report_exit(f"{program.target} ended before its run was finished: {cause}")
    return SystemExit(code)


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


def _set_up_rendezvous(rank_env: RankEnv) -> None:
    """Give the program torchrun's environment, so that `init_process_group()` finds the ranks of this group."""
    if rank_env.rank == 0:
        store_fd = os.environ.pop(STORE_FD, "")
        store = serve_store(socket.socket(fileno=int(store_fd)) if store_fd else listen(LOOPBACK))
        _stores.append(store)
        local_rank = rank_env.local_rank if rank_env.size > 1 else 0  # a single rank sees only its own GPU
        os.environ |= torchrun_variables(0, rank_env.size, local_rank, store.host, store.port, rank_env.nodes)
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    os.environ[STORE] = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    if rank_env.size == 1:
        when_imported("accelerate.state", _keep_accelerate_single_process)


def _keep_accelerate_single_process(module: Any) -> None:
    """Hide `LOCAL_RANK` from accelerate, which would wrap the model of a single rank in `DistributedDataParallel`."""
    initialize = module.PartialState.__init__

    @functools.wraps(initialize)
    def initialize_without_local_rank(*args: Any, **kwargs: Any) -> None:
        local_rank = os.environ.pop("LOCAL_RANK", None)
        kwargs.pop("backend", None)  # with one, accelerate would expect a process group that it hasn't created
        try:
            initialize(*args, **kwargs)
        finally:
            if local_rank is not None:
                os.environ["LOCAL_RANK"] = local_rank

    module.PartialState.__init__ = initialize_without_local_rank
