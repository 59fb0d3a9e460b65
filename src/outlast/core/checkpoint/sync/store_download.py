"""The download of a checkpoint from a run's store, when a group resumes."""

import itertools
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.config import Settings
from outlast.core.checkpoint.skip_report import Defect, report_skip
from outlast.core.events import rollback_log, seconds_since
from outlast.core.launcher import Launcher
from outlast.core.lifecycle.commit_id import CommitId
from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.incomplete import LOST, MAX_REPEATED_S, skipped_steps
from outlast.core.run_dir.run_identity import Metadata
from outlast.core.store.checkpoint_store import CheckpointStore, valid_checkpoints
from outlast.core.store.client.remote_fs import RemoteFS, describe_error, is_permanent
from outlast.core.store.client.retries import retry
from outlast.core.store.run_id import check_run_id
from outlast.core.store.store_ownership import StoreClaim
from outlast.errors import ConfigError, StorageError, UserError
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.files.file_lock import file_lock
from outlast.utils.messages.formatting import join_some

DOWNLOAD_TURN_S = 600.0
"""Seconds for which a group leaves a download to another one of its run directory. After that, both download."""

Validator = Callable[[Metadata, str], object]
"""Takes a stored checkpoint's metadata and URL, and raises `UserError` if the run can't resume from it."""


class StoreDownloader:
    """Brings a run directory up to date with its store.

    Args:
        config: The run's settings.
        launcher: Knows whether the store's run is finished.
        store: The store.
        claim: Checks that the store belongs to this run.
        identity: Returns the metadata that identifies this run, given that of the stored checkpoints by step.
        local: Returns step -> metadata of the valid checkpoints on disk.
        emit_event: Emits a `checkpoint` event.
        log: Prints a console line.
        delays_s: The delays between the attempts.

    Attributes:
        was_reachable: Whether the store could be read.
        unusable_step: The step of a stored checkpoint that couldn't be downloaded, so that an older one is used, or 0.
    """

    def __init__(
        self,
        config: Settings,
        launcher: Launcher,
        store: CheckpointStore,
        claim: StoreClaim,
        identity: Callable[[Mapping[int, Metadata]], Metadata],
        local: Callable[[], dict[int, Metadata]],
        emit_event: Callable[..., None],
        log: Callable[[str], None],
        delays_s: Sequence[float],
    ) -> None:
        self._run_dir = Path(config.job.run_dir)
        self._requested_step = config.checkpoint.load_step
        self._allow_change = config.checkpoint.allow_change
        self._prefers_store = bool(config.fault_tolerance.bucket)
        """Whether a peer's state would travel through the store too."""
        self._launcher = launcher
        self._store = store
        self._claim = claim
        self._identity = identity
        self._local = local
        self._emit_event = emit_event
        self._log = log
        self._delays_s = delays_s
        self.was_reachable = False
        self.unusable_step = 0

    def download(
        self,
        validate: Validator,
        has_live_peers: Callable[[], bool],
        load_step: Callable[[], int | None],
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
        checkpoint_files.checkpoints_dir(self._run_dir).mkdir(parents=True, exist_ok=True)
        attempts = itertools.count()

        def attempt() -> None:
            self._try_download(validate, has_live_peers, load_step, is_last=next(attempts) == len(self._delays_s))

        def announce(error: Exception, delay_s: float) -> None:
            self._log(f"{self._store.address} can't be read, retrying in {delay_s} s: {describe_error(error)}")

        with file_lock(checkpoint_files.checkpoints_dir(self._run_dir) / ".fetching.lock", DOWNLOAD_TURN_S):
            try:
                retry(attempt, self._delays_s, announce)
            except UserError:
                raise
            except Exception as e:  # each storage backend has its own exception types
                raise StorageError(
                    f"{self._store.address} can't be read, and there is no checkpoint on disk to resume: "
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
        local = checkpoint_files.newest_step(self._run_dir, None)
        steps = None
        try:
            steps = self._store.steps()
            candidates = self._candidates(steps, validate, load_step)
            if candidates and (self._prefers_store or load_step() is not None or not has_live_peers()):
                self._download_first(candidates, validate)
            self.was_reachable = True
        except UserError:
            raise
        except Exception as e:  # each storage backend has its own exception types
            error = describe_error(e)
            if steps is None and not local and is_permanent(e):
                raise ConfigError(
                    f'checkpoint.store = "{self._store.address}" can\'t be read: {error}; check the URL and credentials'
                ) from None
            # A store that could be listed has a newer checkpoint, and a retry reuses the files that have arrived.
            if not ((local and (steps is None or is_last)) or has_live_peers()):
                raise
            what = "resuming from the local checkpoint" if local else "recovering the state from other groups"
            self._log(f"{self._store.address} can't be read; {what}: {error}")
            self.unusable_step = max(steps, default=0) if local and steps else 0

    def _candidates(
        self, steps: Mapping[int, Metadata | None], validate: Validator, load_step: Callable[[], int | None]
    ) -> list[int]:
        """Return the steps of the remote checkpoints that are worth downloading, best first.

        This first checks that the store belongs to this run, and copies its rollback log into the run directory.
        """
        check_run_id(self._store.address, self._run_dir)
        rollbacks = self._store.rollbacks()
        stored = valid_checkpoints(steps, rollbacks)
        identity = self._identity(valid_checkpoints(steps))
        if stored and not identity["step"]:  # an empty directory continues the stored run, if its settings allow
            step = self._requested_step if self._requested_step in stored else max(stored)
            identity = stored[step]
            validate(identity, self._store.checkpoint_url(step))
        self._claim.check(identity, valid_checkpoints(steps))
        rollback_log.append_new(self._run_dir, rollbacks)
        stored = valid_checkpoints(steps, rollback_log.read_all(self._run_dir))
        local = self._local()
        if (step := load_step()) is not None:
            return [step] if step in stored and not checkpoint_files.is_valid(self._run_dir, step) else []
        if local:
            self._claim.check_history(local[max(local)], stored)
        self._check_not_deleted({*steps, *checkpoint_files.checkpoint_steps(self._run_dir)})
        skipped = self._skip_incomplete(stored, local)
        stored = {step: metadata for step, metadata in stored.items() if step not in skipped}
        local = {step: metadata for step, metadata in local.items() if step not in skipped}
        newest = max(local, default=0)
        if newest == max(stored, default=0):  # the copy on disk may be damaged although its sizes are right
            newest_first = sorted(local, reverse=True)
            newest = next((step for step in newest_first if checkpoint_files.is_valid(self._run_dir, step)), 0)
        for step, problem in [*self._store.unreadable.items()]:
            if step > max([newest, *stored]):
                self._report_skip(step, "damaged", problem)
        intact = {step: metadata for step, metadata in local.items() if step <= newest}
        candidates = sorted((step for step in newer_steps(stored, intact) if step >= newest), reverse=True)
        return self._with_files(candidates, stored, local_step=newest)

    def _skip_incomplete(self, stored: Mapping[int, Metadata], local: Mapping[int, Metadata]) -> Collection[int]:
        """Return the steps of the incomplete checkpoints that the resume skips. The loader reports those on disk."""
        skipped = skipped_steps({**stored, **local}, self._allow_change)
        self._store.damaged.update(skipped.keys() & stored.keys())  # so that they are replaced
        for step in sorted(skipped.keys() - local.keys()):
            self._report_skip(step, "incomplete", skipped[step])
        return skipped.keys()

    def _with_files(self, steps: list[int], stored: Mapping[int, Metadata], local_step: int) -> list[int]:
        """Skip the newest checkpoints if their host was lost before it had uploaded the program's earlier files.

        If that would repeat much, the run continues without those files, and its launcher fails at the end.
        """
        if not (files := self._launcher.files):
            return steps
        lacking = dict[int, list[str]]()
        for step in steps:
            if not (names := files.unstored_files(step, is_end=bool(stored[step].get("ends")))):
                break
            lacking[step] = names
        if not lacking:
            return steps
        newest = steps[0]
        earlier = max(steps[len(lacking) :], default=local_step)
        if stored.get(earlier, {}).get(LOST) and not stored[newest].get(LOST):  # the program would reject that one
            return steps
        if (newest - earlier) * files.step_duration_s(newest, bool(stored[newest].get("ends"))) > MAX_REPEATED_S:
            return steps
        for step, names in lacking.items():
            self._report_skip(step, "lacks files", f"its host didn't finish uploading {join_some(names)}")
            self._store.damaged.add(step)  # so that it is replaced
        return steps[len(lacking) :]

    def _check_not_deleted(self, steps: Collection[int]) -> None:
        """Reject a finished run whose last checkpoint isn't among some steps, because it would be trained again."""
        address = self._store.address
        finished = self._launcher.finished_step(address, steps, rollback_log.read_all(self._run_dir))
        if finished and finished not in steps:
            raise ConfigError(
                f"the run in {address} has finished at step {finished}, and that checkpoint was deleted: fetch the "
                f"results with `outlast download {address} DIR`, or train again in another checkpoint.store"
            )

    def _download_first(self, steps: Sequence[int], validate: Validator) -> None:
        for step in steps:
            url = self._store.checkpoint_url(step)
            started = time.perf_counter()
            found = self._store.fetch(self._run_dir, step, lambda metadata, url=url: validate(metadata, url))
            if not found:
                with suppress(FileNotFoundError):
                    losses = RemoteFS(self._store.address).read(
                        checkpoint_files.NEXT_LOSSES, checkpoint_files.MAX_NEXT_LOSSES_BYTES
                    )
                    write_atomic(self._run_dir / checkpoint_files.NEXT_LOSSES, losses.decode(errors="replace"))
                commit = checkpoint_files.read_commit_id(self._run_dir, step)
                self._emit_event(
                    "fetch", commit.step, **transfer_fields(self._store, commit, seconds=seconds_since(started))
                )
                self._log(f"downloaded the checkpoint of step {step} from {self._store.address}")
                return
            self._report_skip(step, "damaged", "; ".join(found))

    def _report_skip(self, step: int, defect: Defect, why: str) -> None:
        report_skip(self._log, self._emit_event, step, defect, why, path=self._store.checkpoint_url(step))


def newer_steps(source: Mapping[int, Metadata], target: Mapping[int, Metadata]) -> set[int]:
    """Return the steps of the checkpoints in `source` that `target` lacks, or has only from an earlier round."""
    return {
        step
        for step, metadata in source.items()
        if step not in target or CommitId.of(metadata) > CommitId.of(target[step])
    }


def transfer_fields(store: CheckpointStore, commit: CommitId, **measurements: float) -> dict[str, Any]:
    """Return the fields of the `checkpoint` event about an upload or a download, other than its action and step."""
    fields: dict[str, Any] = {"path": store.checkpoint_url(commit.step), **measurements}
    if commit.round:
        fields["round"] = commit.round
    return fields
