"""Synchronization of checkpoints with a remote store: background uploads, and download on resume.

This module claims the store and decides what to upload. `upload_queue` decides when, and `store_download` does the
download. Checkpoints are written to disk first, so a store outage never stops training.
"""

import math
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from outlast.config import Settings
from outlast.core.checkpoint import retention
from outlast.core.checkpoint.sync.store_download import (
    DOWNLOAD_TURN_S,
    StoreDownloader,
    Validator,
    newer_steps,
    transfer_fields,
)
from outlast.core.checkpoint.sync.upload_queue import EVENTS_S, Upload, UploadQueue
from outlast.core.events import event_files, rollback_log, seconds_since
from outlast.core.launcher import Launcher
from outlast.core.lifecycle.commit_id import CommitId
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.incomplete import NON_FINITE, newest_complete_step, newest_finite_step, resume_step
from outlast.core.run_dir.run_identity import Metadata, differences, fork_between
from outlast.core.store.checkpoint_store import CheckpointStore, valid_checkpoints
from outlast.core.store.client.remote_fs import RemoteFS, describe_error
from outlast.core.store.client.retries import backoff
from outlast.core.store.event_sync import upload_events
from outlast.core.store.run_id import share_run_id
from outlast.core.store.starting_checkpoint import LOCAL_DIR, StartingCheckpoint
from outlast.core.store.startup_files import StartupUploader
from outlast.core.store.store_outage import POOL_OUTAGE_S
from outlast.core.store.store_ownership import ForeignStoreError, StoreClaim
from outlast.errors import ConfigError
from outlast.utils.background import run_briefly, run_with_timeout
from outlast.utils.files.file_lock import file_lock

TRIES_S = tuple(backoff())
"""Delays between retries. A blocking caller gives up after the last; background uploads retry indefinitely."""
ROLLBACK_S = 15.0
"""Seconds to wait for a rollback to be recorded in the remote store. After that, the next start records it."""
REFRESH_S = 5.0
"""Seconds that a group waits for a listing of the store before it trains on, and for which that listing is reused."""
UPLOAD_TURN_S = 60.0
"""Seconds for which a group leaves the uploads to another one of its run directory. After that, both upload."""


class StoreSync:
    """Uploads a run's checkpoints and events to its remote store, and downloads checkpoints. Used on rank 0 only.

    Args:
        config: The run's settings.
        launcher: Describes this process's launcher.
        damaged: Steps whose local checkpoints are known to be damaged. The caller keeps adding to it.
        emit_event: Emits a `checkpoint` event.
        log: Prints a console line.
        has_ended: Returns whether this process has left the run, which ends the uploads.
    """

    def __init__(
        self,
        config: Settings,
        launcher: Launcher,
        damaged: Collection[int],
        emit_event: Callable[..., None],
        log: Callable[[str], None],
        has_ended: Callable[[], bool] = lambda: False,
    ) -> None:
        self.run_dir = Path(config.job.run_dir)
        self.settings = config.checkpoint
        self.store = CheckpointStore(self.settings.store)
        self.fingerprint: Mapping[str, Any] = {}
        """The run fingerprint (the settings that affect the weights), which identifies a run without checkpoints."""
        self.in_use: set[int] = set()
        """Steps of the local checkpoints that are being uploaded, which must not be pruned."""
        self.stored = frozenset[CommitId]()
        """The valid checkpoints that the remote store had when it was last listed."""
        self.newest_step = 0
        """The highest of their steps that a restart would resume from, or 0."""
        self.complete_step = 0
        """The highest of their steps whose checkpoint lacks no value, or 0."""
        self.error = ""
        """The error message of the last upload attempt, or "" if it succeeded."""
        self.is_foreign = False
        """Whether the last upload attempt failed because the remote store belongs to another run."""
        self.upload_s = 0.0
        """Seconds that the last upload of a checkpoint took, or 0 if there was none."""
        self._claim = StoreClaim(self.settings.store, self.run_dir)
        self._startup = StartupUploader(self.run_dir, self.settings.store)
        start = StartingCheckpoint.read(self.run_dir / LOCAL_DIR)
        self._unsent_start = start if start and start.files else None
        """The framework's checkpoint from which the run has started, until the store is known to have it."""
        self._outputs = launcher.outputs
        self._files = launcher.files
        self._damaged = damaged
        self._emit_event = emit_event
        self._log = log
        self._listed_at = -math.inf
        self._uploaded_losses = b""
        self._event_bytes = 0
        patience_s = POOL_OUTAGE_S if launcher.is_in_pool else 0.0
        self._queue = UploadQueue(self._upload_and_report, self._has_new_events, has_ended, TRIES_S, patience_s)
        self._downloader = StoreDownloader(
            config, launcher, self.store, self._claim, self._identity, self._local, emit_event, log, TRIES_S
        )

    # Upload ----------------------------------------------------------------------------------------

    def schedule_upload(self, what: Upload = "checkpoints") -> None:
        """Have any new local checkpoint uploaded, along with the events that led to it. Any thread may call this."""
        self._queue.schedule(what)

    def expedite(self, what: Upload = "events") -> None:
        """Schedule an upload without delay and reset the retry count, because a caller is about to wait for it."""
        self._queue.expedite(what)

    def on_capture(self, step: int) -> None:
        """Note that a step's checkpoint is being taken, so that the files written until now are stored with it."""
        if self._outputs:
            self._outputs.on_capture(step)

    @property
    def retries_exhausted(self) -> bool:
        """Whether to stop waiting for an upload: all retries failed, or the remote store belongs to another run."""
        return self.is_foreign or self._queue.retries_exhausted

    def poll(self) -> bool:
        """Start uploading, unless that has begun. Return whether any work remains."""
        return self._queue.poll()

    def _has_new_events(self) -> bool:
        before = self._event_bytes
        with suppress(OSError):
            self._event_bytes = sum(file.stat().st_size for file in event_files(self.run_dir))
        return self._event_bytes != before

    def _upload_and_report(self, kinds: Collection[Upload]) -> bool:
        """Make one attempt at some uploads, and report the start and the end of an outage. Return whether it worked."""
        had_outage = bool(self.error)
        self._upload(has_checkpoints="checkpoints" in kinds)
        if not self.error:
            if had_outage:
                self._log(f"remote store {self.store.address} works again, and all pending uploads are complete")
                self._emit_status("store_recovered")
            return True
        if not had_outage:
            what = " and ".join(sorted(kinds))
            self._log(f"{what} can't be uploaded to {self.store.address}, will retry: {self.error}")
        self._emit_status("fail", why=self.error, store=True)
        return False

    def _emit_status(self, action: str, **fields: Any) -> None:
        step = checkpoint_files.newest_unverified_step(self.run_dir)
        self._emit_event(action, step, path=self.store.address, **fields)

    def _upload(self, has_checkpoints: bool) -> None:
        """Upload the events and checkpoints that the remote store lacks, and prune old ones.

        Events go first, so that the store has those that led to a scheduled checkpoint. Checkpoints go newest first.
        """
        try:
            with file_lock(checkpoint_files.checkpoints_dir(self.run_dir) / ".sending.lock", UPLOAD_TURN_S):
                self._acquire(self.store.steps())
                now = self._queue.is_expedited or has_checkpoints
                if not upload_events(self.run_dir, self.store.address, 0.0 if now else EVENTS_S / 2):
                    self._event_bytes = 0  # so that the next check still finds them new
                self._upload_startup(has_checkpoints)
                while has_checkpoints and self._upload_one():
                    upload_events(self.run_dir, self.store.address)  # so that a reader learns of the checkpoint
                self._upload_losses()
            self.error = ""
            self.is_foreign = False
        except Exception as e:  # each storage backend has its own exception types
            self.error = describe_error(e)
            self.is_foreign = isinstance(e, ForeignStoreError)

    def _upload_startup(self, has_checkpoints: bool) -> None:
        """Upload what a new host needs before it can load any of the run's checkpoints."""
        self._startup.upload(replaces=not self.stored)
        turn_s = DOWNLOAD_TURN_S if has_checkpoints else 0.0
        if self._unsent_start and self._unsent_start.upload(self.run_dir / LOCAL_DIR, self.store.address, turn_s):
            self._unsent_start = None

    def _upload_losses(self) -> None:
        """Upload the losses by which a resume is verified, if they have changed."""
        file = self.run_dir / checkpoint_files.NEXT_LOSSES
        if file.exists() and (data := file.read_bytes()) != self._uploaded_losses:
            RemoteFS(self.store.address).publish(file.name, data)
            self._uploaded_losses = data

    def _upload_one(self) -> bool:
        """Prune the remote store, and upload the newest checkpoint that it lacks. Return False if there was none."""
        local = self._local()
        steps = self.store.steps()
        rollbacks = self._acquire(steps)
        stored = valid_checkpoints(steps, rollbacks)
        if not local:
            return False
        if rollback := rollback_log.discarded_by(local[max(local)], rollbacks):
            cause = rollback_log.cause_of(rollback.machine)
            raise ForeignStoreError(self.store.address, f"it was rolled back to step {rollback.step}: {cause}")
        self._claim.check_history(local[max(local)], stored)
        for step, metadata in valid_checkpoints(steps).items():
            if rollback := rollback_log.discarded_by(metadata, rollbacks):
                self.store.discard(step, rollback)
        for step in self._removable(steps, stored):
            self.store.remove(step)
        replaced = self._superseded({*local, *stored}, local | stored)
        unsent = newer_steps(local, stored) - replaced
        if not unsent:
            return False
        # A checkpoint to which the run may return comes before later ones that are incomplete or not finite.
        step = min(unsent & {resume_step(local), local[max(local)].get(NON_FINITE)}, default=max(unsent))
        commit = CommitId.of(local[step])
        directory = checkpoint_files.checkpoint_path(self.run_dir, step)
        self._startup.upload_listings()
        started = time.perf_counter()
        self.in_use.add(step)
        try:
            outputs = step >= max(stored, default=0) and self._outputs  # otherwise another host has stored later logs
            with outputs.checkpoint_upload(commit.step, self._queue.is_expedited) if outputs else nullcontext():
                size = self.store.send(directory, step)
                self.upload_s = seconds_since(started)
            self.stored |= {commit}
            fields = transfer_fields(self.store, commit, bytes=size, seconds=self.upload_s)
            self._emit_event("store", commit.step, **fields)
        except Exception:  # each storage backend has its own exception types
            if checkpoint_files.read_commit_id(self.run_dir, step) == commit:  # otherwise it was pruned or replaced
                raise
        finally:
            self.in_use.discard(step)
        return True

    def _removable(self, steps: Collection[int], stored: Mapping[int, Metadata]) -> set[int]:
        """Return the superseded checkpoints, except for the newest one with which the store has the program's files."""
        superseded = self._superseded(steps, stored)
        if not (superseded and self._files):
            return superseded
        for step in sorted(stored, reverse=True):
            if self._files.has_stored_files(step, is_end=bool(stored[step].get("ends"))):
                return superseded - {step}
        return superseded

    def _superseded(self, steps: Collection[int], valid: Mapping[int, Metadata]) -> set[int]:
        """Return the steps of the checkpoints that the retention policy drops from the remote store.

        The policy counts back from the newest valid checkpoint, whichever host uploaded it.
        """
        if not valid:
            return set()
        settings = self.settings
        newest = max(valid)
        best = retention.best_step(valid) if settings.keep_best else None
        trusted = valid[newest].get("trusted")
        retained = valid[newest].get("retained", ())
        keep = settings.keep_latest_k
        every = settings.keep_every
        interim = [step for step, metadata in valid.items() if metadata.get(checkpoint_files.INTERIM)]
        complete = newest_complete_step(valid)
        finite = newest_finite_step(valid)
        return set(
            retention.superseded(steps, valid, newest, keep, every, best, trusted, retained, interim, complete, finite)
        )

    def _local(self) -> dict[int, Metadata]:
        """Return step -> metadata of the valid checkpoints on disk."""
        return checkpoint_files.usable_checkpoints(self.run_dir, self._damaged)

    # Ownership -------------------------------------------------------------------------------------

    def _identity(self, stored: Mapping[int, Metadata]) -> Metadata:
        """Return the checkpoint metadata that identifies this run when the remote store's owner is checked.

        It comes from the newest local checkpoint, else from a stored one with this run's fingerprint, else from the
        fingerprint alone.
        """
        on_disk = (
            checkpoint_files.read_metadata(self.run_dir, step)
            for step in checkpoint_files.checkpoint_steps(self.run_dir)
        )
        same = (metadata for metadata in stored.values() if not differences(metadata["trajectory"], self.fingerprint))
        return next(filter(None, on_disk), None) or next(same, {"step": 0, "trajectory": self.fingerprint})

    def _acquire(self, steps: Mapping[int, Metadata | None]) -> list[rollback_log.Rollback]:
        """Mark the remote store as this run's, upload the local rollback log, and return the store's rollback log."""
        stored = valid_checkpoints(steps)
        identity = self._identity(stored)
        self._claim.check_history(identity, stored, until=0)  # before anything is written
        share_run_id(self.store.address, self.run_dir)
        self._claim.acquire(identity, stored)
        rollbacks = self.store.log_rollbacks(rollback_log.read_all(self.run_dir))
        valid = valid_checkpoints(steps, rollbacks)
        self.stored = frozenset(map(CommitId.of, valid.values()))
        self.complete_step = newest_complete_step(valid) or 0
        self._listed_at = time.monotonic()
        newest = max(valid, default=0)
        is_usable = newest > self._downloader.unusable_step and not fork_between(valid[newest], identity)
        self.newest_step = newest if is_usable else 0
        return rollbacks

    def refresh(self, max_age_s: float = REFRESH_S) -> bool:
        """Update `stored` and `newest_step` unless they are recent. Return False if the store doesn't answer soon."""
        if time.monotonic() < self._listed_at + max_age_s:
            return True
        rollbacks = run_briefly(lambda: self._acquire(self.store.steps()), REFRESH_S)
        self._listed_at = time.monotonic()
        return rollbacks is not None

    def claim(self) -> None:
        """Mark the remote store as this run's before the first step, so that no other run writes to it.

        If the store is unreachable, the first upload does this instead.

        Raises:
            ConfigError: Another run has claimed the store, or a resume couldn't read it.
        """
        try:
            if self._downloader.was_reachable:
                self._acquire(self.store.steps())
                if not self.stored:
                    upload_events(self.run_dir, self.store.address)  # so that other runs see the launcher's heartbeats
                    self._claim.check_download()
                    self._startup.upload(replaces=True)
                if self._unsent_start:  # other hosts can't join without it, and the first step may wait for them
                    self.schedule_upload("events")
                    self.poll()
        except ConfigError:
            raise
        except Exception:  # each storage backend has its own exception types
            self.schedule_upload()  # the upload reports the failure, and retries

    def log_rollbacks(self) -> None:
        """Record this run's rollbacks in the remote store now, so that no host resumes from a corrupt checkpoint."""
        message = f"the remote store gave no answer within {ROLLBACK_S:g} s"
        try:
            run_with_timeout(lambda: self._acquire(self.store.steps()), ROLLBACK_S, message)
        except Exception as e:  # each storage backend has its own exception types
            self._log(
                f"the rollback can't be logged in {self.store.address} now ({describe_error(e)}); the next start of "
                "the run will try again"
            )

    # Download --------------------------------------------------------------------------------------

    def download(
        self,
        validate: Validator,
        has_live_peers: Callable[[], bool] = lambda: False,
        load_step: Callable[[], int | None] = lambda: None,
    ) -> None:
        """Prepare the run directory for a resume from the remote store. See `StoreDownloader.download`."""
        self._downloader.download(validate, has_live_peers, load_step)
