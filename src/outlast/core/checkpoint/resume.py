"""Preparation of a run directory for resuming: downloading a remote checkpoint and applying rollbacks, on rank 0."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outlast.config import Settings
from outlast.config.skipped_batches import check_skip_change
from outlast.core.events import EventLog, rollback_log
from outlast.core.gradients.numerics.host_description import gpu_differences
from outlast.core.launcher import Launcher
from outlast.core.migrations.upgrade_notice import upgrade_notice
from outlast.core.run_dir import checkpoint_files, rollback
from outlast.core.run_dir.job_description import JOB, Job, is_job_entry
from outlast.core.run_dir.run_identity import (
    BATCH_SIZE_ENTRIES,
    NUMERICS_KEY,
    Metadata,
    describe_differences,
    differences,
    display_name,
    is_allowed,
    numerics_version,
)
from outlast.errors import UserError
from outlast.utils.background import run_briefly

if TYPE_CHECKING:
    from outlast.core.checkpoint.sync.store_sync import StoreSync


@dataclass(frozen=True)
class ResumeRequest:
    """The settings with which a run is to resume, used to select and validate its checkpoint.

    Attributes:
        config: The run's settings.
        launcher: Describes this process's launcher.
        fingerprint: The fingerprint with which the run is to continue.
        uses_flags: Whether the run is configured by outlast's command-line flags rather than by a user's script.
        events: The event log.
        log: Prints a console line.
        keeps_position: Whether the position in the data is saved by itself, so that a script's batch may change.
        gpu: This host's GPU, as from `describe_gpu`.
        job: The job of a user's program.
    """

    config: Settings
    launcher: Launcher
    fingerprint: Mapping[str, Any]
    uses_flags: bool
    events: EventLog
    log: Callable[[str], None]
    keeps_position: bool = False
    gpu: Mapping[str, str] = field(default_factory=dict)
    job: Job | None = None

    @property
    def _run_dir(self) -> Path:
        return Path(self.config.job.run_dir)

    def changes(self, metadata: Metadata, where: str | Path) -> dict[str, list[Any]]:
        """Check that the run may resume from a checkpoint, and return the changed settings as key -> [old, new].

        Log a notice if the checkpoint comes from an older version of outlast whose results may differ.
        """
        changed = self._check(metadata, where)
        # What the run's first launch has declared may differ each time. As a change, it would suspend each check.
        declared = metadata.get(JOB, {}).get("declared", ())
        changed = {
            key: values for key, values in changed.items() if not (is_job_entry(key) and is_allowed(key, declared))
        }
        step = metadata["step"]
        is_finished = step >= self.config.total_steps
        if not is_finished and numerics_version(metadata["trajectory"]) < numerics_version(self.fingerprint):
            old = metadata["trajectory"].get(NUMERICS_KEY)
            self.events.emit("numerics", step=step, old=old, new=self.fingerprint[NUMERICS_KEY])
        if notice := upgrade_notice(metadata, self.fingerprint, is_finished):
            self.log(notice)
        return changed

    def _check(self, metadata: Metadata, where: str | Path, elsewhere: str = "") -> dict[str, list[Any]]:
        """Return the settings that differ from a checkpoint's. Raise if `checkpoint.allow_change` lacks any."""
        allowed = self.config.checkpoint.allow_change
        if not self.uses_flags:
            self._check_batch(metadata, where, elsewhere or "run directory")
        is_rollback_ignored = 0 <= self.config.checkpoint.load_step < metadata["step"] and not self._load_step_key()
        gpus = gpu_differences([metadata.get("gpu"), self.gpu])
        step = metadata["step"] if self.config.checkpoint.load_step < 0 else 0
        job_changes = self.job.differences(metadata) if self.job else {}
        if job_changes and self.config.checkpoint.store:  # another directory would download the same run
            elsewhere = "checkpoint.store"
        try:
            changed = checkpoint_files.check_changes(
                metadata["trajectory"],
                self.fingerprint,
                allowed,
                where,
                self.uses_flags,
                elsewhere,
                gpus,
                step,
                self.launcher.has_started_program,
                job_changes,
            )
        except UserError:
            if is_rollback_ignored:
                raise UserError(f"{where} has other settings, and {self._describe_earlier_rollback()}") from None
            raise
        if self.uses_flags:
            check_skip_change(changed, metadata["step"])
        return changed

    def _check_batch(self, metadata: Metadata, where: str | Path, location: str) -> None:
        """Reject a script whose steps would consume the data at another rate, from a position that assumes the old."""
        found = differences(metadata["trajectory"], self.fingerprint)
        if self.keeps_position:
            fixed = BATCH_SIZE_ENTRIES
            position = "counts batches"
            settings = "batch size"
        else:
            fixed = (*BATCH_SIZE_ENTRIES, "microbatches")
            position = "follows from the step"
            settings = "batch size, accumulation and --data-parallel"
        if changed := {key: values for key, values in found.items() if display_name(key) in fixed}:
            raise UserError(
                f"{where} was trained with {describe_differences(changed)}. The position in the data {position}, so "
                f"another batch would skip or repeat samples: use the same {settings}, or start a new run from its "
                f"weights in another {location}"
            )

    def prepare(self, store: "StoreSync | None", has_live_peers: Callable[[], bool]) -> None:
        """Prepare the run directory so that its newest checkpoint is the one to resume from.

        This downloads a checkpoint from the remote store if needed, and applies the rollback that
        `checkpoint.load_step` requests.

        Args:
            store: The synchronizer of the run's store, if it has one.
            has_live_peers: Returns whether live groups can provide the state, which saves a download.

        Raises:
            UserError: The store belongs to another run, or `checkpoint.load_step` names no usable checkpoint.
            StorageError: The store can't be read, and there is no other source for the state.
        """
        began = time.time()
        load_step = self.config.checkpoint.load_step
        for directory, name in checkpoint_files.misnamed_dirs(self._run_dir):
            self.log(
                f"ignoring {directory}: a checkpoint of that step must be named {name}; rename the directory to use it"
            )
        rollback.recover_log(self._run_dir)
        if store:
            store.fingerprint = self.fingerprint
            store.download(
                lambda metadata, where: self._check(metadata, where, "checkpoint.store"),
                has_live_peers,
                lambda: load_step if self._load_step_key() else None,
            )
        if key := self._load_step_key():
            self._roll_back(rollback_log.Rollback(key, load_step, began), store)
        elif load_step >= 0:
            self.log(f"resuming from the newest checkpoint, because {self._describe_earlier_rollback()}")
        rollback.discard(self._run_dir)

    def _describe_earlier_rollback(self) -> str:
        step = self.config.checkpoint.load_step
        return (
            f"checkpoint.load_step = {step} was applied earlier and takes effect once; to train from that step again, "
            f"use `outlast branch {self._run_dir} NEW_RUN_DIR --step {step}`"
        )

    def _load_step_key(self) -> str | None:
        return rollback.load_step_key(
            self.config.checkpoint.load_step, self.fingerprint, rollback_log.read_all(self._run_dir)
        )

    def _report_missing_checkpoint(self, step: int, store: "StoreSync | None") -> None:
        """Reject a rollback to a step whose checkpoint isn't on disk, unless this group may heal from one that has it.

        The message lists the available checkpoints, for which this reads the store.
        """
        local = checkpoint_files.checkpoint_steps(self._run_dir)
        stored = run_briefly(store.store.valid_steps) if store else None
        if store and stored and step in stored:
            problem = f"its checkpoint couldn't be downloaded from {store.store.address}"
            remedy = "try again, or use another of the run's checkpoints"
        else:
            where = f"the run in {store.store.address}" if store and stored else self._run_dir
            problem = f"{where} has no intact checkpoint of that step"
            remedy = "expected one of its checkpoints"
        others = ", ".join(str(other) for other in sorted({*local, *(stored or ())} - {step})) or "none"
        message = f"checkpoint.load_step = {step}, but {problem}: {remedy} ({others}), or -1 for the newest"

        if not self.config.fault_tolerance.enable or self.launcher.runs_all_groups:
            raise UserError(message)
        if local:
            raise UserError(
                f"{message}; if another group's run directory has that checkpoint, start this group in an empty run "
                "directory"
            )
        if stored and step not in stored:
            self.log(
                f"checkpoint.load_step = {step} isn't among the store's checkpoints ({others}): waiting for a group "
                "that has it on its own disk"
            )

    def _roll_back(self, request: rollback_log.Rollback, store: "StoreSync | None") -> None:
        run_dir = self._run_dir
        step = request.step
        steps = checkpoint_files.checkpoint_steps(run_dir)
        metadata = checkpoint_files.read_metadata(run_dir, step)
        if not metadata or not checkpoint_files.is_valid(run_dir, step):
            self._report_missing_checkpoint(step, store)
            return  # a group with a separate run directory heals from the groups that have the checkpoint
        if step > (last := self.config.total_steps):
            raise UserError(f"checkpoint.load_step = {step}: expected at most {last}, the run's number of steps")
        self._check(metadata, checkpoint_files.checkpoint_path(run_dir, step))
        rollback_log.append(run_dir, request)
        self.events.emit("undo", step=step, machine=request.machine, cause=rollback_log.cause_of(request.machine))
        if any(s > step for s in steps):
            archive = run_dir / str(rollback.archive_of(request.machine))
            self.log(f"checkpoint.load_step = {step}: later checkpoints are moved to {archive}")
