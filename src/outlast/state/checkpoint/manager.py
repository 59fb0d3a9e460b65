"""The checkpoint manager, which schedules, stages, writes and loads a run's checkpoints.

All ranks of a group call the same methods at the same steps. Background writes use a separate process group, so that
they never interleave with the collectives of training. All ranks learn a write's outcome together, at a step boundary.
"""

import random
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException

from outlast.config import Settings
from outlast.errors import DataError, StorageError, UnsavedError, UserError
from outlast.events import EventLog, last_commit, rollback_log, seconds_since
from outlast.parallel import Ranks
from outlast.state.checkpoint.host_buffer import HostBuffer
from outlast.state.checkpoint.interim import CheckpointCost, InterimSchedule
from outlast.state.checkpoint.resume import ResumeRequest
from outlast.state.checkpoint.state_dict import SavedCheckpoint, StoredState
from outlast.state.checkpoint.suspect_log import SuspectLog
from outlast.state.checkpoint.tensor_files import CheckpointTensors
from outlast.state.checkpoint.writer import WriterThread, error_message, free_bytes
from outlast.state.storage import checkpoint_files, rollback
from outlast.state.storage.run_identity import describe_changes
from outlast.utils.atomic_fs import has_unfinished_write, staging_dir, writer_progress
from outlast.utils.stop_token import StopToken

LAST_TRIES_S = (1, 2, 4, 8, 16, 32)
"""Delays between attempts to write a run's final checkpoint."""
HEAD_START_S = 2.0
"""Seconds that the other replica groups wait for the leader group to start the final checkpoint before exiting."""
SILENT_STORE_S = 3.0
"""Seconds for which a stopping group waits for an upload to begin, if it can leave its state to its peers."""
OUTAGE_S = 15.0
"""Seconds for which the final upload may fail to begin, before other groups stop waiting for this one."""
STALLED_S = 120.0
"""Seconds without progress after which another group's checkpoint writer is considered dead."""
MAX_POSTPONED_S = 60.0
"""Seconds for which a checkpoint waits for heals to free the host buffer, before it allocates a second one."""

StateSnapshot = tuple[Mapping[str, Tensor], Mapping[str, Any]]
"""Named tensors and their JSON metadata."""


def passes_multiple(before: int, step: int, every: int) -> bool:
    """Return whether the steps in `(before, step]` include a multiple of `every`. Always false if `every` is 0."""
    return every > 0 and step // every > before // every


class _UnreadableError(Exception):
    """Raised on all ranks of a group when any of them can't read a checkpoint's files."""


class CheckpointManager:
    """Writes and loads a run's checkpoints on one rank.

    Args:
        config: The run's settings.
        interval: Steps between checkpoints.
        events: This rank's event log.
        ranks: The ranks of this group.
        log: Prints a console line, once per group.
        uses_flags: Whether the run is configured by outlast's command-line flags rather than by a user's script.
        on_saved: Called on rank 0 after this group has written a checkpoint.
    """

    def __init__(
        self,
        config: Settings,
        interval: int,
        events: EventLog,
        ranks: Ranks,
        log: Callable[[str], None],
        uses_flags: bool = True,
        on_saved: Callable[[], None] = lambda: None,
    ) -> None:
        self.interval, self._uses_flags, self._on_saved = interval, uses_flags, on_saved
        self.hash_s = 0.0
        """Seconds that hashing the state for the other groups adds to a checkpoint's pause."""
        self.config, self.settings = config, config.checkpoint
        self.run_dir = Path(config.job.run_dir)
        self.events, self.ranks, self.log = events, ranks, log
        self.interim = InterimSchedule(self.run_dir, self.settings, interval, log)
        self.durable = 0
        """Step of the newest checkpoint on disk that this group knows of. Accurate while the group is the leader."""
        self.rollbacks: dict[str, int] = {}
        """The step of each rollback that was known when the state was loaded, by key; see `events.rollback_log`."""
        self.suspects = SuspectLog(self.run_dir, events, log)
        self.is_read_only = False
        """Whether this process never writes a checkpoint, so that it needs no disk space."""
        self.awaits_peers = False
        """Whether a due checkpoint must wait until the other groups have verified the state."""
        self.buffer = HostBuffer(ranks.device)
        """The memory for this rank's one copy of its state, which heals use too."""
        self.is_serving_state: Callable[[], bool] = lambda: False
        """Returns whether a peer still needs a copy of the state that this rank holds."""
        self.on_store_outage: Callable[[], None] = lambda: None
        """Called on rank 0 while the final upload waits for a store that fails or doesn't answer."""
        self._postponed_at: float | None = None
        """Since when a due checkpoint has been waiting for such a peer."""
        self._damaged: set[int] = set()
        self._received = ExitStack()
        """Holds this host's copy of a checkpoint that it lacks, until that is loaded."""
        self._next_due = self._interim_due = 0
        """The step of the next checkpoint by step, and the last step at which an interim one was due."""
        self._cost = CheckpointCost()
        self._failures = 0
        """The number of consecutive failed writes."""
        self._is_leader = self._is_postponed = False
        self._left_at = 0
        """The step at which `finish` has left the final checkpoint or its upload undone."""
        self._write: WriterThread | None = None
        # Created now: this needs torchrun's store, which may be gone by the first checkpoint.
        self._writer_ranks = ranks.apart()
        self._store = None
        if self.settings.store and ranks.rank == 0:
            from outlast.state.checkpoint.store_sync import StoreSync  # only a run with a store loads its code

            self._store = StoreSync(config, self._damaged, self.emit_event, log, lambda: events.is_closed)

    def resume(
        self,
        fingerprint: Mapping[str, Any],
        load: Callable[[StoredState], None],
        stop: StopToken,
        has_live_peers: Callable[[], bool],
    ) -> SavedCheckpoint | None:
        """Load the newest intact checkpoint, if there is one.

        Args:
            fingerprint: The fingerprint of the run being started.
            load: Loads the state.
            stop: Cancels the wait for a download.
            has_live_peers: Returns whether other groups can provide the state, which saves a download.

        Returns:
            The loaded checkpoint, whose metadata includes the allowed setting changes, or None.

        Raises:
            UserError: The checkpoint's fingerprint doesn't match.
            StorageError: The checkpoint can't be read.
        """
        request = ResumeRequest(self.config, fingerprint, self._uses_flags, self.events, self.log)

        def on_rank_zero(call: Callable[[], None]) -> None:
            self.ranks.have_first(
                call, lambda: stop.requested, f"the newest checkpoint in {self.settings.store or self.run_dir}"
            )

        on_rank_zero(lambda: request.prepare(self._store, has_live_peers))
        self.rollbacks = self.ranks.first({u.machine: u.step for u in rollback_log.read_all(self.run_dir)})
        marker = checkpoint_files.done_marker(self.run_dir)  # before the listing: other groups may be about to finish
        with self._received:
            saved = self._load_newest(request, load)
        if saved and not self.is_read_only:
            self.suspects.on_resume(saved.meta, self.rollbacks, self.config.fault_tolerance.enable)
        if self.settings.store:
            on_rank_zero(lambda: self._store.claim() if self._store else None)
        # Without checkpoints, a group that restarts late must not undo the end that its peers have reached.
        may_reopen = self.settings.enable or not self.config.fault_tolerance.enable
        if marker and may_reopen and marker.get("step") != (saved.step if saved else 0) and self.ranks.rank == 0:
            checkpoint_files.unmark_done(self.run_dir)
            self.log(
                "reopening the run: it is marked as finished, but its final checkpoint, of step "
                f"{marker.get('step')}, is missing or superseded"
            )
        self.interim.begin(saved.step if saved else 0)
        return saved

    def _load_newest(self, request: ResumeRequest, load: Callable[[StoredState], None]) -> SavedCheckpoint | None:
        started, saved = time.perf_counter(), self.newest()
        if saved is None:
            return None
        step, steps = saved.step, self.config.total_steps
        if step > steps:
            raise UserError(f"checkpoint {saved.path} is past training.steps = {steps}: set it to at least {step}")
        changed = request.changes(saved.meta, saved.path)
        if changed:
            saved.meta["changes"] += [[step, key, *values] for key, values in changed.items()]
        if not self._load(saved, load):
            if again := self._load_newest(request, load):
                return again
            raise StorageError(
                f"checkpoint {saved.path} was removed while it was being read, and no other is left: restore it, or "
                "restart to train from the beginning"
            )
        self.emit_event("load", step, seconds=seconds_since(started))
        text, saved_ranks = f"resumed from step {step}, {saved.path}", saved.meta["ranks"]
        if self._uses_flags and saved_ranks != self.ranks.size:  # scripts use one rank per microbatch
            text += (
                f"; groups had {saved_ranks} ranks when it was saved, so training continues with the same samples but "
                "different rounding"
            )
        self.log(text)
        if changed:
            self.events.emit("change", step=step, changes=changed)
            self.log(f"changed settings: {describe_changes(changed)}")
        return saved

    def check_disk_space(self, state: Mapping[str, Tensor]) -> None:
        """Check before the first step that the disk has space for a checkpoint.

        A group that rejoins a fault-tolerant run in progress isn't rejected, because space may be freed meanwhile.

        Raises:
            UnsavedError: There isn't enough free space.
        """
        if self.is_read_only or not self.settings.enable:
            return
        free = free_bytes(self.run_dir)
        size = sum(t.numel() * t.itemsize for t in state.values())
        self._cost = replace(self._cost, num_bytes=size)
        begun = self.config.fault_tolerance.enable and last_commit(self.run_dir) > 0
        if self.ranks.first(free < size and not begun):
            raise UnsavedError(
                f"a checkpoint takes {size / 1e9:.3g} GB, but the disk of {self.run_dir} has {free / 1e9:.3g} GB free: "
                "free disk space, choose another --job.run_dir, or disable checkpoints (--checkpoint.enable=false)"
            )

    def _load(self, saved: SavedCheckpoint, load: Callable[[StoredState], None]) -> bool:
        """Load a checkpoint on all ranks. Return False if another replica group deleted it during the load."""

        def on_all_ranks(read: Callable[..., Any], *args: Any) -> Any:
            result, error = None, ""
            try:
                result = read(*args)
            except (OSError, CheckpointException) as e:
                error = error_message(e)
            except DataError:
                if saved.path.exists():
                    raise
                error = "it was removed"
            if error := self.ranks.error(error):
                raise _UnreadableError(error)
            return result

        layout, read_into = partial(on_all_ranks, saved.layout), partial(on_all_ranks, saved.read_into)
        try:
            load(StoredState(str(saved.path), saved.meta, layout, read_into))
        except _UnreadableError as e:
            if self.ranks.first(saved.path.exists()):
                raise StorageError(
                    f"checkpoint {saved.path} can't be read: {e}; check the disk and the file permissions, then restart"
                ) from None
            return False
        return True

    def newest(self) -> SavedCheckpoint | None:
        """Return the newest intact checkpoint that wasn't rolled back, and log the ones that are skipped.

        All ranks call this together, and each hashes its share of the files.
        """
        for step in self.ranks.first(checkpoint_files.checkpoint_steps(self.run_dir)):
            self._received.close()
            source, error = self.run_dir, ""
            if self.ranks.size > 1:
                from outlast.state.checkpoint.between_hosts import local_copy

                source, error = local_copy(self.ranks, self.run_dir, step, self._received)
            if error := self.ranks.error(error):
                raise StorageError(f"the checkpoint of step {step} can't be sent to this group's hosts: {error}")
            local_problems = checkpoint_files.find_corruption(source, step, (self.ranks.rank, self.ranks.size))
            found = "; ".join(sorted({problem for problems in self.ranks.all(local_problems) for problem in problems}))
            if not found:
                if not self.ranks.first(checkpoint_files.is_rolled_back(self.run_dir, step)):
                    return SavedCheckpoint.read(source, step)
                self.log(f"skipping the checkpoint of step {step}, which was rolled back")
                self._damaged.add(step)
                continue
            if not self.ranks.first(checkpoint_files.checkpoint_path(self.run_dir, step).exists()):
                return self.newest()  # pruned since the directory was listed
            self._damaged.add(step)
            self.log(f"skipping the damaged checkpoint of step {step}: {found}")
            self.emit_event("skip", step, why=found)
        return None

    def record_rollback(self, rolled_back: rollback_log.Rollback) -> None:
        """Log a rollback in the run directory and the remote store, and discard the checkpoints it invalidates."""
        if self.ranks.rank:
            return
        rollback_log.append(self.run_dir, rolled_back)
        rollback.discard(self.run_dir)
        ends_process = rolled_back.t or not rollback_log.is_host_key(rolled_back.machine)  # else an upload follows
        if self._store and ends_process:
            self._store.log_rollbacks()

    @property
    def stored_step(self) -> int:
        """Step of the newest checkpoint that was last seen in the store, or 0. Only rank 0 knows it."""
        return self._store.newest_step if self._store else 0

    def newer_step(self, step: int) -> int:
        """Return the step of an apparently intact checkpoint after `step`, on disk or in the store, or 0."""
        if self._store:
            self._store.refresh()
        found = (s for s in checkpoint_files.checkpoint_steps(self.run_dir) if s > step and s not in self._damaged)
        local = next((s for s in found if checkpoint_files.is_valid(self.run_dir, s, None)), 0)
        return self.ranks.first(local or (self.stored_step if self.stored_step > step else 0))

    def newest_until(self, steps: Collection[int]) -> tuple[int, ...]:
        """Return the steps of the newest usable checkpoint at or before each of `steps`, on disk or in the store."""
        stored = self._store.stored_steps if self._store else frozenset[int]()
        known = sorted({*checkpoint_files.checkpoint_steps(self.run_dir), *stored}, reverse=True)

        @cache
        def is_usable(step: int) -> bool:
            return step in stored or (step not in self._damaged and checkpoint_files.is_valid(self.run_dir, step, None))

        found = {next((step for step in known if step <= until and is_usable(step)), 0) for until in steps}
        return tuple(sorted(found - {0}))

    def _is_on_disk(self, step: int) -> bool:
        """Return whether a step's checkpoint is complete and usable. A mounted bucket may list an unfinished one."""
        return (
            step not in self._damaged
            and (
                checkpoint_files.is_complete(self.run_dir, step)
                or not has_unfinished_write(checkpoint_files.checkpoint_path(self.run_dir, step))
            )
            and not checkpoint_files.is_rolled_back(self.run_dir, step)
        )

    @property
    def cost(self) -> CheckpointCost:
        """What this group's last checkpoint took. Only rank 0 knows of the upload."""
        return replace(self._cost, upload_s=self._store.upload_s if self._store else 0.0)

    def upload_losses(self) -> None:
        """Have the losses by which a resume is verified uploaded now, because they have changed."""
        if self._store:
            self._store.schedule_upload("events")

    def is_due(self, step: int) -> bool:
        """Return whether a checkpoint is due at this step: by step, by time, or because an earlier one was missed.

        Only the leader knows of the latter two. It hashes its state then, which tells its peers to do so too.
        """
        overdue = self._is_leader and not self._write and (step >= self._next_due or step == self._interim_due)
        return (overdue and not self._is_postponed) or step % self.interval == 0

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
            verified: Whether the other groups have confirmed this step's state; see `awaits_peers`.

        Raises:
            UnsavedError: Writes have been failing for too many steps.
        """
        last = step == self.config.total_steps
        self._collect_write(step)
        self._update_leadership(step, is_leader)
        if self._store:
            self._store.poll()
        self._check_interim(step)
        if not is_leader:
            return
        is_scheduled = last or step >= self._next_due
        due = (is_scheduled or step == self._interim_due) and not self._write and step != self.durable
        self._is_postponed = due and not last and self._waits_for_heal()
        if due and not self._is_postponed and (verified or not self.awaits_peers):
            self._start_write(step, get_state, is_interim=not is_scheduled)
        self._check_unsaved(step)

    def _collect_write(self, step: int) -> None:
        """Finish a write that has ended. If a checkpoint by step is due, wait for one that must not postpone it.

        That is an interim checkpoint, and any with `checkpoint.keep_best`, whose steps alone have a validation loss.
        """
        if not (write := self._write):
            return
        if self.settings.keep_best and (step == self.config.total_steps or step >= self._next_due):
            write.join()
        elif checkpoint_files.INTERIM in write.metadata and step in (self._next_due, self.config.total_steps):
            write.join(STALLED_S)
        if not self.ranks.any(write.is_alive()):
            self._finish_write(write)

    def _check_interim(self, step: int) -> None:
        """Decide on the leader's rank 0, once per step, whether an interim checkpoint is due."""
        if not self.interim.advance(step) or not self._is_leader or self._write or self._failures:
            return
        next_step, is_uploading = min(self._next_due, self.config.total_steps), bool(self._store and self._store.in_use)
        if self.ranks.first(
            not self.ranks.rank and self.interim.is_due(self.cost, self.durable, next_step, is_uploading)
        ):
            self._interim_due = step

    def _check_unsaved(self, step: int) -> None:
        limit = self.settings.max_unsaved_steps or 10 * self.interval
        unsaved = step - self.durable
        if self._failures and unsaved >= limit:
            raise UnsavedError(
                f"no checkpoint could be written for {unsaved} steps (checkpoint.max_unsaved_steps allows {limit}): "
                f"free up space in {checkpoint_files.checkpoints_dir(self.run_dir)} and restart {self._resume_hint()}"
            )

    def _waits_for_heal(self) -> bool:
        """Return whether to postpone a due checkpoint, whose copy of the state would be this rank's second.

        That is not worth it for a small state, and never lasts longer than `MAX_POSTPONED_S`.
        """
        if self.settings.async_mode != "async":
            return False
        is_serving, now = not self.buffer.is_small and self.is_serving_state(), time.monotonic()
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

    def finish(
        self,
        step: int,
        is_leader: bool,
        is_expired: Callable[[], bool],
        get_state: Callable[[], StateSnapshot],
        relies_on_peers: Callable[[], bool] | None = None,
    ) -> None:
        """Write the final checkpoint, and wait until it and this group's event log are uploaded to the remote store.

        Args:
            step: The number of committed steps.
            is_leader: Whether this group writes the run's checkpoints.
            is_expired: Returns whether this rank has run out of time.
            get_state: Returns the state to save.
            relies_on_peers: After a stop signal, returns on rank 0 whether this group may exit without saving.

        Raises:
            UnsavedError: The checkpoint can't be written or uploaded, or time ran out.
        """
        if step and step == self._left_at:  # a script's stop calls this twice
            return
        may_leave = cache(relies_on_peers or (lambda: not is_leader))
        self._save_final(step, is_leader, is_expired, get_state, may_leave)
        store, wrote = self._store, is_leader or self._is_leader
        self._left_at = step if relies_on_peers and not wrote else 0
        if not self.settings.store or not step:
            return
        if store:
            if wrote:
                store.schedule_upload()
            store.expedite()
        sent_at = time.monotonic()

        def is_uploading() -> bool:
            nonlocal sent_at
            if not (store and store.poll()) or store.retries_exhausted or (store.error and not wrote):
                return False
            sent_at = time.monotonic() if store.in_use else sent_at
            silent_s = time.monotonic() - sent_at
            if store.error or silent_s > OUTAGE_S:
                self.on_store_outage()
            return not (relies_on_peers and silent_s > SILENT_STORE_S and (not wrote or may_leave()))

        is_in_time = self._wait(is_uploading, is_expired)
        if not self.ranks.first(store is not None and store.poll()) or not wrote:
            return
        self._left_at = step if relies_on_peers else 0
        why = "it doesn't answer" if is_in_time else "the upload didn't finish before the deadline for exiting"
        why = self.ranks.first(store.error if store else "") or why
        text = f"the checkpoint of step {step} is in {self.run_dir}, but not in {self.settings.store}: {why}"
        if self.ranks.first(store is not None and store.is_foreign):
            raise UnsavedError(text)
        if step == self.config.total_steps:
            raise UnsavedError(f"{text}; restart the run to upload it")
        if self.ranks.first(store is not None and step not in store.stored_steps):
            later = "it will be uploaded if the run resumes from that directory"
            self.log(f"{text}; {'other groups continue with its state' if may_leave() else later}")

    def _save_final(
        self,
        step: int,
        is_leader: bool,
        is_expired: Callable[[], bool],
        get_state: Callable[[], StateSnapshot],
        may_leave: Callable[[], bool],
    ) -> None:
        """Ensure that a checkpoint of the final step is on disk and that no checkpoint write is in progress.

        The leader writes the checkpoint. The other groups wait for it, and write it themselves if the leader dies.
        The arguments are those of `finish`.

        Raises:
            UnsavedError: The checkpoint can't be written, or time ran out.
        """
        waits_s = [0, *LAST_TRIES_S]
        while self._wait(lambda: self._write is not None and self._write.is_alive(), is_expired):
            if self._write:
                self._finish_write(self._write)
            if step in (0, self.durable) or not self._must_write_final(step, is_leader, is_expired, may_leave):
                return
            self._update_leadership(step, True)
            until = time.monotonic() + waits_s.pop(0) if waits_s else 0.0
            if not until or not self._wait(lambda until=until: time.monotonic() < until, is_expired):
                break
            self._start_write(step, get_state, last=True)
        if self.ranks.first(last_commit(self.run_dir) > step or (step < self.config.total_steps and may_leave())):
            return
        raise UnsavedError(
            f"the checkpoint of step {step} couldn't be saved before exiting: restart {self._resume_hint()}"
        )

    def _must_write_final(
        self, step: int, is_leader: bool, is_expired: Callable[[], bool], may_leave: Callable[[], bool]
    ) -> bool:
        """Wait while another group writes the final checkpoint, then return whether this group must write it.

        A group that no peer outlasts writes it too, because a leader on another host may have died.
        """
        directory, started = checkpoint_files.checkpoints_dir(self.run_dir), time.monotonic()
        committed = max(step, last_commit(self.run_dir))  # an earlier incarnation may have got further
        begun, last_progress, since = is_leader, 0, started
        wait_s = 0.0 if is_leader else random.random()  # jitter, so that groups don't all take over at once
        while True:
            now, progress = time.monotonic(), writer_progress(directory)
            if progress != last_progress:
                last_progress, since = progress, now
            begun = begun or has_unfinished_write(checkpoint_files.checkpoint_path(self.run_dir, step))
            wait_is_over = now - since >= (STALLED_S if progress else wait_s)
            is_saved = any(s >= step and self._is_on_disk(s) for s in checkpoint_files.checkpoint_steps(self.run_dir))
            # saved already, or other groups are still training and will save later
            if is_saved or last_commit(self.run_dir) > committed:
                begun, wait_is_over = False, True
            elif not begun and (wait_is_over := now - started >= HEAD_START_S) and not may_leave():
                begun, wait_is_over, since = True, False, now
            decided, must_write = self.ranks.first([wait_is_over, begun])
            if decided:
                return must_write
            if self.ranks.any(is_expired()):
                return is_leader
            time.sleep(0.05)

    def _resume_hint(self) -> str:
        return f"to resume from {f'the checkpoint of step {self.durable}' if self.durable else 'the beginning'}"

    def _wait(self, busy: Callable[[], bool], is_expired: Callable[[], bool]) -> bool:
        """Wait until `busy()` is false on all ranks and return True, or return False once any rank's time is up."""
        while self.ranks.any(busy()):
            if self.ranks.any(is_expired()):
                return False
            time.sleep(0.01)
        return True

    def _update_leadership(self, step: int, is_leader: bool) -> None:
        """Record whether this replica group is the leader, the one group that writes the run's checkpoints.

        A new leader continues the schedule from the newest checkpoint on disk.
        """
        if is_leader and not self._is_leader:
            on_disk = (s for s in checkpoint_files.checkpoint_steps(self.run_dir) if s <= step and self._is_on_disk(s))
            self.durable = self.ranks.first(next(on_disk, 0))
            self._next_due, self._postponed_at = self._next_scheduled(self.durable), None
            if self._store:
                self._store.schedule_upload()
        self._is_leader = is_leader

    def _next_scheduled(self, step: int) -> int:
        return (step // self.interval + 1) * self.interval

    def _start_write(
        self, step: int, get_state: Callable[[], StateSnapshot], last: bool = False, is_interim: bool = False
    ) -> None:
        """Start a checkpoint write: in the background from a CPU copy, or blocking, as `checkpoint.async_mode` says.

        The final state no longer changes, so it needs no copy. It is always written in the background, so that the
        caller can enforce its deadline.
        """
        started, self.interim.started_at, growth_s = time.perf_counter(), time.monotonic(), self.buffer.growth_s
        state, metadata = get_state()
        metadata = {**self.suspects.carried_metadata(step), **metadata}
        if is_interim:
            metadata[checkpoint_files.INTERIM] = True
        if self.rollbacks:
            metadata = {**metadata, "barred": {**self.rollbacks, **metadata.get("barred", {})}}
        in_background = last or self.settings.async_mode == "async"
        tensors = CheckpointTensors(state, self.buffer if in_background and not last else None)
        self._next_due, self._postponed_at = self._next_scheduled(step), None
        in_use = self._store.in_use if self._store else set()
        self._write = write = WriterThread(
            self.config, self._writer_ranks, step, tensors, metadata, self._damaged, in_use, self._on_written
        )
        write.blocked_s = seconds_since(started)
        (write.start if in_background else write.run)()
        pause_s = time.perf_counter() - started - (self.buffer.growth_s - growth_s)
        self._cost = replace(self._cost, pause_s=pause_s + self.hash_s)
        if not in_background:
            self._finish_write(write)

    def _on_written(self, write: WriterThread) -> None:
        """Log a complete checkpoint and wake the uploader. The thread that has written it calls this."""
        self._damaged.discard(write.step)
        held_s = write.blocked_s + (0.0 if write.is_alive() else write.duration_s)
        self.emit_event("save", write.step, bytes=write.num_bytes, seconds=write.duration_s, held=round(held_s, 6))
        if self._store:
            self._store.schedule_upload()

    def _finish_write(self, write: WriterThread) -> None:
        """Share the outcome of a finished checkpoint write among all ranks, and schedule a retry if it failed."""
        self._write = None
        step, why = write.step, self.ranks.error(write.error)
        if not why:
            self.durable, self._failures = step, 0
            self._cost = replace(self._cost, num_bytes=write.num_bytes, write_s=write.duration_s)
            if self.ranks.rank == 0:
                self._on_saved()
            return
        self._failures += 1
        self._writer_ranks = self.ranks.apart()  # a collective that ended in an error leaves its process group broken
        self._next_due = min(self._next_due, step + 2 ** (self._failures - 1))
        newest = f"the newest is from step {self.durable}" if self.durable else "there is none yet"
        self.log(
            f"the checkpoint of step {step} FAILED, {newest}; retrying at step {self._next_due} or at the end of the "
            f"run. Cause: {why}"
        )
        self.emit_event("fail", step, why=why)

    def emit_event(self, action: str, step: int, **fields: Any) -> None:
        """Log a `checkpoint` event for an action, such as "save" or "load", on a step's checkpoint."""
        fields = {"path": str(checkpoint_files.checkpoint_path(self.run_dir, step)), **fields}
        self.events.emit("checkpoint", action=action, step=step, **fields)
