"""The launcher's part in running a script that has loops of its own; see `outlast.programs.loops`.

Such a script needs one group, with real ranks. Whether a script is of that kind shows only at its first update, so a
run's first launch begins as any other does. A rank then writes a new `LoopPlan`, and the launcher starts again.
"""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from outlast.config.context.loop_plan import LoopPlan, trainer_of
from outlast.config.context.placement import Local
from outlast.config.context.remedies import ONE_HOST_REMEDY
from outlast.config.settings import with_values
from outlast.config.sources.precedence import Origin
from outlast.config.store_urls import training_location
from outlast.core.events import event_files
from outlast.core.run_dir import checkpoint_files
from outlast.core.store import startup_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.read_retries import read_if_usable
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.event_sync import stored_chunks
from outlast.core.store.starting_checkpoint import LOCAL_DIR
from outlast.core.store.store_ownership import CLAIM
from outlast.errors import ConfigError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.event_loop import EventLoop
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.programs.records.loop_files import LOOPS, read_loop_plan
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.formatting import pluralize

_PORT = "port its loop to outlast.run, as `outlast docs own-loop` shows"
_NO_POOL = (
    "this run resumes its trainer unchanged, on one group, so no pool can share its steps: continue without one, or "
    "get its newest weights with `outlast download STORE DIR --weights` and start a new run from them in another "
    "store. A run that begins with --data-parallel N, which may be 1, can be joined later, unless it uses DeepSpeed "
    "or another feature that needs a single group"
)


def first_plan(options: LaunchOptions, run_dir: Path, is_in_use: bool = False) -> LoopPlan | None:
    """Return the plan with which a launch begins, or None if its ranks don't look for loops.

    A run that has a checkpoint keeps its plan, or its lack of one. Any other may have been edited, and begins anew,
    unless its directory `is_in_use` by another launcher of its pool. Without the options of a pool, a new run resumes
    a transformers or Lightning trainer as an unchanged loop too.

    Raises:
        UserError: The run has loops that this launch can't resume, or its store can't be read.
    """
    script_options = options.script_options
    if script_options.own_resume and describe_obstacle(options):
        raise ConfigError(f"--own-resume runs the script as it is, and {describe_obstacle(options)}")
    if not options.is_script or script_options.find_loops is False or script_options.survive_arguments() is None:
        return None
    obstacle = describe_obstacle(options)
    has_checkpoint = bool(checkpoint_files.checkpoint_steps(run_dir))
    if not has_checkpoint and (store := options.config.checkpoint.store):
        has_checkpoint = bool(read_if_usable(store, lambda: _adopt_stored_plan(store, run_dir)))
    new_plan = LoopPlan(obstacle=obstacle, includes_trainers=not options.has_pool_options)
    if not has_checkpoint and is_in_use:
        return read_loop_plan(run_dir) or new_plan
    if not has_checkpoint:
        (run_dir / LOOPS).unlink(missing_ok=True)
        return new_plan
    plan = read_loop_plan(run_dir) or (LoopPlan(obstacle=obstacle) if script_options.find_loops else None)
    if plan and plan.spawned_ranks and options.nodes > 1:
        raise ConfigError(f"this run's script spawns its ranks, which {ONE_HOST_REMEDY}")
    if plan and plan.nests and obstacle:
        raise ConfigError(describe_conflict(plan, obstacle))
    # A script's own loop can only have spares, but the hosts of a trainer would be expected to share its steps.
    wants_pool = options.with_others and options.nodes == 1 and not script_options.find_loops
    if plan and wants_pool and any(map(trainer_of, plan.nests)):
        raise ConfigError(_NO_POOL)
    return plan


def describe_conflict(plan: LoopPlan, obstacle: str) -> str:
    """Return the message for options or a request under which a run's loops can't be resumed."""
    if any(map(trainer_of, plan.nests)):
        return _NO_POOL
    return f"this run's script trains in its own loop, but {obstacle}"


def describe_obstacle(options: LaunchOptions) -> str:
    """Return why a launch can't run a script that has its own loops, and what to do about it, or ""."""
    origins = (options.origins.get(key, Origin.DEFAULT) for key in ("groups", "fault_tolerance.group_size"))
    if options.groups > 1 and any(origin.is_explicit for origin in origins):
        return f"only one group can run that, not {options.groups}: omit --groups, or {_PORT}"
    if options.groups > 1 and options.nodes > 1:  # each host would have to change its place in the roster
        return (
            f"only one group can run that, not {options.groups}: replace --data-parallel with torchrun's --nnodes and "
            f"--nproc-per-node, or {_PORT}"
        )
    if options.lighthouse or options.ray or (options.nodes > 1 and options.script_options.own_resume):
        flag = "--lighthouse" if options.lighthouse else "--ray" if options.ray else "--nodes-per-group"
        return (
            f"that can't be combined with {flag}: omit it, so that further hosts with the same --checkpoint.store wait "
            f"to take over, or {_PORT}"
        )
    if options.config.fault_tolerance.semi_sync_method:
        return f"that can't be semi-synchronous: {_PORT}"
    return ""


def options_for(plan: LoopPlan | None, options: LaunchOptions) -> LaunchOptions:
    """Return the options with the numbers of groups and ranks that a plan needs. Such a host is in no pool."""
    is_unchanged = (plan and (plan.nests or plan.spawned_ranks)) or options.script_options.own_resume
    if options.nodes > 1 or not is_unchanged:
        return options
    ranks = options.script_options.data_parallel or options.ranks
    explicit = {key for key, origin in options.origins.items() if origin.is_explicit}
    if "ranks_per_group" in explicit and "data_parallel" not in explicit:  # which is then only the run's earlier number
        ranks = options.ranks
    if plan and plan.spawned_ranks:
        ranks = plan.spawned_ranks
        options = replace(options, script_options=replace(options.script_options, data_parallel=ranks))
    sizes = {
        "fault_tolerance.group_size": 1,
        "fault_tolerance.min_replica_size": 1,
        "parallelism.data_parallel_shard_degree": ranks,
    }
    options = replace(options, groups=1, ranks=ranks, config=with_values(options.config, sizes))
    return replace(options, placement=Local(), is_open=False) if options.with_others else options


class LoopWatcher:
    """Ends the groups when one of their ranks has written a new plan, and starts those that the plan needs.

    Args:
        loop: The launcher's event loop.
        pool: Its groups.
        plan: The result of `first_plan`.
        options: The launch's options, before any plan has changed them.
        start: Starts groups with other options and another plan.
        leave_pool: Returns whether this host may begin to train without its pool, and prepares that if so.

    Attributes:
        plan: The plan of the current groups.
        options: The launch's options, from which those of each plan are derived.
    """

    def __init__(
        self,
        loop: EventLoop,
        pool: ReplicaPool,
        plan: LoopPlan | None,
        options: LaunchOptions,
        start: Callable[[LaunchOptions, LoopPlan | None], None],
        leave_pool: Callable[[], bool],
    ) -> None:
        self._loop = loop
        self._pool = pool
        self.plan = plan
        self.options = options
        self._start = start
        self._leave_pool = leave_pool
        self._next_plan: LoopPlan | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the groups are being ended."""
        return self._next_plan is not None

    def poll(self) -> None:
        """End or start the groups, if that is due."""
        if self.plan is None or self.plan.obstacle or not (self._pool.is_in_charge or self.is_waiting):
            return
        if not self._next_plan and (plan := read_loop_plan(self._loop.run_dir)) not in (None, self.plan):
            self._next_plan = plan
            self._pool.dismiss()
        if self._next_plan and not self._pool.is_active():
            is_in_pool = self._pool.options.with_others and self.options.nodes == 1
            if (self._next_plan.nests or self._next_plan.spawned_ranks) and is_in_pool and not self._leave_pool():
                return
            plan, self._next_plan = self._next_plan, None
            self._start_again(plan)

    def _start_again(self, plan: LoopPlan) -> None:
        run_dir = self._loop.run_dir
        store = self._pool.store
        options = options_for(plan, self.options)
        has_trained = bool(self.plan and self.plan.nests)
        if self.plan and plan.probes != self.plan.probes:
            self._loop.log("those few steps were only a trial, so starting again without their checkpoints")
            _forget_trainings(run_dir, store, self._loop.training)
            self._loop.forget_trainings()
        elif self.plan and plan.includes_trainers and not self.plan.includes_trainers:
            self._loop.log("groups couldn't share this trainer's steps, so starting again to resume it as it is")
            _forget_trainings(run_dir, store, self._loop.training)
            self._loop.forget_trainings()
        elif self.plan and plan.needs_integration and not self.plan.needs_integration:
            self._loop.log(
                "the trainer's loop has no source file, so starting again as with --data-parallel; shuffling and "
                "dropout then draw other random numbers than under `python`"
            )
        elif self.plan and self.plan.spawned_ranks and not plan.spawned_ranks:
            self._loop.log("the script trains in the parent of those ranks, so starting again with its own children")
        elif self.plan and plan.spawned_ranks != self.plan.spawned_ranks:
            self._loop.log(f"starting again with {pluralize(options.ranks, 'rank')} in place of the script's children")
        elif self.plan and self.plan.has_trained_with_rank and plan.needs_rank:
            self._loop.log("the script spawns no ranks without those variables, so starting it again with them")
        elif plan.needs_rank and not plan.nests:
            self._loop.log("those variables weren't the cause, so starting the script again with them")
        elif not plan.nests:
            self._loop.log("starting the script again without those variables, as `python` would")
        elif (options.groups, options.ranks) != (self._pool.options.groups, self._pool.options.ranks):
            flags = f"--data-parallel {options.ranks}" + f" --ranks-per-group {options.ranks}" * (options.ranks > 1)
            self._loop.log(f"such a script has one group, so starting again with that; to begin so, pass {flags}")
        else:
            self._loop.log("starting the script again, with checkpoints in that loop")
        if not has_trained:
            self._pool.undo_start()
        elif store:  # a rank uploads the first plan, once the store has accepted its run
            read_if_usable(store, lambda: startup_files.publish(store, run_dir, LOOPS))
        self.plan = plan
        self._start(options, plan)


def _adopt_stored_plan(store: str, run_dir: Path) -> bool:
    """Return whether a store has a checkpoint, and if so, copy its plan. The driver's errors propagate."""
    if not CheckpointStore(store).steps():
        return False
    (run_dir / LOOPS).unlink(missing_ok=True)
    for name, data in startup_files.read_startup_files(store, run_dir, [LOOPS]).items():
        write_atomic(run_dir / name, data.decode())
    return True


def _forget_trainings(run_dir: Path, store: str, num_trainings: int) -> None:
    """Delete what would make the next process take a probe's checkpoints and events for those of its run."""

    def forget_stored() -> None:
        for address in (training_location(store, number) for number in range(1, num_trainings + 1)):
            remote = RemoteFS(address)
            checkpoints = CheckpointStore(address)
            for step in checkpoints.steps():
                checkpoints.remove(step)
            events = (name for name in stored_chunks(remote) if name.startswith("events/g"))
            for name in (CLAIM, f"{startup_files.DIRECTORY}/{startup_files.STARTING_POINT}", *events):
                remote.remove(name)

    others = (run_dir / name for name in ("trainings", "after_training", LOCAL_DIR))
    for directory in (checkpoint_files.checkpoints_dir(run_dir), *others):
        shutil.rmtree(directory, ignore_errors=True)
    checkpoint_files.unmark_done(run_dir)
    for file in event_files(run_dir, "g"):
        file.unlink()
    if store:
        read_if_usable(store, forget_stored)
