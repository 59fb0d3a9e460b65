"""Performs the effects of `ending.store_last_step` on a run's checkpoints. All ranks of a group do so together."""

import random
import time
from collections.abc import Callable
from dataclasses import asdict
from functools import cache
from typing import Any

from outlast.core.checkpoint.manager import CheckpointManager, StateSnapshot
from outlast.core.events import last_commit
from outlast.core.lifecycle import effects
from outlast.core.lifecycle.commit_id import CommitId
from outlast.core.lifecycle.effects import JobState, JobStatus, UploadStatus
from outlast.core.run_dir import checkpoint_files
from outlast.utils.files.atomic_fs import has_unfinished_write, writer_progress

STALLED_S = 120.0
"""Seconds without progress after which another group's checkpoint writer is considered dead."""


class LastCheckpoint:
    """Observes, writes and uploads the checkpoint of the step with which a group leaves.

    Args:
        checkpoints: The run's checkpoints.
        commit: The group's last commit.
        is_leader: Whether this group writes the checkpoints of its run directory.
        get_state: Returns the state to save.
        is_out_of_time: Returns whether the grace period of a stop is over on this rank.
        relies_on_peers: Returns on rank 0 whether this group may exit without storing the step.
        mark_done: Writes the end marker, and returns whether this group was the first.
    """

    def __init__(
        self,
        checkpoints: CheckpointManager,
        commit: CommitId,
        is_leader: bool,
        get_state: Callable[[], StateSnapshot],
        is_out_of_time: Callable[[], bool],
        relies_on_peers: Callable[[], bool],
        mark_done: Callable[[], bool],
    ) -> None:
        self._checkpoints = checkpoints
        self._ranks = checkpoints.ranks
        self._step = commit.step
        self._get_state = get_state
        self._is_out_of_time = is_out_of_time
        self._mark_done = mark_done
        self._relies_on_peers = cache(relies_on_peers)
        self._writers = _OtherWriters(checkpoints, commit, is_leader)
        self._has_claimed = False

    def perform(self, effect: effects.Effect) -> Any:
        """Perform an effect, and return its result."""
        checkpoints = self._checkpoints
        ranks = self._ranks
        match effect:
            case effects.ReadClock():
                clocks, are_late = zip(*ranks.all([time.monotonic(), self._is_out_of_time()]), strict=True)
                return effects.Clock(clocks[0], any(are_late))
            case effects.Sleep(seconds, is_random):
                time.sleep(seconds * random.SystemRandom().random() if is_random else seconds)
            case effects.Log(text):
                checkpoints.log(text)
            case effects.Inspect():
                state = JobState[ranks.first(self._writers.observe().name if ranks.rank == 0 else "")]
                return JobStatus(JobState.CLAIMED if self._has_claimed and state is not JobState.DONE else state)
            case effects.Claim():
                self._has_claimed = True  # no lock is needed, because two groups would write the same checkpoint
                checkpoints.set_leader(self._step, True)
            case effects.AskPeers():
                return ranks.first(self._relies_on_peers())
            case effects.AwaitWrite():
                return checkpoints.schedule.last_saved if checkpoints.await_write(self._is_out_of_time) else None
            case effects.StartWrite():
                self._has_claimed = False
                checkpoints.start_write(self._step, self._get_state, is_last=True)
            case effects.StartUpload(has_checkpoint):
                if checkpoints.store:
                    checkpoints.store.expedite("checkpoints" if has_checkpoint else "events")
            case effects.PollUpload():
                fields = ranks.first(asdict(self._upload_status()))
                return UploadStatus(**{**fields, "stored": tuple(map(CommitId._make, fields["stored"]))})
            case effects.ReportOutage():
                checkpoints.peers().on_store_outage()
            case effects.MarkDone():
                return self._mark_done()
            case _:
                raise AssertionError(effect)
        return None

    def _upload_status(self) -> UploadStatus:
        if not (store := self._checkpoints.store):  # only rank 0 uploads
            return UploadStatus(is_pending=False)
        return UploadStatus(
            is_pending=store.poll(),
            is_sending=bool(store.in_use),
            error=store.error,
            has_given_up=store.retries_exhausted,
            is_foreign=store.is_foreign,
            stored=tuple(store.stored),
        )


class _OtherWriters:
    """Watches a run directory for other groups that write a step's checkpoint, or that train beyond the step."""

    def __init__(self, checkpoints: CheckpointManager, commit: CommitId, is_leader: bool) -> None:
        self._loader = checkpoints.loader
        self._run_dir = checkpoints.run_dir
        self._commit = commit
        self._step = commit.step
        self._is_leader = is_leader
        self._has_begun = False
        self._committed: int | None = None
        self._progress = 0
        self._progressed_at = time.monotonic()

    def observe(self) -> JobState:
        """Return the state of the step's checkpoint."""
        committed = last_commit(self._run_dir)
        if self._committed is None:  # an earlier incarnation may have got further than this one
            self._committed = max(self._step, committed)
        if (progress := writer_progress(checkpoint_files.checkpoints_dir(self._run_dir))) != self._progress:
            self._progressed_at = time.monotonic()
            self._progress = progress
        self._has_begun |= has_unfinished_write(checkpoint_files.checkpoint_path(self._run_dir, self._step))
        steps = checkpoint_files.checkpoint_steps(self._run_dir)
        if committed > self._committed or any(map(self._has_commit, steps)):
            return JobState.DONE
        is_writing = progress > 0 and time.monotonic() - self._progressed_at < STALLED_S
        if is_writing and (self._has_begun or self._is_leader):
            return JobState.HELD
        return JobState.ABANDONED if self._has_begun else JobState.OPEN

    def _has_commit(self, step: int) -> bool:
        """Return whether a step's checkpoint is on disk, and holds the group's last commit or a later one."""
        if step < self._step or not self._loader.is_on_disk(step):
            return False
        is_ambiguous = step == self._step and self._commit.round > 0
        return not is_ambiguous or checkpoint_files.read_commit_id(self._run_dir, step) >= self._commit
