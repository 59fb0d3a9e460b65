"""Performs the effects of `ending.claim_rest_of_script` in a rank, and acts on the role that the group gets.

RUN/after_training/users/        the lock of the group that runs that part: see `outlast.core.run_dir.run_lock`
RUN/after_training/done.json     the step and time at which a group last ended the script, or began a next training
"""

import contextlib
import json
import os
import random
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outlast.config.context.launch_context import launch_context
from outlast.config.context.placement import Local, SharedStore
from outlast.core.engine.run_context import RunContext
from outlast.core.lifecycle import effects, takeover
from outlast.core.lifecycle.effects import JobState, JobStatus
from outlast.core.lifecycle.ending import Continuation, FinishedGroup, Role, claim_rest_of_script
from outlast.core.run_dir.checkpoint_files import SCRIPT_END
from outlast.errors import (
    EXIT_FAILED,
    EXIT_OK,
    EXIT_STOPPED,
    EXIT_UNSAVED,
    ConfigError,
    StorageError,
    UnsavedError,
    UserError,
    exit_for_error,
    report_exit,
)
from outlast.launch.outputs.restarts.hooks import rank_files
from outlast.launch.run_directory import script_outcome
from outlast.programs.effects.background_work import awaiting_background_work
from outlast.programs.effects.muted_output import MutedOutput
from outlast.programs.job_setup import has_checkpoint
from outlast.programs.records.script_sources import record_exit
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.processes.shutdown import flush_files

if TYPE_CHECKING:
    from outlast.core.run_dir.run_lock import RunLock
    from outlast.launch.multinode.pool_end import StoreClaims


class DirectoryClaim:
    """Observes and makes the claim by which the rest of the script falls to one group of a run directory.

    Args:
        run_dir: The run directory of the finished training.
        step: The step with which this group has left it.
        has_weights: Whether that is the last. Otherwise another group's end at any step counts.
        launched_s: The Unix time at which this job started. An earlier job's end doesn't count, so that launching a
            finished run again repeats the end of the script.
    """

    def __init__(self, run_dir: Path, step: int, has_weights: bool, launched_s: float) -> None:
        self._run_dir = run_dir
        self._marker = run_dir / SCRIPT_END
        self._step = step
        self._has_weights = has_weights
        self._launched_s = launched_s
        self._lock: RunLock | None = None
        self.is_held = False
        """Whether this group has the claim."""

    def inspect(self) -> JobStatus:
        """Return the status of the claim."""
        from outlast.core.run_dir.run_lock import find_lock_holders  # a custom loop rarely gets here

        is_taken = not self.is_held and bool(find_lock_holders(self._marker.parent))
        # Second, because a group records its outcome before it releases the lock.
        if outcome := script_outcome(self._run_dir, self._launched_s, self._step if self._has_weights else None):
            self.release()
            return JobStatus(JobState.DONE, has_next_training=outcome == "continued")
        if self.is_held:
            return JobStatus(JobState.CLAIMED)
        return JobStatus(JobState.HELD if is_taken else JobState.OPEN)

    def claim(self) -> None:
        """Try to take the lock."""
        from outlast.core.run_dir.run_lock import LockHolder, RunLock

        try:
            self._marker.parent.mkdir(exist_ok=True)
            self._lock = RunLock(self._marker.parent, LockHolder("train"))
            self._lock.start_heartbeat()
        except ConfigError:  # another group has it
            return
        except (OSError, StorageError):  # the script may write to a disk that isn't full
            pass
        self.is_held = True

    def record(self, outcome: str) -> None:
        """Tell the other groups how this one has left the rest of the script: "done" or "continued"."""
        with contextlib.suppress(OSError):  # another group then repeats this part
            self._marker.parent.mkdir(exist_ok=True)
            write_atomic(self._marker, json.dumps({"step": self._step, "time_s": time.time(), "outcome": outcome}))

    def release(self) -> None:
        """Give up the claim, if this group has it."""
        if self._lock:
            self._lock.close()
        self._lock = None
        self.is_held = False


class AfterTraining:
    """Takes a rank through the part of its script that follows each training.

    Args:
        launched_s: The Unix time at which this job started.

    Attributes:
        is_exclusive: Whether only one group runs the rest of the script.
        is_chosen: Whether this process's group is that one.
        muted_output: Is in effect between two trainings if an earlier process has run that code. The program runs
            inside it.
    """

    def __init__(self, launched_s: float) -> None:
        self._launched_s = launched_s
        self._claims: list[DirectoryClaim] = []
        """One for each training that this process has finished."""
        self.muted_output = MutedOutput()
        self._until_next_training = contextlib.ExitStack()
        self.is_exclusive = self.is_chosen = self._is_stopping = self._leads = self._is_incomplete = False

    def choose(self, context: RunContext, is_leader: bool) -> bool:
        """Return whether this group leads the rest of the script, once it may run that. Otherwise, exit."""
        plan = launch_context.plan
        group = FinishedGroup(
            launch_context.group or 0,
            is_leader,
            has_weights=context.step >= context.total_steps,
            is_exclusive=self.is_exclusive,
            is_in_pool=plan.is_in_pool,
            may_train_again=plan.allows_several_trainings,
            has_peers=launch_context.num_groups > 1,
            is_incomplete=context.coordinator.lacks_main_values(),
        )
        self._is_incomplete = group.is_incomplete
        if is_leader and group.has_weights and (files := rank_files()):
            files.on_leaving_training(context.ranks, context.step)
        if group.may_train_again:
            launch_context.training += 1
            self._is_stopping = context.ranks.any(bool(context.stop.signals))
            launch_context.is_between_trainings = True
        self._claims.append(DirectoryClaim(context.run_dir, context.step, group.has_weights, self._launched_s))
        if self.is_exclusive:
            flush_files()  # now, so that this group's buffers don't overwrite what the chosen one writes
        try:
            continuation = self._agree_on_role(context, group)
        except SystemExit as e:  # a stop signal, or a store that stays unavailable
            if self.is_exclusive:
                os._exit(EXIT_UNSAVED if e.code == EXIT_UNSAVED else EXIT_STOPPED)
            raise
        if continuation.role in (Role.EXIT, Role.RESTART):
            if continuation.role is Role.RESTART:
                report_exit("no group has finished the script, and this one must load the final checkpoint to do so")
            flush_files()
            # The script's `finally` blocks and `atexit` handlers may save the model too.
            os._exit(EXIT_OK if continuation.role is Role.EXIT else EXIT_FAILED)
        launch_context.has_finished = not continuation.has_next_training
        self._leads = continuation.role is Role.LEAD
        self.is_chosen = self._leads and self.is_exclusive
        was_found_finished = context.step == context.previous_step
        has_next_checkpoint = partial(has_checkpoint, launch_context.training)
        if group.may_train_again and was_found_finished and context.ranks.wait_first(has_next_checkpoint):
            self.muted_output.begin()
            self._until_next_training.enter_context(awaiting_background_work())
        return self._leads

    def finish(self, outcome: str = "done") -> None:
        """Record that this group has reached the end of the script, or an error that the others would repeat."""
        if not self._claims:
            return
        *earlier, claim = self._claims
        if claim.is_held and outcome == "done":
            for each in earlier:  # a group that is still passing through those must not replace the results with theirs
                each.record(outcome)
        if claim.is_held or (self._leads and launch_context.is_between_trainings):
            claim.record(outcome)
        claim.release()

    def on_success(self) -> None:
        """Note that the script has ended without an error. That counts only in the group that writes its results."""
        if self._leads and launch_context.has_finished:
            record_exit()

    def begin_next(self) -> None:
        """Let the waiting groups follow this one into the program's next training."""
        self._until_next_training.close()
        self.muted_output.discard()
        launch_context.has_finished = False
        self.is_chosen = False
        if self._is_stopping:  # the signal came too late to stop the last training
            raise SystemExit(EXIT_STOPPED)
        if self._is_incomplete:  # the next training would take this process's values for the main process's
            report_exit("only the leader has the main process's large values, so this group loads the last checkpoint")
            flush_files()
            os._exit(EXIT_FAILED)
        self.finish("continued")
        launch_context.is_between_trainings = False
        self._leads = False

    def _agree_on_role(self, context: RunContext, group: FinishedGroup) -> Continuation:
        """Have rank 0 wait for the group's role, and return it on all ranks."""

        def wait() -> tuple[str, bool, str]:
            try:
                continuation = self._await_role(context, group)
            except UserError as e:
                return "", False, str(e)
            return continuation.role.name, continuation.has_next_training, ""

        role, has_next_training, error = context.ranks.wait_first(wait)
        if error:
            raise exit_for_error(UnsavedError(error))
        return Continuation(Role[role], has_next_training)

    def _await_role(self, context: RunContext, group: FinishedGroup) -> Continuation:
        in_directory = self._claims[-1]
        in_store = _store_claims(context, group)

        def perform(effect: effects.Effect) -> Any:
            match effect:
                case effects.ReadClock():
                    return effects.Clock(time.monotonic())
                case effects.Sleep(seconds, is_random):
                    time.sleep(seconds * random.SystemRandom().random() if is_random else seconds)
                case effects.Log(text):
                    context.log(text)
                case effects.Inspect(job) | effects.Claim(job):
                    claims = in_store if in_store and job == takeover.SCRIPT_IN_STORE else in_directory
                    return claims.inspect() if isinstance(effect, effects.Inspect) else claims.claim()
                case _:
                    raise AssertionError(effect)
            return None

        continuation = effects.drive(claim_rest_of_script(group), perform)
        if continuation.role is Role.LEAD and launch_context.plan.outputs:
            from outlast.launch.outputs.hooks import on_taking_the_end  # only a run with a store loads its code

            has_other_hosts = not isinstance(launch_context.plan.placement, Local)
            on_taking_the_end(f"g{group.number}.0", context.step, has_other_hosts)
        return continuation


def _store_claims(context: RunContext, group: FinishedGroup) -> "StoreClaims | None":
    """Return a group's access to the claims of its pool, if it is in one."""
    plan = launch_context.plan
    if not group.is_in_pool:
        return None
    from outlast.launch.multinode.pool_end import StoreClaims  # only a run with a store loads its code

    assert plan.outputs and isinstance(plan.placement, SharedStore)
    leader = context.coordinator.final_leader
    is_other = not group.is_leader and leader != group.number  # this host may have got a cut-off leader's number
    return StoreClaims(plan.outputs.store, context.run_dir, plan.placement, group.number, leader if is_other else None)
