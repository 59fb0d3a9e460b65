"""What happens when a run ends, because it is finished, is stopped or has failed. Imports no torch.

The stages are generators without I/O, so the tests' simulator drives the same code as a real run:

1. **Verify.** The groups compare the hashes and digests of their last state in a quorum of the step protocol, and roll
   back if those differ (`core/replication/protocol/divergence.py`).
2. **Save and upload.** `store_last_step`, on every group.
3. **Claim.** `claim_rest_of_script`, on every group of a finished script.
4. **Run the rest of the script,** which is the user's code.
5. **Publish, and choose the exit code.** `end_launch`, in each launcher, once its groups have exited.

Unless checkpoints are disabled, they keep these invariants:

- A launch exits with 0 only if the groups agree on the last step, and its checkpoint and the results are stored.
- A launch exits with 143 only if the store has the last commit, or a group that keeps training does. Without a store,
  the run directory takes its place. `LaunchEnding` also requires the results from before that commit.
- The store is marked as finished last of all.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from outlast.core.lifecycle import effects, takeover
from outlast.core.lifecycle.commit_id import NO_COMMIT, CommitId
from outlast.core.lifecycle.effects import JobState, Stage
from outlast.core.lifecycle.takeover import await_turn
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED, UnsavedError

LAST_TRIES_S = (1, 2, 4, 8, 16, 32)
"""Delays between the attempts to write a run's last checkpoint."""
SILENT_STORE_S = 3.0
"""Seconds for which a stopping group waits for an upload to begin, if it can leave its state to its peers."""
OUTAGE_S = 15.0
"""Seconds for which the last upload may fail to begin, before other groups stop waiting for this one."""
POLL_S = 0.01


# --- Save and upload -------------------------------------------------------------------------------


@dataclass(frozen=True)
class LeavingGroup:
    """A group that has left its training loop.

    Attributes:
        commit: Its last commit.
        is_finished: Whether that has completed the run's last step.
        is_stopping: Whether the group leaves an unfinished run because of a stop signal.
        is_leader: Whether it writes the checkpoints of its run directory.
        was_leader: Whether it has done so until its last commit, and so may have one that isn't uploaded.
        has_checkpoints: Whether the run writes checkpoints.
        is_incomplete: Whether it lacks something of the main process, and so must leave the checkpoint to the leader.
        marks_done: Whether the leader of a finished run writes the end marker.
        run_dir: The run directory, for messages.
        store: The store's address, or "".
    """

    commit: CommitId
    is_finished: bool
    is_stopping: bool
    is_leader: bool
    was_leader: bool = False
    has_checkpoints: bool = True
    is_incomplete: bool = False
    marks_done: bool = True
    run_dir: str = ""
    store: str = ""


@dataclass(frozen=True)
class Departure:
    """How a group has left.

    Attributes:
        relies_on_peers: Whether a stopping group has left the checkpoint or its upload to other groups.
        has_marked_done: Whether this group has marked the run as finished.
    """

    relies_on_peers: bool = False
    has_marked_done: bool = False


def store_last_step(group: LeavingGroup) -> Stage[Departure]:
    """Make sure that a group's last step survives its exit, and then mark a finished run as such.

    Raises:
        UnsavedError: The step's checkpoint can't be written or uploaded in time, and no other group keeps the step.
    """
    is_stored = True
    if group.has_checkpoints:
        is_writer = not group.is_incomplete and ((yield from _save(group)) or group.is_leader or group.was_leader)
        is_uploaded = (yield from _upload(group, is_writer)) if group.store and group.commit.step else True
        is_stored = is_writer and is_uploaded
    marks_done = group.is_finished and group.is_leader and group.marks_done
    has_marked_done = marks_done and (yield effects.MarkDone())
    return Departure(group.is_stopping and not is_stored, has_marked_done)


def _save(group: LeavingGroup) -> Stage[bool]:
    """Wait until the last checkpoint is on disk or isn't needed. Return whether this group has tried to write it."""
    saved = NO_COMMIT
    has_tried = False
    for delay_s in (0, *LAST_TRIES_S, None):
        if (written := (yield effects.AwaitWrite())) is None:
            break
        saved = written
        if saved == group.commit or not group.commit.step:
            return has_tried
        status = yield from await_turn(takeover.LAST_CHECKPOINT, group.is_leader, is_optional=not group.is_leader)
        if status.state is JobState.DONE:
            return has_tried
        if status.state is not JobState.CLAIMED or delay_s is None or not (yield from _sleep_in_time(delay_s)):
            break
        has_tried = True
        yield effects.StartWrite()
    is_superseded = (yield effects.Inspect(takeover.LAST_CHECKPOINT)).state is JobState.DONE
    may_leave = not (group.is_finished and (group.is_leader or has_tried))
    if is_superseded or (may_leave and (yield effects.AskPeers())):
        return has_tried
    source = f"the checkpoint of {_describe_older(saved, group.commit)}" if saved.step else "the beginning"
    raise UnsavedError(
        f"the checkpoint of step {group.commit.step} couldn't be saved before exiting: restart to resume from {source}"
    )


def _sleep_in_time(seconds: float) -> Stage[bool]:
    """Wait for some seconds and return True, or return False as soon as a stop's time is up."""
    clock: effects.Clock = yield effects.ReadClock()
    until = clock.now + seconds
    while clock.now < until and not clock.is_out_of_time:
        yield effects.Sleep(POLL_S)
        clock = yield effects.ReadClock()
    return clock.now >= until


def _upload(group: LeavingGroup, is_writer: bool) -> Stage[bool]:
    """Upload the group's events, and a writer's checkpoint. Return whether that is complete."""
    yield effects.StartUpload(has_checkpoint=is_writer)
    upload, is_out_of_time = yield from _await_upload(group, is_writer)
    if not upload.is_pending:
        return True
    if not is_writer:
        return False
    timeout = "the upload didn't finish before the deadline for exiting" if is_out_of_time else "it doesn't answer"
    text = f"the checkpoint of step {group.commit.step} is in {group.run_dir}, but not in {group.store}: "
    text += upload.error or timeout
    if upload.is_foreign:
        raise UnsavedError(text)
    if group.is_finished:
        raise UnsavedError(f"{text}; repeat the command on this disk to upload it")
    if not any(stored.includes(group.commit) for stored in upload.stored):
        if not (yield effects.AskPeers()):
            newest = _describe_stored(max(upload.stored, default=NO_COMMIT), group.commit)
            raise UnsavedError(f"{text}; {newest}, so repeat the command on this disk")
        yield effects.Log(f"{text}; other groups continue with its state")
    return False


def _await_upload(group: LeavingGroup, is_writer: bool) -> Stage[tuple[effects.UploadStatus, bool]]:
    """Wait for as long as an upload is worth it. Return its last status, and whether a stop's time is up."""
    clock: effects.Clock = yield effects.ReadClock()
    sent_at = clock.now
    while True:
        upload: effects.UploadStatus = yield effects.PollUpload()
        if not upload.is_pending or upload.has_given_up or (upload.error and not is_writer) or clock.is_out_of_time:
            return upload, clock.is_out_of_time
        if upload.is_sending:
            sent_at = clock.now
        silent_s = clock.now - sent_at
        if upload.error or silent_s > OUTAGE_S:
            yield effects.ReportOutage()
        if group.is_stopping and silent_s > SILENT_STORE_S and (not is_writer or (yield effects.AskPeers())):
            return upload, False
        yield effects.Sleep(POLL_S)
        clock = yield effects.ReadClock()


def _describe_stored(stored: CommitId, last: CommitId) -> str:
    if not stored.step:
        return "the store has no checkpoint"
    return f"the store's newest checkpoint is of {_describe_older(stored, last)}"


def _describe_older(saved: CommitId, last: CommitId) -> str:
    """Name a checkpoint's commit by its step, and also by its round if only that tells it from the last commit."""
    return f"an earlier round of step {saved.step}" if saved.step == last.step else f"step {saved.step}"


# --- Claim the rest of the script ------------------------------------------------------------------


@dataclass(frozen=True)
class FinishedGroup:
    """A group whose script has finished a training.

    Attributes:
        number: The group's number.
        is_leader: Whether it has led the end of the run.
        has_weights: Whether it holds the last step. Otherwise the run was finished without it.
        is_exclusive: Whether only one group may run the rest of the script, which doesn't know of other groups.
        is_in_pool: Whether hosts share only a store.
        may_train_again: Whether the script may begin another training.
        has_peers: Whether the launch has other groups.
        is_incomplete: Whether it lacks values of the main process, which only the leader's checkpoints have.
    """

    number: int
    is_leader: bool
    has_weights: bool
    is_exclusive: bool
    is_in_pool: bool = False
    may_train_again: bool = False
    has_peers: bool = True
    is_incomplete: bool = False


class Role(Enum):
    """What a group does about the rest of the script."""

    LEAD = auto()
    """It runs the rest, and writes the results."""
    FOLLOW = auto()
    """It runs the rest, but not as the leader."""
    EXIT = auto()
    """It exits, because another group has run the rest."""
    RESTART = auto()
    """It is needed, but must first load the last checkpoint."""


@dataclass(frozen=True)
class Continuation:
    """A group's role after a training, and whether another group has already begun the script's next training."""

    role: Role
    has_next_training: bool = False


def claim_rest_of_script(group: FinishedGroup) -> Stage[Continuation]:
    """Wait until it is clear what a group does about the rest of the script.

    In a pool, one host is chosen first. Then, if the script must run only once, one group of the run directory is.
    """
    is_leader = group.is_leader
    when_done = Continuation(Role.EXIT if group.is_exclusive else Role.FOLLOW)
    if group.is_in_pool:
        if not group.has_weights:
            return when_done
        status = yield from await_turn(takeover.SCRIPT_IN_STORE, is_leader)
        if status.state is JobState.DONE:
            return when_done
        is_leader = status.holder == group.number
        if is_leader and group.is_incomplete:
            return Continuation(Role.RESTART)
        if is_leader and not group.is_leader:
            yield effects.Log("finishing the run in place of the leader")

    job = takeover.SCRIPT_IN_DIRECTORY
    # A group without the weights must wait, because its exit would end a launch that has more to train.
    if not group.is_exclusive and (group.has_weights or not group.may_train_again):
        has_next_training = group.may_train_again and (yield effects.Inspect(job)).has_next_training
        is_behind = has_next_training and group.has_peers  # which have written newer files
        return Continuation(Role.LEAD if is_leader and not is_behind else Role.FOLLOW, has_next_training)

    if not group.has_weights:  # the groups that have them go first
        job = replace(job, head_start_s=2 * job.head_start_s)
        is_leader = False
    status = yield from await_turn(job, is_leader)
    if status.state is JobState.DONE and not status.has_next_training:
        return when_done
    if not group.has_weights:
        return Continuation(Role.RESTART)
    if status.has_next_training:
        return Continuation(Role.FOLLOW, has_next_training=True)
    if group.is_incomplete:
        return Continuation(Role.RESTART)
    if not is_leader:
        yield effects.Log("taking over the rest of the script from the leader")
    return Continuation(Role.LEAD)


# --- Publish, and choose the exit code -------------------------------------------------------------


@dataclass(frozen=True)
class LaunchResult:
    """The exit code of the launch, and the reason for it."""

    code: int
    reason: str


@dataclass(frozen=True)
class EndMarker:
    """What a launcher knows of a run's `done.json`.

    Attributes:
        step: The step at which the run has ended.
        is_from_this_launch: Whether it was written after the launcher started.
    """

    step: int
    is_from_this_launch: bool


@dataclass(frozen=True)
class LastTraining:
    """What a launcher has observed of the last training that its program has begun.

    Attributes:
        number: Its number within the program, from 1.
        last_step: The step at which it ends, or the highest committed step if that is greater.
        marker: Its end marker, if it has one.
        has_reported_end: Whether a group or the pool has reported that it is finished.
        may_exit_silently: Whether a group can exit with 0 without checking that its run is finished, as a script can
            with `os._exit` or `exec`.
    """

    number: int
    last_step: int
    marker: EndMarker | None
    has_reported_end: bool
    may_exit_silently: bool

    @property
    def is_unfinished(self) -> bool:
        """Whether the training is unfinished even if all groups have exited with 0."""
        if self.marker is None and self.number > 1:
            return True
        if self.has_reported_end or not self.may_exit_silently:
            return False
        if self.marker is None:
            return True
        # An earlier launch's marker is outdated if the run has been extended since.
        return not self.marker.is_from_this_launch and self.marker.step < self.last_step


@dataclass(frozen=True)
class EndedLaunch:
    """What a launcher knows once its groups have exited.

    Attributes:
        cause: Why it began to shut down.
        exits: What the groups' exit codes amount to.
        has_run: Whether the program has called `outlast.run`, as far as that can be known.
        unfinished_training: The number of a training that the program has begun but not finished, or 0.
        disagreement: How the groups' digests of the last step differ, or "".
        failed_in_script: The groups whose script has failed after its training loop.
        last_error: The error with which a group has failed last, or "".
        was_cut_short: Whether the group that leads the code after the training loop hasn't come to its end.
        reached: The last commit that the groups held when they exited, or that the disk has. `NO_COMMIT` without
            checkpoints.
        saved: The newest checkpoint that is known to be in the store, or without one, on disk.
        died: The groups that held committed steps, and ended without storing them or leaving them to others.
        has_store: Whether the run has a store.
        is_only_launcher: Whether no other launcher may be about to store the step.
        copies_outputs: Whether this launcher copies the program's files to the store.
    """

    cause: LaunchResult
    exits: LaunchResult | None = None
    has_run: bool = True
    unfinished_training: int = 0
    disagreement: str = ""
    failed_in_script: Sequence[str] = ()
    last_error: str = ""
    was_cut_short: bool = False
    reached: CommitId = NO_COMMIT
    saved: CommitId = NO_COMMIT
    died: Sequence[str] = ()
    has_store: bool = False
    is_only_launcher: bool = True
    copies_outputs: bool = False


def end_launch(launch: EndedLaunch) -> Stage[LaunchResult]:
    """Store a launch's outputs, mark a finished run as such in the store, and return the launch's result."""
    result = launch.cause
    if result.code == EXIT_STOPPED:
        result = yield from _check_stop(launch)
    if result.code == EXIT_OK:
        result = _check_finish(launch) or result
    is_trained = result.code == EXIT_OK
    if launch.copies_outputs:
        error = yield from store_outputs(is_trained and not (launch.failed_in_script or launch.was_cut_short))
        if error and is_trained:
            return LaunchResult(EXIT_FAILED, "trained, but outputs aren't stored")
    if is_trained and launch.failed_in_script:
        names = ", ".join(launch.failed_in_script)
        error = f" ({launch.last_error})" if launch.last_error else ""
        return LaunchResult(EXIT_FAILED, f"all steps are trained, but {names} failed after the training loop{error}")
    if is_trained and launch.was_cut_short:
        code = EXIT_STOPPED if launch.cause.code == EXIT_STOPPED else EXIT_FAILED
        return LaunchResult(code, "trained, but the code after the training loop was interrupted")
    return result


def store_outputs(is_complete: bool) -> Stage[str]:
    """Copy a host's outputs, and then publish a program that has run to its end. Return why that has failed, or ""."""
    error: str = yield effects.CopyOutputs(is_complete)
    if is_complete and not error:
        error = yield effects.Publish()
    return error


def _check_finish(launch: EndedLaunch) -> LaunchResult | None:
    """Return a failed result if a launch whose groups have exited with 0 isn't finished after all."""
    if not launch.has_run:
        return LaunchResult(EXIT_REFUSED, "the program exited without calling outlast.run")
    if number := launch.unfinished_training:
        training = f"training {number}" if number > 1 else "its run"
        return LaunchResult(EXIT_FAILED, f"a group has ended the program, but {training} is unfinished")
    if launch.disagreement:
        return LaunchResult(EXIT_FAILED, f"the groups ended with different weights: {launch.disagreement}")
    return None


def _check_stop(launch: EndedLaunch) -> Stage[LaunchResult]:
    """Return the result of a stopped launch, which may have finished anyway, or may have lost steps."""
    if launch.exits and launch.exits.code == EXIT_OK:
        return launch.exits
    has_failed = launch.exits is not None and launch.exits.code == EXIT_UNSAVED
    # Groups that stop gracefully check for themselves, but each may count on another one for the upload.
    is_in_doubt = has_failed or bool(launch.died) or (launch.has_store and launch.is_only_launcher)
    saved = launch.saved
    if is_in_doubt and saved < launch.reached and not (yield effects.AskPeers()):
        if launch.has_store:
            saved = max(saved, (yield effects.ListStore()))
        if lost := check_unsaved_steps(launch.reached, saved, launch.died, launch.has_store):
            return lost
    return launch.exits if launch.exits and has_failed else launch.cause


def check_unsaved_steps(
    reached: CommitId, saved: CommitId, died: Sequence[str], has_store: bool = False
) -> LaunchResult | None:
    """Return a failed result if a stop has left steps that no checkpoint holds. See `EndedLaunch` for the arguments."""
    if saved >= reached or not reached.step:  # the first step has no checkpoint before it is complete
        return None
    if saved.step == reached.step:
        steps = f"the updates of round {reached.round} are"
    elif saved.step + 1 == reached.step:
        steps = f"step {reached.step} is"
    else:
        steps = f"steps {saved.step + 1}-{reached.step} are"
    cause = f"{', '.join(died)} exited before writing a checkpoint" if died else "no checkpoint could be written"
    if not has_store:
        return LaunchResult(EXIT_UNSAVED, f"stopped, and {steps} lost: {cause}")
    return LaunchResult(EXIT_UNSAVED, f"stopped, but {steps} not stored: {_describe_stored(saved, reached)}")
