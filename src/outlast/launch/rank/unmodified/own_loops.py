"""Decides in a rank whether a script trains in loops of its own, and asks the launcher to start it again if so.

`outlast.programs.loops` describes what happens then. The launcher's side is `launch/loop_watcher.py`.
"""

import os
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import LoopPlan, ProbeSite, trainer_of
from outlast.config.context.remedies import ONE_HOST_REMEDY, OWN_RESUME_REMEDY
from outlast.core.parallel import first_line
from outlast.core.run_dir.checkpoint_files import checkpoint_steps
from outlast.errors import UserError, report_exit
from outlast.launch.rank.spawned.discovery import SpawnWatcher, intercepting_spawn, may_spawn
from outlast.launch.rank.unmodified.detection import imports_outlast, uses_outlast
from outlast.launch.rank.unmodified.plain_loop import TRAINER_MODULES, UnresumableTime, reject
from outlast.launch.rank.unmodified.rank_lookups import RankLookups, names_torchrun_variable
from outlast.launch.replicas.start_requests import wait_for_restart
from outlast.programs.loops import source
from outlast.programs.loops.backward_passes import is_capturing
from outlast.programs.loops.discovery import FoundLoop, LoopFinder, Update, is_in_loop_without_source
from outlast.programs.loops.instrumentation import instrumenting
from outlast.programs.records.loop_files import write_loop_plan
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.formatting import pluralize
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.processes.signals import shield_loader_workers

if TYPE_CHECKING:
    from outlast.programs.evaluation_events import Evaluation
    from outlast.programs.loops.probes import Probes
    from outlast.programs.loops.runtime import LoopRuntime

MAX_WARM_UP_STEPS = 100
"""After this many steps in a loop that the launch can't resume, no trainer is expected any more."""


class OwnLoops:
    """Watches the updates that nothing manages, and makes the loops that are already known resumable.

    Args:
        plan: What the launcher knows.
        run_dir: The run directory.
        is_forced: Whether to look for loops even in a trainer, or in a script that imports outlast.
    """

    def __init__(self, plan: LoopPlan, run_dir: Path, is_forced: bool) -> None:
        self._plan = plan
        self._run_dir = run_dir
        self._is_forced = is_forced
        self._pid = os.getpid()
        self._finder = LoopFinder(self._is_watching, self._on_update)
        self._is_managed = False
        """Whether the first training is that of a trainer or of `outlast.run`."""
        self._lookups = RankLookups()
        self._probes: Probes | None = None
        self._runtime: LoopRuntime | None = None
        self._patches = ExitStack()
        """Holds what stays replaced for the life of the process."""
        self._num_steps = 0
        self._unresumable_time = UnresumableTime()
        self._time_after_failure = UnresumableTime()
        self.spawn_watcher = SpawnWatcher(plan, self._on_spawned_ranks)

    def install(self, before_training: Callable[[], None]) -> None:
        """Install the hooks, before the script runs. `before_training` is called when it enters known loops."""
        register_optimizer_step_pre_hook(self._reject_captured_step)
        self._patches.enter_context(self._finder.installed())
        self._patches.enter_context(intercepting_spawn(self.spawn_watcher.on_call))
        if self._plan.nests:
            from outlast.programs.data.positions.loader_positions import LoaderPositions
            from outlast.programs.loops.probes import Probes
            from outlast.programs.loops.runtime import LoopRuntime  # other programs load none of these

            shield_loader_workers(self)  # the script may start them before its loops
            self._patches.enter_context((loaders := LoaderPositions()).installed())
            self._probes = Probes(self._plan.probes, self._add_probes)
            runtime = LoopRuntime(self._plan, loaders, self._probes, self._start_again, before_training)
            self._runtime = runtime
            loaders.is_suspended = lambda: _is_training() and not runtime.training
            self._patches.enter_context(instrumenting(self._plan.nests, runtime, reject))
        elif not (self._plan.obstacle or self._plan.spawned_ranks):
            self._patches.enter_context(self._lookups.installed())
            launch_context.on_early_failure = self._on_early_failure

    def on_other_training(self) -> None:
        """Handle the start of a supported trainer or of `outlast.run`."""
        if os.getpid() != self._pid:
            return
        if self._probes:  # it follows the script's loops as a further training
            launch_context.pending_end.close()
            self._probes.before_training()
            return
        if self._plan.hides_rank:  # a passing failure must not change what it computes
            self._start_anew(LoopPlan(needs_rank=True))
        self._is_managed = True

    def report_evaluation(self, evaluation: "Evaluation") -> None:
        """Report a trainer's evaluation, if that is made inside the loops."""
        if self._runtime and self._runtime.training:
            self._runtime.training.report_evaluation(evaluation)

    def is_in_probe(self) -> bool:
        """Return whether the script is under a line that is known to make only trial steps."""
        return bool(self._probes and self._probes.is_probe())

    def on_undividable(self) -> None:
        """Start again to resume a trainer as an unchanged loop, if the launch's only group has all of DDP's ranks."""
        has_all_ranks = (launch_context.ddp_ranks or 1) == RankEnv.from_env().size
        is_alone = launch_context.is_only_group and has_all_ranks and not self._plan.obstacle
        # The new start forgets the run's checkpoints, so it must have none that are worth keeping.
        is_new = launch_context.training == 1 and not (self._plan.nests or checkpoint_steps(self._run_dir))
        may_run_alone = not (self._plan.needs_integration or uses_outlast())
        if is_alone and is_new and may_run_alone and os.getpid() == self._pid:
            self._start_again(replace(self._plan, includes_trainers=True))

    def _on_early_failure(self, error: Exception | None) -> None:
        """Start again as plain `python` would, if torchrun's variables may have caused an error, or undo that."""
        if self._is_managed or self._plan.needs_rank or isinstance(error, UserError):
            return
        if self._plan.hides_rank:
            if self._plan.has_trained_with_rank or (error and names_torchrun_variable(error)):
                self._start_anew(LoopPlan(needs_rank=True))
        elif error and self._lookups.may_be_misled and not imports_outlast():
            message = f"outlast: the script has looked for torchrun's variables, and has failed: {first_line(error)}"
            logger.info(StartupNotice("found_loops", message))
            self._start_anew(LoopPlan(hides_rank=True))

    def _try_without_rank(self) -> None:
        """Start again as plain `python` would, if only torchrun's variables have made the script a rank.

        Without them, it may spawn a rank for each GPU instead, and so train with another batch. If it doesn't, it gets
        them back, because it may need its process group later.
        """
        plan = self._plan
        if plan.has_trained_with_rank:
            self._start_anew(LoopPlan(needs_rank=True))
        origins = launch_context.plan.origins
        has_named_ranks = any(origins[key].is_explicit for key in origins.keys() & {"ranks_per_group", "data_parallel"})
        is_undecided = not (plan.hides_rank or plan.needs_rank or has_named_ranks)
        if is_undecided and self._lookups.may_be_misled and dist.is_initialized() and may_spawn():
            message = "outlast: the script has looked for torchrun's variables, and has made a process group"
            logger.info(StartupNotice("found_loops", message))
            self._start_anew(LoopPlan(hides_rank=True, has_trained_with_rank=True))

    def _on_spawned_ranks(self, count: int, is_long: bool) -> None:
        """Start again with launched ranks in place of the script's children, or else reject their long training."""
        if imports_outlast() and not self._is_forced:
            return
        found = f"the script spawns {pluralize(count, 'rank')}"
        if launch_context.plan.disks:
            reject(f"{found}, but that {ONE_HOST_REMEDY}")
        obstacle = self._plan.obstacle
        if launch_context.has_begun or count in self._plan.abandoned_spawns:
            obstacle = "also trains in its parent or on another number of ranks: launch each training separately"
        if obstacle and is_long:
            reject(f"{found}, but {obstacle}. {OWN_RESUME_REMEDY}")
        if obstacle:
            return
        logger.info(StartupNotice("found_loops", f"outlast: {found}"))
        self._start_with_spawned_ranks(count)

    def _start_with_spawned_ranks(self, count: int) -> NoReturn:
        abandoned = (*self._plan.abandoned_spawns, self._plan.spawned_ranks)
        plan = replace(self._plan, spawned_ranks=count, abandoned_spawns=tuple(filter(None, abandoned)))
        self._start_again(replace(plan, hides_rank=False, has_trained_with_rank=False, seeds_each_rank=True))

    def _reject_captured_step(self, *_: object) -> None:
        """Reject a step in a CUDA graph. A replay calls no hook, and changes tensors without counting versions."""
        if self._is_managed or torch.compiler.is_compiling():
            return
        if is_capturing() and not imports_outlast():
            reject(
                "the script captures an optimizer's step in a CUDA graph, whose replays can't be checkpointed: call "
                f"step() outside the graph, as with torch.cuda.make_graphed_callables. {OWN_RESUME_REMEDY}"
            )

    def _is_watching(self) -> bool:
        is_protected = _is_training() and not launch_context.run_exit_code
        return not (self._is_managed or launch_context.is_probing or is_protected)

    def _on_update(self, update: Update) -> None:
        includes_trainers = self._is_forced or self._plan.includes_trainers
        if os.getpid() != self._pid or (not includes_trainers and _is_in_trainer()):
            return
        may_use_integration = not (self._is_forced or self._plan.nests) and _is_in_trainer()
        if may_use_integration and is_in_loop_without_source():  # as with Unsloth, which edits the trainer's code
            self._start_again(replace(self._plan, includes_trainers=False, needs_integration=True))
        if launch_context.run_exit_code:
            self._on_update_after_failure()
        elif not update.loops:
            self._on_unresumable_update(
                "makes its optimizer steps in no `for` or `while` loop that outlast can resume: expected one that is "
                "in a source file"
            )
        elif launch_context.is_spawning_parent:
            if not launch_context.has_begun:  # the children have only prepared something
                self._start_with_spawned_ranks(0)
            self._on_unresumable_update(f"trains in {update.loops[-1]} besides the ranks that it spawns")
        elif self._probes:
            if update.nest not in self._plan.nests:  # the runtime has asked already if it knows the loops
                self._probes.before_training()
            self._on_later_loops(update)
        elif not (self._is_forced or self._num_steps) and imports_outlast():
            self._is_managed = True
        else:
            self._on_first_loops(update)

    def _on_first_loops(self, update: Update) -> None:
        """Start again with some loops, or if that is impossible, reject them unless they turn out to be a warm-up."""
        obstacle = self._plan.obstacle or _describe_obstacle(update.loops)
        if not obstacle:
            self._try_without_rank()
            self._add_nest(update)
        self._num_steps += 1
        why = f"trains in its own loop, {update.loops[-1]}, but {obstacle}"
        self._on_unresumable_update(why, is_too_long=self._num_steps > MAX_WARM_UP_STEPS)

    def _on_later_loops(self, update: Update) -> None:
        """Start again with one more nest, or if that is impossible, reject a long training in it."""
        loops = update.loops
        is_known = update.nest in self._plan.nests
        if is_known and not launch_context.has_begun:
            reject(f"the script's loop {loops[0]} can't be rewritten: expected Python to load its module from source")
        if not (is_known or _describe_obstacle(loops)) and launch_context.plan.allows_several_trainings:
            self._add_nest(update)
        obstacle = _describe_obstacle(loops) or "that can't be a training of its own: launch it separately"
        self._on_unresumable_update(f"trains again in {loops[-1]}, but {obstacle}")

    def _on_update_after_failure(self) -> None:
        """End a script that has caught its training's failure, unless it only makes a few further trial steps."""
        if self._time_after_failure.add_update() and launch_context.config.checkpoint.enable:
            report_exit(
                f"the script trains on without checkpoints, after it has caught {launch_context.run_error}: expected "
                "that error to end it. If it searches for a batch size that fits, give it that size"
            )
            os._exit(launch_context.run_exit_code)  # it would catch an exception again

    def _on_unresumable_update(self, why: str, is_too_long: bool = False) -> None:
        """Note why an update gets no checkpoint, and reject the script once that is more than a warm-up."""
        launch_context.why_unmanaged = why
        if self._unresumable_time.add_update() and launch_context.config.checkpoint.enable:
            is_too_long = launch_context.has_begun or not imports_outlast()
        if is_too_long:
            reject(f"the script {why}. If that is a warm-up, pass --find-loops false. {OWN_RESUME_REMEDY}")

    def _add_nest(self, update: Update) -> NoReturn:
        library = trainer_of(update.nest)
        place = f"the Trainer of {library}" if library else " in ".join(map(str, reversed(update.loops)))
        logger.info(StartupNotice("found_loops", f"outlast: the script trains in {place}"))
        hides_rank = self._plan.hides_rank or (self._lookups.are_unneeded and not self._plan.needs_rank)
        seeds_each_rank = self._plan.seeds_each_rank or not self._plan.nests
        self._start_again(replace(update.added_to(self._plan), hides_rank=hides_rank, seeds_each_rank=seeds_each_rank))

    def _add_probes(self, probes: Sequence[ProbeSite]) -> NoReturn:
        self._start_again(replace(self._plan, probes=(*self._plan.probes, *probes)))

    def _start_anew(self, plan: LoopPlan) -> NoReturn:
        """Start again with a plan that has no loops, but keeps what is known of trainers and spawned children."""
        plan = replace(plan, includes_trainers=self._plan.includes_trainers)
        plan = replace(plan, needs_integration=self._plan.needs_integration)
        self._start_again(replace(plan, abandoned_spawns=self._plan.abandoned_spawns))

    def _start_again(self, plan: LoopPlan) -> NoReturn:
        """Give the launcher another plan, and wait until it kills this process."""
        with own_writes():
            write_loop_plan(self._run_dir, plan)
        wait_for_restart()


def _is_training() -> bool:
    return launch_context.has_begun and not (launch_context.is_between_trainings or launch_context.has_finished)


def _is_in_trainer() -> bool:
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    return not TRAINER_MODULES.keys().isdisjoint(callers)


def _describe_obstacle(loops: Sequence[FoundLoop]) -> str:
    """Return why some loops can't be resumed, or ""."""
    if loop := next((loop for loop in loops if source.awaits(loop.node)), None):
        return f"{loop} has an `await`, so it can't be resumed: port it, as `outlast docs own-loop` shows"
    return ""
