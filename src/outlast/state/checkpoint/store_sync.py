"""Synchronization of checkpoints with a remote store: background uploads, and download on resume.

A thread uploads whatever is scheduled at once, however long the running step takes. Checkpoints are written to disk
first, so a store outage never stops training; missing uploads are retried later.
"""

import itertools
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from threading import Condition, Thread
from typing import Any, Literal

from outlast.config import Settings
from outlast.config.launch_context import launch_context
from outlast.errors import ConfigError, StorageError, UserError
from outlast.events import event_files, rollback_log, seconds_since
from outlast.lifecycle.commit_id import CommitId
from outlast.state.outputs import hooks
from outlast.state.outputs.finished import read_finished_step
from outlast.state.storage import checkpoint_files
from outlast.state.storage.checkpoint_store import CheckpointStore, valid_checkpoints
from outlast.state.storage.event_sync import upload_events
from outlast.state.storage.remote_fs import RemoteFS, describe_error, is_permanent
from outlast.state.storage.retries import backoff, retry
from outlast.state.storage.run_id import check_run_id, share_run_id
from outlast.state.storage.run_identity import Metadata, differences, fork_between
from outlast.state.storage.starting_checkpoint import LOCAL_DIR, StartingCheckpoint
from outlast.state.storage.startup_files import StartupUploader
from outlast.state.storage.store_outage import POOL_OUTAGE_S
from outlast.state.storage.store_ownership import ForeignStoreError, StoreClaim
from outlast.utils.atomic_fs import write_atomic
from outlast.utils.background import run_briefly, run_with_timeout
from outlast.utils.file_lock import file_lock

EVENTS_S = 30.0
"""Interval between checks for new events to upload."""
TRIES_S = tuple(backoff())
"""Delays between retries. A blocking caller gives up after the last; background uploads retry indefinitely."""
ROLLBACK_S = 15.0
"""Seconds to wait for a rollback to be recorded in the remote store. After that, the next start records it."""
REFRESH_S = 5.0
"""Seconds that a group waits for a listing of the store before it trains on, and for which that listing is reused."""
UPLOAD_TURN_S = 60.0
DOWNLOAD_TURN_S = 600.0
"""Seconds for which a group leaves the transfers to another one of its run directory. After that, both transfer."""

Upload = Literal["checkpoints", "events"]
Validator = Callable[[Metadata, str], object]
"""Takes a stored checkpoint's metadata and URL, and raises `UserError` if the run can't resume from it."""


class StoreSync:
    """Uploads a run's checkpoints and events to its remote store, and downloads checkpoints. Used on rank 0 only.

    Args:
        config: The run's settings.
        damaged: Steps whose local checkpoints are known to be damaged. The caller keeps adding to it.
        emit_event: Emits a `checkpoint` event.
        log: Prints a console line.
        has_ended: Returns whether this process has left the run, which ends the uploads.
    """

    def __init__(
        self,
        config: Settings,
        damaged: Collection[int],
        emit_event: Callable[..., None],
        log: Callable[[str], None],
        has_ended: Callable[[], bool] = lambda: False,
    ) -> None:
        self.run_dir, self.settings = Path(config.job.run_dir), config.checkpoint
        self.store = CheckpointStore(self.settings.store)
        self.fingerprint: Mapping[str, Any] = {}
        """The run fingerprint (the settings that affect the weights), which identifies a run without checkpoints."""
        self.in_use: set[int] = set()
        """Steps of the local checkpoints that are being uploaded, which must not be pruned."""
        self.stored = frozenset[CommitId]()
        """The valid checkpoints that the remote store had when it was last listed."""
        self.newest_step = 0
        """The highest of their steps that a restart would resume from, or 0."""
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
        self._prefers_store = bool(config.fault_tolerance.bucket)
        """Whether a peer's state would travel through the store too."""
        self._outage = self._reachable = False
        self._damaged, self._emit_event, self._log, self._has_ended = damaged, emit_event, log, has_ended
        self._changed = Condition()
        """Guards the schedule of uploads, and wakes the thread."""
        self._pending, self._uploading = set[Upload](), set[Upload]()
        self._retry_at, self._failures, self._patient_until = 0.0, 0, 0.0
        self._listed_at, self._unusable_step = -math.inf, 0
        self._uploaded_losses, self._event_bytes = b"", 0
        self._events_at, self._is_expedited = 0.0, False  # upload at once, in case this host is soon lost
        self._thread = Thread(target=self._run, name="store upload", daemon=True)

    # Upload ----------------------------------------------------------------------------------------

    def schedule_upload(self, what: Upload = "checkpoints") -> None:
        """Have any new local checkpoint uploaded, along with the events that led to it. Any thread may call this."""
        with self._changed:
            self._pending |= {what, "events"}
            self._changed.notify()

    def expedite(self, what: Upload = "events") -> None:
        """Schedule an upload without delay and reset the retry count, because a caller is about to wait for it."""
        with self._changed:
            self._is_expedited, self._retry_at, self._failures = True, 0.0, 0
            self._patient_until = time.monotonic() + (POOL_OUTAGE_S if launch_context.plan.is_in_pool else 0.0)
            self.schedule_upload(what)

    def on_capture(self, step: int) -> None:
        """Note that a step's checkpoint is being taken, so that the files written until now are stored with it."""
        hooks.note_step(step, has_led=True)

    @property
    def retries_exhausted(self) -> bool:
        """Whether to stop waiting for an upload: all retries failed, or the remote store belongs to another run."""
        return self.is_foreign or (self._failures > len(TRIES_S) and time.monotonic() > self._patient_until)

    def poll(self) -> bool:
        """Start uploading, unless that has begun. Return whether any work remains."""
        with self._changed:
            if self._thread.ident is None:
                self._thread.start()
            return bool(self._pending or self._uploading)

    def _run(self) -> None:
        while not self._has_ended():
            with self._changed:
                now = time.monotonic()
                if now >= self._events_at:
                    self._events_at = now + EVENTS_S
                    if self._has_new_events() and not self._is_expedited:  # else a caller waits for the last upload
                        self._pending.add("events")
                if not self._pending or now < self._retry_at:
                    self._changed.wait((self._retry_at if self._pending else self._events_at) - now)
                    continue
                self._uploading, self._pending = self._pending, set()
            self._upload()
            with self._changed:
                self._report_result()
                self._uploading = set()

    def _has_new_events(self) -> bool:
        before = self._event_bytes
        with suppress(OSError):
            self._event_bytes = sum(file.stat().st_size for file in event_files(self.run_dir))
        return self._event_bytes != before

    def _report_result(self) -> None:
        if not self.error:
            if self._outage:
                self._log(f"remote store {self.store.address} works again, and all pending uploads are complete")
                self._emit_status("store_recovered")
            self._failures, self._outage = 0, False
            return
        if not self._outage:
            what = " and ".join(sorted(self._uploading))
            self._log(f"{what} can't be uploaded to {self.store.address}, will retry: {self.error}")
        self._outage = True
        self._emit_status("fail", why=self.error, store=True)
        self._retry_at = time.monotonic() + TRIES_S[min(self._failures, len(TRIES_S) - 1)]
        self._failures += 1
        self._pending |= self._uploading

    def _emit_status(self, action: str, **fields: Any) -> None:
        step = checkpoint_files.newest_unverified_step(self.run_dir)
        self._emit_event(action, step, path=self.store.address, **fields)

    def _upload(self) -> None:
        """Upload the events and checkpoints that the remote store lacks, and prune old ones.

        Events go first, so that the store has those that led to a scheduled checkpoint. Checkpoints go newest first.
        """
        try:
            with file_lock(checkpoint_files.checkpoints_dir(self.run_dir) / ".sending.lock", UPLOAD_TURN_S):
                self._acquire(self.store.steps())
                now = self._is_expedited or "checkpoints" in self._uploading
                if not upload_events(self.run_dir, self.store.address, 0.0 if now else EVENTS_S / 2):
                    self._event_bytes = 0  # so that the next check still finds them new
                self._upload_startup()
                while "checkpoints" in self._uploading and self._upload_one():
                    upload_events(self.run_dir, self.store.address)  # so that a reader learns of the checkpoint
                self._upload_losses()
            self.error, self.is_foreign = "", False
        except Exception as e:  # each storage backend has its own exception types
            self.error, self.is_foreign = describe_error(e), isinstance(e, ForeignStoreError)

    def _upload_startup(self) -> None:
        """Upload what a new host needs before it can load any of the run's checkpoints."""
        self._startup.upload(replaces=not self.stored)
        turn_s = DOWNLOAD_TURN_S if "checkpoints" in self._uploading else 0.0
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
        local, steps = self._local(), self.store.steps()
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
        for step in self._superseded(steps, stored):
            self.store.remove(step)
        replaced = self._superseded({*local, *stored}, local | stored)
        step = max(_newer_steps(local, stored) - replaced, default=None)
        if step is None:
            return False
        commit = CommitId.of(local[step])
        directory, started = checkpoint_files.checkpoint_path(self.run_dir, step), time.perf_counter()
        self.in_use.add(step)
        try:
            is_newest = step >= max(stored, default=0)  # otherwise another host has stored later logs
            with hooks.checkpoint_upload(is_urgent=self._is_expedited) if is_newest else nullcontext():
                size, self.upload_s = self.store.send(directory, step), seconds_since(started)
            self.stored |= {commit}
            self._emit_transfer("store", commit, bytes=size, seconds=self.upload_s)
        except Exception:  # each storage backend has its own exception types
            if checkpoint_files.read_commit_id(self.run_dir, step) == commit:  # otherwise it was pruned or replaced
                raise
        finally:
            self.in_use.discard(step)
        return True

    def _emit_transfer(self, action: str, commit: CommitId, **fields: Any) -> None:
        if commit.round:
            fields["round"] = commit.round
        self._emit_event(action, commit.step, path=self.store.checkpoint_url(commit.step), **fields)

    def _superseded(self, steps: Collection[int], valid: Mapping[int, Metadata]) -> set[int]:
        """Return the steps of the checkpoints that the retention policy drops from the remote store.

        The policy counts back from the newest valid checkpoint, whichever host uploaded it.
        """
        if not valid:
            return set()
        settings, newest = self.settings, max(valid)
        best = checkpoint_files.best_step(valid) if settings.keep_best else None
        trusted, retained = valid[newest].get("trusted"), valid[newest].get("retained", ())
        keep, every = settings.keep_latest_k, settings.keep_every
        interim = [step for step, metadata in valid.items() if metadata.get(checkpoint_files.INTERIM)]
        return set(checkpoint_files.superseded(steps, valid, newest, keep, every, best, trusted, retained, interim))

    def _local(self) -> dict[int, Metadata]:
        """Return step -> metadata of the valid checkpoints on disk."""
        steps = checkpoint_files.complete_steps(self.run_dir, self._damaged)
        metadata = {step: checkpoint_files.read_metadata(self.run_dir, step) for step in steps}
        return valid_checkpoints(metadata, rollback_log.read_all(self.run_dir))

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
        metadata = next(filter(None, on_disk), None) or next(same, {"step": 0, "trajectory": self.fingerprint})
        if metadata["trajectory"] == self.fingerprint and not metadata.get("changes"):
            # only this process's fingerprint object can verify an older version's hashes
            return {**metadata, "trajectory": self.fingerprint}
        return metadata

    def _acquire(self, steps: Mapping[int, Metadata | None]) -> list[rollback_log.Rollback]:
        """Mark the remote store as this run's, upload the local rollback log, and return the store's rollback log."""
        stored = valid_checkpoints(steps)
        identity = self._identity(stored)
        self._claim.check_history(identity, stored, until=0)  # before anything is written
        share_run_id(self.store.address, self.run_dir)
        self._claim.acquire(identity, stored)
        rollbacks = self.store.log_rollbacks(rollback_log.read_all(self.run_dir))
        valid = valid_checkpoints(steps, rollbacks)
        self.stored, self._listed_at = frozenset(map(CommitId.of, valid.values())), time.monotonic()
        newest = max(valid, default=0)
        self.newest_step = newest if newest > self._unusable_step and not fork_between(valid[newest], identity) else 0
        return rollbacks

    def refresh(self) -> None:
        """Update `newest_step`, unless the store was just listed or doesn't answer soon."""
        if time.monotonic() > self._listed_at + REFRESH_S:
            run_briefly(lambda: self._acquire(self.store.steps()), REFRESH_S)
            self._listed_at = time.monotonic()

    def claim(self) -> None:
        """Mark the remote store as this run's before the first step, so that no other run writes to it.

        If the store is unreachable, the first upload does this instead.

        Raises:
            ConfigError: Another run has claimed the store, or a resume couldn't read it.
        """
        try:
            if self._reachable:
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
        """Download the remote store's rollback log, and its newest valid checkpoint if that is newer than local ones.

        Args:
            validate: Checks a checkpoint before it is downloaded.
            has_live_peers: Returns whether other groups can provide the state, which saves the download.
            load_step: Returns the step to download instead of the newest, if a rollback to it is pending.

        Raises:
            ConfigError: The store can't be used, or belongs to another run.
            StorageError: The store can't be read now, and there is no local checkpoint to resume from.
        """
        checkpoint_files.checkpoints_dir(self.run_dir).mkdir(parents=True, exist_ok=True)
        attempts = itertools.count()

        def attempt() -> None:
            self._try_download(validate, has_live_peers, load_step, is_last=next(attempts) == len(TRIES_S))

        def announce(error: Exception, delay_s: float) -> None:
            self._log(f"{self.store.address} can't be read, retrying in {delay_s} s: {describe_error(error)}")

        with file_lock(checkpoint_files.checkpoints_dir(self.run_dir) / ".fetching.lock", DOWNLOAD_TURN_S):
            try:
                retry(attempt, TRIES_S, announce)
            except UserError:
                raise
            except Exception as e:  # each storage backend has its own exception types
                raise StorageError(
                    f"{self.store.address} can't be read, and there is no checkpoint on disk to resume: "
                    f"{describe_error(e)}; check checkpoint.store, the credentials and the network"
                ) from None

    def _try_download(
        self,
        validate: Validator,
        has_live_peers: Callable[[], bool],
        load_step: Callable[[], int | None],
        is_last: bool,
    ) -> None:
        """Make one attempt at `download`. The driver's error propagates unless the group can do without the store."""
        local, steps = checkpoint_files.newest_step(self.run_dir, None), None
        try:
            steps = self.store.steps()
            candidates = self._candidates(steps, validate, load_step)
            if candidates and (self._prefers_store or load_step() is not None or not has_live_peers()):
                self._download_first(candidates, validate)
            self._reachable = True
        except UserError:
            raise
        except Exception as e:  # each storage backend has its own exception types
            error = describe_error(e)
            if steps is None and not local and is_permanent(e):
                raise ConfigError(
                    f'checkpoint.store = "{self.store.address}" can\'t be read: {error}; check the URL and credentials'
                ) from None
            # A store that could be listed has a newer checkpoint, and a retry reuses the files that have arrived.
            if not ((local and (steps is None or is_last)) or has_live_peers()):
                raise
            what = "resuming from the local checkpoint" if local else "recovering the state from other groups"
            self._log(f"{self.store.address} can't be read; {what}: {error}")
            self._unusable_step = max(steps, default=0) if local and steps else 0

    def _candidates(
        self, steps: Mapping[int, Metadata | None], validate: Validator, load_step: Callable[[], int | None]
    ) -> list[int]:
        """Return the steps of the remote checkpoints that are worth downloading, best first.

        This first checks that the store belongs to this run, and copies its rollback log into the run directory.
        """
        check_run_id(self.store.address, self.run_dir)
        rollbacks = self.store.rollbacks()
        stored, identity = valid_checkpoints(steps, rollbacks), self._identity(valid_checkpoints(steps))
        if stored and not identity["step"]:  # an empty directory continues the stored run, if its settings allow
            step = self.settings.load_step if self.settings.load_step in stored else max(stored)
            identity = stored[step]
            validate(identity, self.store.checkpoint_url(step))
        self._claim.check(identity, valid_checkpoints(steps))
        rollback_log.append_new(self.run_dir, rollbacks)
        stored, local = valid_checkpoints(steps, rollback_log.read_all(self.run_dir)), self._local()
        if (step := load_step()) is not None:
            return [step] if step in stored and not checkpoint_files.is_valid(self.run_dir, step) else []
        if local:
            self._claim.check_history(local[max(local)], stored)
        self._check_not_deleted({*steps, *checkpoint_files.checkpoint_steps(self.run_dir)})
        newest = max(local, default=0)
        if newest == max(stored, default=0):  # the copy on disk may be damaged although its sizes are right
            newest = checkpoint_files.newest_step(self.run_dir) or 0
        for step, problem in [*self.store.unreadable.items()]:
            if step > max([newest, *stored]):
                self._report_damaged(step, problem)
        intact = {step: metadata for step, metadata in local.items() if step <= newest}
        return sorted((step for step in _newer_steps(stored, intact) if step >= newest), reverse=True)

    def _check_not_deleted(self, steps: Collection[int]) -> None:
        """Reject a finished run whose last checkpoint isn't among some steps, because it would be trained again."""
        address = self.store.address
        finished = read_finished_step(address, steps, rollback_log.read_all(self.run_dir))
        if finished and finished not in steps:
            raise ConfigError(
                f"the run in {address} has finished at step {finished}, and that checkpoint was deleted: fetch the "
                f"results with `outlast download {address} DIR`, or train again in another checkpoint.store"
            )

    def _download_first(self, steps: Sequence[int], validate: Validator) -> None:
        for step in steps:
            url, started = self.store.checkpoint_url(step), time.perf_counter()
            found = self.store.fetch(self.run_dir, step, lambda metadata, url=url: validate(metadata, url))
            if not found:
                with suppress(FileNotFoundError):
                    losses = RemoteFS(self.store.address).read(checkpoint_files.NEXT_LOSSES, 1 << 20)
                    write_atomic(self.run_dir / checkpoint_files.NEXT_LOSSES, losses.decode(errors="replace"))
                commit = checkpoint_files.read_commit_id(self.run_dir, step)
                self._emit_transfer("fetch", commit, seconds=seconds_since(started))
                self._log(f"downloaded the checkpoint of step {step} from {self.store.address}")
                return
            self._report_damaged(step, "; ".join(found))

    def _report_damaged(self, step: int, problem: str) -> None:
        self._log(f"skipping the damaged checkpoint of step {step}: {problem}")
        self._emit_event("skip", step, path=self.store.checkpoint_url(step), why=problem)


def _newer_steps(source: Mapping[int, Metadata], target: Mapping[int, Metadata]) -> set[int]:
    """Return the steps of the checkpoints in `source` that `target` lacks, or has only from an earlier round."""
    return {
        step
        for step, metadata in source.items()
        if step not in target or CommitId.of(metadata) > CommitId.of(target[step])
    }
