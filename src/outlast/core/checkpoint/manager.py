"""The checkpoint manager, which connects a run's checkpoint schedule, its loader, its writer and its store.

All ranks of a group call the same methods at the same steps, and learn a write's outcome together, at a step boundary.
The end of a run is in `outlast.core.lifecycle`.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol, Unpack

from torch import Tensor

from outlast.config import Settings
from outlast.core.checkpoint.completeness import CompletenessCheck
from outlast.core.checkpoint.interim import CheckpointCost, InterimSchedule
from outlast.core.checkpoint.loader import CheckpointLoader
from outlast.core.checkpoint.resume import ResumeRequest
from outlast.core.checkpoint.schedule import CheckpointSchedule
from outlast.core.checkpoint.state_dict import SavedCheckpoint, StoredState
from outlast.core.checkpoint.suspect_log import SuspectLog
from outlast.core.checkpoint.writer import CheckpointWriter, WriterThread, free_bytes
from outlast.core.events import EventLog, kinds, last_commit, rollback_log
from outlast.core.launcher import Launcher
from outlast.core.parallel import Ranks
from outlast.core.run_dir import checkpoint_files, incomplete, rollback
from outlast.errors import UnsavedError
from outlast.utils.background import run_briefly
from outlast.utils.files.atomic_fs import staging_dir
from outlast.utils.processes.stop_token import StopToken

MAX_POSTPONED_S = 60.0
"""Seconds for which a checkpoint waits for heals to free the host buffer, before it allocates a second one."""

StateSnapshot = tuple[Mapping[str, Tensor], Mapping[str, Any]]
"""Named tensors and their JSON metadata."""


class CheckpointPeers(Protocol):
    """How the other groups affect this group's checkpoints. `Coordinator` implements it."""

    awaits_verification: bool
    """Whether a due checkpoint must wait until the other groups have verified the state."""
    hash_s: float
    """Seconds that hashing the state for them adds to a checkpoint's pause."""

    def is_serving_state(self) -> bool:
        """Return whether a peer still needs a copy of the state that this rank holds."""
        ...

    def on_store_outage(self) -> None:
        """Note that the last upload waits for a store that fails or doesn't answer."""
        ...


class CheckpointManager:
    """Writes and loads a run's checkpoints on one rank.

    Args:
        config: Returns the run's settings, which change if the run ends early.
        launcher: Describes this process's launcher.
        interval: Steps between checkpoints.
        events: This rank's event log.
        ranks: The ranks of this group.
        log: Prints a console line, once per group.
        peers: Returns this group's connection to the others.
        on_saved: Called on rank 0 after this group has written a checkpoint.

    Attributes:
        store: The run's store. Only rank 0 has it.
    """

    def __init__(
        self,
        config: Callable[[], Settings],
        launcher: Launcher,
        interval: int,
        events: EventLog,
        ranks: Ranks,
        log: Callable[[str], None],
        peers: Callable[[], CheckpointPeers],
        on_saved: Callable[[], None],
    ) -> None:
        self._config = config
        self._on_saved = on_saved
        self._files = launcher.files
        self.peers = peers
        self.settings = config().checkpoint
        self.run_dir = Path(config().job.run_dir)
        self.events = events
        self.ranks = ranks
        self.log = log
        damaged = set[int]()
        self.store = None
        if self.settings.store and ranks.rank == 0:
            from outlast.core.checkpoint.sync.store_sync import StoreSync  # only a run with a store loads its code

            self.store = StoreSync(config(), launcher, damaged, self.emit_event, log, lambda: events.is_closed)
        self.schedule = CheckpointSchedule(interval)
        self.interim = InterimSchedule(self.run_dir, self.settings, interval, log)
        self.loader = CheckpointLoader(self.run_dir, ranks, self.store, damaged, self.emit_event, log)
        self.writer = CheckpointWriter(ranks, damaged, self.store.in_use if self.store else set(), self._on_written)
        self.suspects = SuspectLog(self.run_dir, events, log)
        self.completeness = CompletenessCheck(self._newest_complete_step, log)
        self._postponed_at: float | None = None
        """Since when a due checkpoint has been waiting for a peer that heals."""
        self._is_postponed = False

    @property
    def interval(self) -> int:
        """Steps between the checkpoints by step."""
        return self.schedule.interval

    @property
    def saved_step(self) -> int:
        """Step of the newest checkpoint on disk that this group knows of. Accurate while the group is the leader."""
        return self.schedule.last_saved.step

    @property
    def cost(self) -> CheckpointCost:
        """What this group's last checkpoint took. Only rank 0 knows of the upload."""
        writer = self.writer
        upload_s = self.store.upload_s if self.store else 0.0
        pause_s = writer.pause_s and writer.pause_s + self.peers().hash_s
        return CheckpointCost(writer.num_bytes, pause_s, writer.write_s, upload_s, writer.capture_s)

    def use_only_interval(self, interval: int) -> None:
        """Write checkpoints at another interval than the program has chosen, and no interim ones."""
        self.schedule = replace(self.schedule, interval=interval)
        self.interim.interval_s = 0.0

    def resume(
        self,
        request: ResumeRequest,
        load: Callable[[StoredState], None],
        stop: StopToken,
        has_live_peers: Callable[[], bool],
    ) -> SavedCheckpoint | None:
        """Load the newest intact checkpoint, and begin the schedule there. See `CheckpointLoader.resume`."""
        saved = self.loader.resume(request, load, stop, has_live_peers)
        self.interim.begin(saved.step if saved else 0)
        return saved

    def check_disk_space(self, state: Mapping[str, Tensor]) -> None:
        """Check before the first step that the disk has space for a checkpoint.

        A group that rejoins a fault-tolerant run in progress isn't rejected, because space may be freed meanwhile.

        Raises:
            UnsavedError: There isn't enough free space.
        """
        if not self.settings.enable:
            return
        free = free_bytes(self.run_dir)
        size = self.writer.estimate_size(state)
        begun = self._config().fault_tolerance.enable and last_commit(self.run_dir) > 0
        if self.ranks.first(free < size and not begun):
            raise UnsavedError(
                f"a checkpoint takes {size / 1e9:.3g} GB, but the disk of {self.run_dir} has {free / 1e9:.3g} GB free: "
                "free disk space, choose another --job.run_dir, or disable checkpoints (--checkpoint.enable=false)"
            )

    def record_rollback(self, rolled_back: rollback_log.Rollback) -> None:
        """Log a rollback in the run directory and the remote store, and discard the checkpoints it invalidates."""
        if self.ranks.rank:
            return
        rollback_log.append(self.run_dir, rolled_back)
        rollback.discard(self.run_dir)
        ends_process = rolled_back.t or not rollback_log.is_host_key(rolled_back.machine)  # else an upload follows
        if self.store and ends_process:
            self.store.log_rollbacks()

    def upload_losses(self) -> None:
        """Have the losses by which a resume is verified uploaded now, because they have changed."""
        if self.store:
            self.store.schedule_upload("events")

    def is_due(self, step: int) -> bool:
        """Return whether a checkpoint is due at this step: by step, by time, or because an earlier one was missed.

        Only the leader knows of the latter two. It hashes its state then, which tells its peers to do so too.
        """
        is_owed = self.schedule.is_owed(step) and not self.writer.running and not self._is_postponed
        return is_owed or step % self.interval == 0

    def maybe_save(
        self, step: int, is_leader: bool, get_state: Callable[[], StateSnapshot], verified: bool = False
    ) -> None:
        """Collect the previous write's result, and start a checkpoint if one is due. Call this at each step boundary.

        A checkpoint that falls due during another write is postponed, and training waits for neither. It is also
        postponed while a peer downloads the state; see `_waits_for_heal`.

        Args:
            step: The number of committed steps.
            is_leader: Whether this group currently writes the run's checkpoints.
            get_state: Returns the state to save.
            verified: Whether the other groups have confirmed this step's state; see `CheckpointPeers`.

        Raises:
            UnsavedError: Writes have been failing for too many steps.
        """
        is_last = step == self._config().total_steps
        self._collect_write(step, is_last)
        self.set_leader(step, is_leader)
        if self.store:
            self.store.poll()
        self._check_interim(step)
        if not is_leader:
            return
        is_due = (is_last or self.schedule.is_owed(step)) and not self.writer.running and step != self.saved_step
        self._is_postponed = is_due and not is_last and self._waits_for_heal()
        if is_due and not self._is_postponed and (verified or not self.peers().awaits_verification):
            self.start_write(step, get_state, is_interim=not is_last and step < self.schedule.next_step)
        self._check_unsaved(step)

    def _collect_write(self, step: int, is_last: bool) -> None:
        """Finish a write that has ended. If a checkpoint by step is due, wait for one that must not postpone it.

        That is an interim checkpoint, and any with `checkpoint.keep_best`, whose steps alone have a validation loss.
        """
        if not (write := self.writer.running):
            return
        if self.settings.keep_best:
            must_wait = is_last or step >= self.schedule.next_step
        else:
            must_wait = checkpoint_files.INTERIM in write.metadata and (is_last or step == self.schedule.next_step)
        if must_wait:
            write.wait_while_progressing()
        if not self.ranks.any(write.is_alive()):
            self._finish_write()

    def _check_interim(self, step: int) -> None:
        """Decide on the leader's rank 0, once per step, whether an interim checkpoint is due."""
        schedule = self.schedule
        if not self.interim.advance(step) or not schedule.is_leader or self.writer.running or schedule.failures:
            return
        is_due = self.ranks.rank == 0 and self.interim.is_due(
            self.cost,
            self.saved_step,
            next_step=min(schedule.next_step, self._config().total_steps),
            is_uploading=bool(self.store and self.store.in_use),
            awaits_verification=self.peers().awaits_verification,
        )
        if self.ranks.first(is_due):
            self.schedule = replace(schedule, interim_step=step)

    def _check_unsaved(self, step: int) -> None:
        limit = self.settings.max_unsaved_steps or 10 * self.interval
        unsaved = step - self.saved_step
        if self.schedule.failures and unsaved >= limit:
            source = f"the checkpoint of step {self.saved_step}" if self.saved_step else "the beginning"
            raise UnsavedError(
                f"no checkpoint could be written for {unsaved} steps (checkpoint.max_unsaved_steps allows {limit}): "
                f"free up space in {checkpoint_files.checkpoints_dir(self.run_dir)} and restart to resume from {source}"
            )

    def _waits_for_heal(self) -> bool:
        """Return whether to postpone a due checkpoint, whose copy of the state would be this rank's second.

        That is not worth it for a small state, and never lasts longer than `MAX_POSTPONED_S`.
        """
        if self.settings.async_mode != "async":
            return False
        is_serving = not self.writer.buffer.is_small and self.peers().is_serving_state()
        now = time.monotonic()
        if self._postponed_at is None:
            self._postponed_at = now
        return not self.settings.keep_best and self.ranks.any(is_serving and now - self._postponed_at < MAX_POSTPONED_S)

    @contextmanager
    def final_save_pending(self, step: int) -> Iterator[None]:
        """Signal to other replica groups, within this context, that a final checkpoint is coming, so that they wait.

        The context covers the final evaluation, which may take long.
        """
        with ExitStack() as stack:
            if self.ranks.rank == 0:
                with suppress(OSError):  # the checkpoint write will report an unwritable disk
                    stack.enter_context(staging_dir(checkpoint_files.checkpoint_path(self.run_dir, step)))
            yield

    def set_leader(self, step: int, is_leader: bool) -> None:
        """Record whether this replica group is the one that writes the checkpoints of its run directory."""
        if is_leader and not self.schedule.is_leader:
            steps = checkpoint_files.checkpoint_steps(self.run_dir)
            saved_step = next((s for s in steps if s <= step and self.loader.is_on_disk(s)), 0)
            self.schedule = self.schedule.taken_over(self.ranks.first(saved_step))
            self._postponed_at = None
            self.completeness.begin(step)
            if self.store:
                self.store.schedule_upload()
        elif self.schedule.is_leader and not is_leader:
            self.schedule = replace(self.schedule, is_leader=False)

    def start_write(
        self, step: int, get_state: Callable[[], StateSnapshot], is_last: bool = False, is_interim: bool = False
    ) -> None:
        """Start writing a step's checkpoint. See `CheckpointWriter.start` for `is_last`."""

        def get_checkpoint() -> StateSnapshot:
            state, metadata = get_state()
            metadata = {**self.suspects.carried_metadata(step), **metadata}
            metadata |= self.completeness.on_capture(step, metadata, is_finished=step >= self._config().total_steps)
            if is_interim or incomplete.NON_FINITE in metadata:  # which then displaces no checkpoint by step
                metadata[checkpoint_files.INTERIM] = True
            if self.loader.rollbacks:
                metadata["barred"] = {**self.loader.rollbacks, **metadata.get("barred", {})}
            return state, metadata

        self.loader.release_copy()
        self.interim.started_at = time.monotonic()
        self.schedule = self.schedule.started(step)
        self._postponed_at = None
        if self._files:
            self._files.on_capture(self.ranks, step, step >= self._config().total_steps)
        if self.store:
            self.store.on_capture(step)
        self.writer.start(self._config(), step, get_checkpoint, is_last)
        if not is_last and self.settings.async_mode != "async":
            self._finish_write()

    def _newest_complete_step(self) -> int:
        """Return the step of the newest checkpoint that lacks no value, or 0. All ranks call this together."""
        step = 0
        if self.ranks.rank == 0:
            local = checkpoint_files.usable_checkpoints(self.run_dir, self.loader.damaged)
            # A group that has taken over from another host lacks the earlier checkpoints on its disk.
            step = max(incomplete.newest_complete_step(local) or 0, self.store.complete_step if self.store else 0)
        return self.ranks.first(step)

    def save_now(self, step: int, get_state: Callable[[], StateSnapshot]) -> None:
        """Start a step's checkpoint, which isn't due, once the running write has ended."""
        if self.settings.enable and self.await_write(lambda: False) and step != self.saved_step:
            self.start_write(step, get_state, is_interim=True)

    def request_now(self, step: int) -> None:
        """Make `maybe_save` start an interim checkpoint at this very step, if the run has such checkpoints."""
        if self.interim.interval_s:
            self.await_write(lambda: False)
            self.interim.request(step)

    def await_write(self, is_out_of_time: Callable[[], bool]) -> bool:
        """Wait for the running write, if any. Return False if a rank's time is up first, or its write has stalled."""
        if write := self.writer.running:
            while self.ranks.any(write.is_alive()):
                if self.ranks.any(is_out_of_time() or write.has_stalled()):
                    return False
                time.sleep(0.01)
            self._finish_write()
        return True

    def await_stored(self, timeout_s: float) -> None:
        """Wait until the last checkpoint is written and uploaded, before this rank fails. It uses no collective."""
        if not self.schedule.is_leader:  # this process has made no step
            return
        deadline = time.monotonic() + timeout_s
        write = self.writer.running
        if write and write.is_alive():
            write.join(timeout_s)
        step = write.step if write and not write.error else self.saved_step
        while step and self.settings.store and self._is_uploading(step) and time.monotonic() < deadline:
            time.sleep(0.05 if self.store else 1.0)

    def _is_uploading(self, step: int) -> bool:
        """Return whether a step's checkpoint is on its way to a store that works.

        Ranks other than 0 ask the store itself. They must wait too, because a rank's failure ends the whole group.
        """
        if self.store:
            return self.store.poll() and not self.store.error
        from outlast.core.store.checkpoint_store import CheckpointStore  # only a run with a store loads its code

        stored = run_briefly(CheckpointStore(self.settings.store).newest_commit)
        return stored is not None and stored.step < step

    def _on_written(self, write: WriterThread) -> None:
        """Log a complete checkpoint and wake the uploader. The thread that has written it calls this."""
        held_s = write.blocked_s + (0.0 if write.is_alive() else write.duration_s)
        fields = kinds.CheckpointFields(bytes=write.num_bytes, seconds=write.duration_s, held=round(held_s, 6))
        if self.completeness.problem:
            fields["why"] = self.completeness.problem
        if incomplete.NON_FINITE in write.metadata:
            fields["last_finite_step"] = write.metadata[incomplete.NON_FINITE]
        self.emit_event("save", write.step, **fields)
        if self._files:
            self._files.on_saved()
        if self.store:
            self.store.schedule_upload()

    def _finish_write(self) -> None:
        """Update the schedule with the outcome of a write that has ended on all ranks."""
        commit, why = self.writer.collect()
        if not why:
            self.schedule = self.schedule.saved(commit)
            if self.ranks.rank == 0:
                self._on_saved()
            return
        step = commit.step
        self.schedule = self.schedule.failed(step)
        newest = f"the newest is from step {self.saved_step}" if self.saved_step else "there is none yet"
        self.log(
            f"the checkpoint of step {step} FAILED, {newest}; retrying at step {self.schedule.next_step} or at the end "
            f"of the run. Cause: {why}"
        )
        self.emit_event("fail", step, why=why)

    def emit_event(self, action: kinds.CheckpointAction, step: int, **fields: Unpack[kinds.CheckpointFields]) -> None:
        """Log a `checkpoint` event for an action, such as "save" or "load", on a step's checkpoint."""
        fields = {"path": str(checkpoint_files.checkpoint_path(self.run_dir, step)), **fields}
        self.events.emit("checkpoint", action=action, step=step, **fields)
