"""Finding and loading a run's newest usable checkpoint. All ranks of a group call the same methods together."""

import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch.distributed.checkpoint.api import CheckpointException

from outlast.core.checkpoint.resume import ResumeRequest
from outlast.core.checkpoint.skip_report import report_skip
from outlast.core.checkpoint.state_dict import SavedCheckpoint, StoredState
from outlast.core.checkpoint.writer import error_message
from outlast.core.events import rollback_log, seconds_since
from outlast.core.parallel import Ranks
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.incomplete import skipped_steps
from outlast.core.run_dir.run_identity import describe_changes, without_secrets
from outlast.errors import DataError, StorageError, UserError
from outlast.utils.files.atomic_fs import has_unfinished_write
from outlast.utils.processes.stop_token import StopToken

if TYPE_CHECKING:
    from outlast.core.checkpoint.sync.store_sync import StoreSync


class _UnreadableError(Exception):
    """Raised on all ranks of a group when any of them can't read a checkpoint's files."""


class CheckpointLoader:
    """Finds, verifies and loads a run's checkpoints on one rank.

    Args:
        run_dir: The run directory.
        ranks: The ranks of this group.
        store: The run's store, on rank 0.
        damaged: The steps whose checkpoints on disk are unusable. The loader adds those that it finds.
        emit_event: Emits a `checkpoint` event.
        log: Prints a console line.

    Attributes:
        rollbacks: The step of each rollback that was known at the resume, by key; see `events.rollback_log`.
        changes: What this process has changed since the checkpoint that it has loaded, as key -> [old, new].
    """

    def __init__(
        self,
        run_dir: Path,
        ranks: Ranks,
        store: "StoreSync | None",
        damaged: set[int],
        emit_event: Callable[..., None],
        log: Callable[[str], None],
    ) -> None:
        self._run_dir = run_dir
        self._ranks = ranks
        self._store = store
        self.damaged = damaged
        self._emit_event = emit_event
        self._log = log
        self.rollbacks: dict[str, int] = {}
        self.changes: dict[str, list[Any]] = {}
        self._skipped = list[int]()
        self._received = ExitStack()
        """Holds this host's copy of a checkpoint that it lacks, until `release_copy`."""

    @property
    def stored_step(self) -> int:
        """Step of the newest checkpoint that was last seen in the store, or 0. Only rank 0 knows it."""
        return self._store.newest_step if self._store else 0

    def resume(
        self,
        request: ResumeRequest,
        load: Callable[[StoredState], None],
        stop: StopToken,
        has_live_peers: Callable[[], bool],
    ) -> SavedCheckpoint | None:
        """Load the newest intact checkpoint, if there is one.

        Args:
            request: The settings and the fingerprint of the run being started.
            load: Loads the state.
            stop: Cancels the wait for a download.
            has_live_peers: Returns whether other groups can provide the state, which saves a download.

        Returns:
            The loaded checkpoint, whose metadata includes the allowed setting changes, or None.

        Raises:
            UserError: The checkpoint's fingerprint doesn't match.
            StorageError: The checkpoint can't be read.
        """
        config = request.config

        def on_rank_zero(call: Callable[[], None]) -> None:
            self._ranks.have_first(
                call, lambda: stop.requested, f"the newest checkpoint in {config.checkpoint.store or self._run_dir}"
            )

        on_rank_zero(lambda: request.prepare(self._store, has_live_peers))
        self._skip_incomplete(config.checkpoint.allow_change)
        self.rollbacks = self._ranks.first({u.machine: u.step for u in rollback_log.read_all(self._run_dir)})
        marker = checkpoint_files.done_marker(self._run_dir)  # before the listing: other groups may be about to finish
        saved = self._load_newest(request, load)
        if config.checkpoint.store:
            on_rank_zero(lambda: self._store.claim() if self._store else None)
        # Without checkpoints, a group that restarts late must not undo the end that its peers have reached.
        may_reopen = config.checkpoint.enable or not config.fault_tolerance.enable
        if marker and may_reopen and marker.get("step") != (saved.step if saved else 0) and self._ranks.rank == 0:
            checkpoint_files.unmark_done(self._run_dir)
            self._log(
                "reopening the run: it is marked as finished, but its final checkpoint, of step "
                f"{marker.get('step')}, is missing or superseded"
            )
        return saved

    def release_copy(self) -> None:
        """Delete this host's copy of the loaded checkpoint. An unchanged loop reads that again until it has arrived."""
        self._received.close()

    def _skip_incomplete(self, allow_change: Collection[str]) -> None:
        """Make the incomplete checkpoints on disk unusable, if the run returns to a complete one."""
        local = checkpoint_files.usable_checkpoints(self._run_dir) if self._ranks.rank == 0 else {}
        skipped = skipped_steps(local, allow_change)
        for step, lost in skipped.items():
            report_skip(self._log, self._emit_event, step, "incomplete", lost)
        self._skipped = self._ranks.first([*skipped])
        self.damaged.update(self._skipped)

    def _load_newest(self, request: ResumeRequest, load: Callable[[StoredState], None]) -> SavedCheckpoint | None:
        started = time.perf_counter()
        saved = self.newest()
        if saved is None:
            return None
        step = saved.step
        steps = request.config.total_steps
        if step > steps:
            raise UserError(f"checkpoint {saved.path} is past training.steps = {steps}: set it to at least {step}")
        self.changes = changed = request.changes(saved.meta, saved.path)
        changes = [*saved.meta["changes"], *([step, key, *values] for key, values in changed.items())]
        saved.meta["changes"] = [[after, key, *without_secrets(key, values)] for after, key, *values in changes]
        if not self._load(saved, load):
            if again := self._load_newest(request, load):
                return again
            raise StorageError(
                f"checkpoint {saved.path} was removed while it was being read, and no other is left: restore it, or "
                "restart to train from the beginning"
            )
        self._emit_event("load", step, seconds=seconds_since(started))
        text = f"resumed from step {step}, {saved.path}"
        saved_ranks = saved.meta["ranks"]
        if request.uses_flags and saved_ranks != self._ranks.size:  # scripts use one rank per microbatch
            text += (
                f"; groups had {saved_ranks} ranks when it was saved, so training continues with the same samples but "
                "different rounding"
            )
        self._log(text)
        if changed:
            request.events.emit("change", step=step, changes=changed)
            self._log(f"changed settings: {describe_changes(changed)}")
        return saved

    def _load(self, saved: SavedCheckpoint, load: Callable[[StoredState], None]) -> bool:
        """Load a checkpoint on all ranks. Return False if another replica group deleted it during the load."""

        def on_all_ranks(read: Callable[..., Any], *args: Any) -> Any:
            result = None
            error = ""
            try:
                result = read(*args)
            except (OSError, CheckpointException) as e:
                error = error_message(e)
            except DataError:
                if saved.path.exists():
                    raise
                error = "it was removed"
            if error := self._ranks.error(error):
                raise _UnreadableError(error)
            return result

        layout = partial(on_all_ranks, saved.layout)
        read_into = partial(on_all_ranks, saved.read_into)
        try:
            load(StoredState(str(saved.path), saved.meta, layout, read_into))
        except _UnreadableError as e:
            if self._ranks.first(saved.path.exists()):
                raise StorageError(
                    f"checkpoint {saved.path} can't be read: {e}; check the disk and the file permissions, then restart"
                ) from None
            return False
        return True

    def newest(self) -> SavedCheckpoint | None:
        """Return the newest intact checkpoint that wasn't rolled back, and log the ones that are skipped.

        All ranks call this together, and each hashes its share of the files.
        """
        for step in self._ranks.first(checkpoint_files.checkpoint_steps(self._run_dir)):
            if step in self._skipped:
                continue
            self._received.close()
            source = self._run_dir
            error = ""
            if self._ranks.size > 1:
                from outlast.core.checkpoint.between_hosts import local_copy

                source, error = local_copy(self._ranks, self._run_dir, step, self._received)
            if error := self._ranks.error(error):
                raise StorageError(f"the checkpoint of step {step} can't be sent to this group's hosts: {error}")
            local_problems = checkpoint_files.find_corruption(source, step, (self._ranks.rank, self._ranks.size))
            found = "; ".join(sorted({problem for problems in self._ranks.all(local_problems) for problem in problems}))
            if not found:
                if not self._ranks.first(checkpoint_files.is_rolled_back(self._run_dir, step)):
                    return SavedCheckpoint.read(source, step)
                self._log(f"skipping the checkpoint of step {step}, which was rolled back")
                self.damaged.add(step)
                continue
            if not self._ranks.first(checkpoint_files.checkpoint_path(self._run_dir, step).exists()):
                return self.newest()  # pruned since the directory was listed
            self.damaged.add(step)
            report_skip(self._log, self._emit_event, step, "damaged", found)
        return None

    def newer_step(self, step: int) -> int:
        """Return the step of an apparently intact checkpoint after `step`, on disk or in the store, or 0."""
        if self._store:
            self._store.refresh()
        found = (s for s in checkpoint_files.checkpoint_steps(self._run_dir) if s > step and s not in self.damaged)
        local = next((s for s in found if checkpoint_files.is_valid(self._run_dir, s, None)), 0)
        return self._ranks.first(local or (self.stored_step if self.stored_step > step else 0))

    def newest_until(self, steps: Collection[int]) -> tuple[int, ...]:
        """Return the steps of the newest usable checkpoint at or before each of `steps`, on disk or in the store."""
        stored = {commit.step for commit in self._store.stored} if self._store else set[int]()
        known = sorted({*checkpoint_files.checkpoint_steps(self._run_dir), *stored}, reverse=True)

        @cache
        def is_usable(step: int) -> bool:
            return step in stored or (step not in self.damaged and checkpoint_files.is_valid(self._run_dir, step, None))

        found = {next((step for step in known if step <= until and is_usable(step)), 0) for until in steps}
        return tuple(sorted(found - {0}))

    def newest_step_until(self, step: int) -> int:
        """Return the step of the newest usable checkpoint at or before `step`, on disk or in the store, or 0."""
        return max(self.newest_until([step]), default=0)

    def is_on_disk(self, step: int) -> bool:
        """Return whether a step's checkpoint is complete and usable. A mounted bucket may list an unfinished one."""
        return (
            step not in self.damaged
            and (
                checkpoint_files.is_complete(self._run_dir, step)
                or not has_unfinished_write(checkpoint_files.checkpoint_path(self._run_dir, step))
            )
            and not checkpoint_files.is_rolled_back(self._run_dir, step)
        )
