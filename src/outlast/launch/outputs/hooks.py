"""What a rank does about the outputs at points of the run. Each call does nothing unless its launcher copies them."""

import atexit
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cache, partial

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.config.context.placement import Local
from outlast.core.events import rollback_log
from outlast.core.store.client.remote_fs import describe_error
from outlast.core.store.client.retries import backoff, retry
from outlast.errors import DataError, StorageError
from outlast.launch.outputs.activity import activity_watcher
from outlast.launch.outputs.copy_requests import mark_step_end, request_copy
from outlast.launch.outputs.index import OutputIndex, describe_lost, withdraw
from outlast.launch.outputs.journal import CLOCK_TICK_NS, Journal, note, note_training_start, set_point
from outlast.launch.outputs.names import is_excluded, path_of
from outlast.launch.outputs.records import (
    Behind,
    Capture,
    Leader,
    Sources,
    Step,
    Takeover,
    Trained,
    version_of,
)
from outlast.launch.outputs.restarts.manifest import manifests_of
from outlast.launch.outputs.restarts.stored_versions import on_checkpoint_stored, upload_manifests
from outlast.launch.outputs.restore import FileRestorer, restore_logs
from outlast.launch.outputs.saved_models import SavedModels
from outlast.launch.outputs.selection import LocalFile
from outlast.launch.outputs.takeover import take_over
from outlast.launch.outputs.transfer import FileUploader
from outlast.launch.outputs.verification import damaged_error
from outlast.programs.records.script_arguments import describe_arguments
from outlast.programs.records.script_sources import relative_source_hashes
from outlast.utils.background import run_briefly, run_cancellable, run_with_timeout
from outlast.utils.files.file_lock import file_lock
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.formatting import join_some
from outlast.utils.messages.log import logger
from outlast.utils.processes.shutdown import flush_files

CHECKPOINT_WAIT_S = 10.0
"""How long a checkpoint's upload waits for the files that were written before it."""
URGENT_WAIT_S = 3.0
"""The same for the last checkpoint, which may have little time."""
SILENCE_S = 10.0
"""How long a leaving leader waits for a first answer of the store."""
RESTORE_TURN_S = 600.0
"""How long a group leaves the download of outputs to another one of its host. After that, both download."""
RESTORE_RETRY_DELAYS_S = tuple(backoff(patience_s=5))
INDEX_TIMEOUT_S = 10.0
"""How long a new leader, and so all groups, wait for each attempt to read the index."""
FRESH_INDEX_S = 0.1
"""After a longer wait for a lock, it reads the index again, because its predecessor may still be uploading."""
FOLLOWER_NOTE_S = 10.0
"""The interval at which a host that writes no checkpoints notes the step, so that a rollback can discard its files."""

_committed_step = 0
_committed_ns = 0
_has_led_last_step = False
_process_started_ns: int | None = None
_step_noted_at = time.monotonic()
_sources: Sources | None = None


def on_process_start() -> None:
    """Note that this rank is about to run the program."""
    global _process_started_ns
    _process_started_ns = time.time_ns()
    atexit.register(note_sources)
    atexit.register(activity_watcher.record_native_writes)
    activity_watcher.install()


def note_start(config: Settings, rank: int, step: int) -> None:
    """Record that training begins, and with which code."""
    global _sources, _committed_ns
    _committed_ns = time.time_ns()
    note_training_start(config, rank, step)
    activity_watcher.on_training_start()
    if Journal.of_this_rank():
        if not _sources and (program := launch_context.plan.program):
            allow_change = launch_context.config.checkpoint.allow_change
            _sources = Sources(
                {}, describe_arguments(program.args), allow_change, rank=f"g{launch_context.group}.{rank}"
            )
        note_sources()


def note_sources() -> None:
    """Record the code of a rank that has begun to train. A file keeps its first hash, as a later edit doesn't run."""
    global _sources
    if _sources:
        _sources = replace(_sources, hashes={**relative_source_hashes(), **_sources.hashes})
        note(_sources)


def on_start(step: int, is_cancelled: Callable[[], bool], has_files: bool = False) -> None:
    """Bring this host's files to the step at which a group has been accepted.

    `has_files` says that a manifest has done the former; see `restarts`.

    Raises:
        UserError: The files can't be downloaded, or the store has lost one.
    """
    if journal := Journal.of_this_rank():
        history = journal.read()
        rollbacks = rollback_log.read_all(journal.run_dir)
        known = history.steps[-1].rollbacks if history.steps else ()
        if {rollback.machine for rollback in rollbacks} - {*known}:
            # All groups have restarted since the rollback, so what this one has written before training is valid.
            note_step(step, _process_started_ns)
        elif step:
            note_step(step)
        if withdrawn := run_briefly(lambda: withdraw(journal.store, rollbacks), 120.0):
            logger.info(f"the rollback has withdrawn the later outputs from the store: {join_some(withdrawn)}")
        if not has_files:
            _download(partial(_restore_outputs, journal, step, is_cancelled), is_cancelled)
        if not has_files and launch_context.plan.has_single_launcher:
            _take_over(step, is_cancelled)


def _restore_outputs(journal: Journal, step: int, is_cancelled: Callable[[], bool]) -> None:
    """Download what the program has written on other hosts before a step, and the logs."""
    max_bytes = journal.read().max_restore_bytes
    # The uploads report an outage.
    if step and launch_context.plan.program and (index := run_briefly(lambda: OutputIndex.read(journal.store))):
        with file_lock(journal.lock_file("restore"), RESTORE_TURN_S):
            restorer = FileRestorer(journal, index, step, is_cancelled)
            max_bytes -= restorer.restore(max_bytes)
        _check_restored(journal, restorer, step)
    restore_logs(journal, is_cancelled, max_bytes)


def on_becoming_leader(step: int, is_cancelled: Callable[[], bool] = bool) -> None:
    """Give this host the files that the program had after a step, before its code runs here as the main process.

    Raises:
        UserError: As for `on_start`.
    """
    if not launch_context.plan.has_single_launcher:  # otherwise the previous leader has had the same disk
        _take_over(step, is_cancelled)


def _take_over(step: int, is_cancelled: Callable[[], bool]) -> None:
    has_other_hosts = not isinstance(launch_context.plan.placement, Local)
    journal = Journal.of_this_rank()
    if not (journal and launch_context.plan.program and (step or has_other_hosts)):
        return
    point = journal.read().last_start.training, step
    set_point(point)

    def read_index() -> OutputIndex:
        return run_with_timeout(lambda: OutputIndex.read(journal.store), INDEX_TIMEOUT_S)

    def fetch() -> None:
        # In an outage, the launcher's download may hold the lock for minutes, so the store must answer first.
        index = read_index()
        read_at = time.monotonic()
        with file_lock(journal.lock_file("restore"), RESTORE_TURN_S):
            if time.monotonic() > read_at + FRESH_INDEX_S:
                index = read_index()
            restorer = take_over(journal, index, point, has_other_hosts, is_cancelled)
        if restorer:
            _check_restored(journal, restorer, step)
        journal.note(Behind(False))

    if has_other_hosts:
        note_step(step)
    if step and has_other_hosts:
        try:
            has_files = _download(fetch, is_cancelled)
        except StorageError as e:
            if journal.read().launch.is_behind:
                raise
            # A run whose script has stored nothing but logs needn't end in an outage.
            logger.info(f"leading with this host's files, which were up to date; {e}")
            has_files = False
        if not has_files:
            journal.note(Takeover(time.time()))
    else:
        with suppress(Exception):  # only a deleted file can be missing, and the uploads report an outage
            fetch()


def _download(download: Callable[[], None], is_cancelled: Callable[[], bool]) -> bool:
    """Make several attempts at a download. Return False if it is cancelled, and raise `UserError` if it fails."""

    def give_up_if_cancelled(error: Exception, delay_s: float) -> None:
        if is_cancelled() or isinstance(error, DataError):
            raise error

    try:
        attempts = partial(retry, download, RESTORE_RETRY_DELAYS_S, give_up_if_cancelled)
        run_cancellable(attempts, lambda: InterruptedError() if is_cancelled() else None)
    except DataError:
        raise
    except Exception as e:  # each driver has its own types
        if is_cancelled():
            return False
        raise StorageError(
            f"the files that the script wrote earlier can't be downloaded: {describe_error(e)}; check the store, the "
            "credentials and the network"
        ) from None
    return True


def _check_restored(journal: Journal, restorer: FileRestorer, step: int) -> None:
    """Reject a damaged output. One that was never uploaded fails the launch at its end, unless it is saved again."""
    if restorer.damaged:
        raise damaged_error(restorer.damaged)
    if lost := lost_outputs(journal, restorer.index, step):
        _warn_once(describe_lost(lost))


@cache
def _warn_once(message: str) -> None:
    logger.warning(message)


def lost_outputs(journal: Journal, index: OutputIndex, step: float) -> list[str]:
    """Return the outputs from before a step that neither the store nor this host has in their newest version."""
    lost = list[str]()
    for name in index.missing(rollback_log.read_all(journal.run_dir), step):
        if version_of(path_of(journal, name)) != index.awaited[name].file_version and not is_excluded(journal, name):
            lost.append(name)
    return lost


def on_commit(rank_name: str, is_leader: bool, step: int) -> None:
    """Tell the launcher whether this host's outputs take precedence over those of other hosts."""
    global _step_noted_at, _committed_step, _committed_ns, _has_led_last_step
    _has_led_last_step = is_leader and (_has_led_last_step or step == _committed_step + 1)
    if step != _committed_step:
        _committed_ns = time.time_ns()
    has_healed, _committed_step = step > _committed_step + 1 and not launch_context.is_semi_sync, step
    set_point((launch_context.training, step))
    activity_watcher.on_step_end()
    if is_leader and (journal := Journal.of_this_rank()):
        mark_step_end(journal)
    if (note(Leader(rank_name, is_leader)) or has_healed) and is_leader:
        note_step(step)
    elif not is_leader and time.monotonic() > _step_noted_at + FOLLOWER_NOTE_S:
        _step_noted_at = time.monotonic()
        if (journal := Journal.of_this_rank()) and not journal.read().leads:
            note_step(step)


def unstored_models() -> list[str]:
    """Return the names of the model and tensor files that this host has saved, and that the store lacks as they are.

    A trainer's checkpoints count only if they are results that no other host could rebuild. Unless something has
    changed, this takes microseconds. The first call after a save starts the upload.
    """
    return sorted(_unstored_files())


def _unstored_files() -> dict[str, LocalFile]:
    journal = Journal.of_this_rank()
    return _saved_models(journal).unstored() if journal else {}


@cache
def _saved_models(journal: Journal) -> SavedModels:
    return SavedModels(journal)


def store_for_next_leader(timeout_s: float) -> bool:
    """Have all of this host's outputs and logs uploaded, and return whether the store had them in time.

    Rank 0 of a leader calls this between two steps, before it steps down. Without a store, the result is true.
    """
    if not (journal := Journal.of_this_rank()):
        return True
    flush_files()
    mark_step_end(journal)
    deadline = time.monotonic() + timeout_s
    read_index = partial(retry, partial(OutputIndex.read, journal.store), RESTORE_RETRY_DELAYS_S)
    if timeout_s > SILENCE_S and run_briefly(read_index, SILENCE_S) is None:
        return False  # the peers wait meanwhile, so an outage mustn't use up a long grace period
    return request_copy(journal, "handover", max(0.0, deadline - time.monotonic()))


def is_complete_checkpoint(step: int) -> bool | None:
    """Return whether the store has the model and tensor files that were saved before one of its checkpoints.

    Without a store, the result is true. It is None if the store doesn't answer.
    """
    if not (journal := Journal.of_this_rank()):
        return True
    index = run_briefly(lambda: OutputIndex.read(journal.store))
    return None if index is None else index.is_complete(launch_context.training, step)


def on_capture(step: int) -> None:
    """Record that the leader takes a checkpoint, which the files that were written until now belong to."""
    activity_watcher.record_native_writes()
    note_step(step, has_led=True)
    if unstored := {name: file.version.mtime_ns for name, file in _unstored_files().items()}:
        note(Capture(launch_context.training, step, unstored))


def on_taking_the_end(rank_name: str, step: int, has_other_hosts: bool) -> None:
    """Prepare this host for leading the rest of the script, which may read what earlier leaders have written."""
    note(Trained(_committed_ns - CLOCK_TICK_NS))
    if not _has_led_last_step:  # otherwise it has the files, and those that it has deleted since must stay deleted
        on_becoming_leader(step)
    if has_other_hosts and (journal := Journal.of_this_rank()) and not journal.read().leads:
        on_commit(rank_name, True, step)


def note_step(step: int, time_ns: int | None = None, has_led: bool = False) -> None:
    """Record that the files which are written from now on, or from `time_ns` on, come after a step.

    `has_led` says that this host has led the steps since the previous record.
    """
    if journal := Journal.of_this_rank():
        rollbacks = [each.machine for each in rollback_log.read_all(journal.run_dir)]
        journal.note(Step(time_ns or time.time_ns(), step, rollbacks, has_led))


@contextmanager
def checkpoint_upload(step: int, is_urgent: bool) -> Iterator[None]:
    """Context manager for a checkpoint's upload, which follows the earlier outputs unless those take too long.

    The launcher copies them, lists the remaining ones in the store, and uploads those afterwards. If it doesn't answer,
    this process writes that list. The driver's errors propagate only if that fails too.
    """
    training = launch_context.training
    with ExitStack() as stack:
        if journal := Journal.of_this_rank():
            stack.enter_context(file_lock(journal.lock_file("checkpoint"), 0.0))
            if not request_copy(journal, "checkpoint", URGENT_WAIT_S if is_urgent else CHECKPOINT_WAIT_S, is_urgent):
                FileUploader(journal, logger.info).update_index()
            upload_manifests(journal, manifests_of(journal.run_dir))
        yield
    note(Capture(training, step, is_stored=True))
    if journal:
        with suppress(Exception), own_writes():  # the next checkpoint tries again
            on_checkpoint_stored(journal, (training, step))
