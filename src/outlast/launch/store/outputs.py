"""Copying of a host's outputs to the store, by the process that outlives its ranks: a launcher or a Ray actor."""

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import get_args

from outlast.core.events import rollback_log
from outlast.core.lifecycle import effects
from outlast.core.lifecycle.effects import drive
from outlast.core.lifecycle.ending import store_outputs
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS, describe_error
from outlast.core.store.client.retries import backoff, retry
from outlast.core.store.run_id import check_run_id
from outlast.launch.multinode.pool_end import EndWatcher
from outlast.launch.outputs import copy_requests
from outlast.launch.outputs.copy_requests import CopyRequest, Purpose
from outlast.launch.outputs.discovery import discover, note_final_versions
from outlast.launch.outputs.disk import describe_file
from outlast.launch.outputs.finished import differs_from_results, finishing_launches, is_edited
from outlast.launch.outputs.finished import is_finished as is_store_finished
from outlast.launch.outputs.hooks import lost_outputs
from outlast.launch.outputs.index import OutputIndex, by_reason, describe_lost
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.log_transfer import MAX_CHUNK_BYTES, copy_logs, join_chunks
from outlast.launch.outputs.names import FINISHED, LOGS, exclude_option, is_excluded, is_run_file, path_of, upwards
from outlast.launch.outputs.prefetch import discard_prefetched, prefetch
from outlast.launch.outputs.records import Behind, OutputVersion, Overtaken, Sources, Transfer, version_of
from outlast.launch.outputs.restarts.manifest import Manifests
from outlast.launch.outputs.restarts.storage import FileStorage
from outlast.launch.outputs.restarts.stored_versions import upload_manifests
from outlast.launch.outputs.restore import FileRestorer
from outlast.launch.outputs.selection import UNEXPECTED, Reason, Selection
from outlast.launch.outputs.transfer import FileUploader, is_sent
from outlast.launch.outputs.upkeep import open_journal
from outlast.utils.background import run_briefly, run_cancellable
from outlast.utils.files.file_lock import file_lock
from outlast.utils.messages.formatting import join_some, pluralize

INTERVAL_S = 30.0
"""Interval between copies while the program runs."""
PROMPT_INTERVAL_S = 2.0
"""The shortest one, for a leader that another host may have to replace."""
PREFETCH_INTERVAL_S = 10.0
"""The shortest interval at which a follower looks for new large outputs."""
LINK_SHARE = 0.1
"""The part of its time that a host spends on either, because the gradients need the same link."""
CHECKPOINT_TURN_S = 600.0
"""The longest time for which such a copy leaves the link to a checkpoint's upload."""
RETRY_DELAYS_S = tuple(backoff(patience_s=15))
"""Delays between the attempts at the last copy."""
SMALL_FILE_BYTES = 16 << 20
"""A checkpoint doesn't wait for a larger file in a trainer's own checkpoint, which is uploaded after it."""


class OutputCopier:
    """Copies the outputs that a journal records from now on: before each checkpoint, periodically and at the end.

    Args:
        journal: This host's journal.
        log: Prints a line. Any thread may call it.
        is_in_charge: The first value of that attribute. If it is false, the caller opens the journal.

    Attributes:
        is_in_charge: Whether anything is copied. Of the hosts of a run's only group, that is so on rank 0's.
        is_paused: Set it to abandon the periodic copies, which leaves the link to the checkpoint of a stop.
        has_waited: Set it if the groups were stopped while another launch trained the run.
        end: In a pool, knows whether another host has finished the run.
        summary: A line about the last copy, once that has succeeded.
        results_error: The error if the store lacks a result of the finished run, or "".
    """

    def __init__(self, journal: Journal, log: Callable[[str], object], is_in_charge: bool = True) -> None:
        self.journal = journal
        self.is_in_charge = is_in_charge
        self.is_paused = self.has_waited = False
        self.end: EndWatcher | None = None
        self.summary = self.results_error = ""
        self._last_selection: Selection | None = None
        self._log = log
        self._address = f"{journal.store}/outputs"
        self._uploader = FileUploader(journal, log)
        self._lock = threading.Lock()
        self._is_due = threading.Event()
        self._storage = FileStorage(journal)
        self._known_requests = {each: copy_requests.pending_request(journal, each) for each in get_args(Purpose)}
        """The last requests that need no further answer. At first, those are an earlier launch's."""
        if is_in_charge:
            open_journal(journal)
        if (file := describe_file(journal.file)) and file.is_private:
            log(
                "warning: new files here are readable only by their owner, so the store gets none of the script's "
                "small files except for its tensors; run `umask 022` before the launch"
            )
        threading.Thread(target=self._answer_requests, name="output requests", daemon=True).start()
        threading.Thread(target=self._copy_periodically, name="outputs", daemon=True).start()
        threading.Thread(target=self._prefetch_periodically, name="prefetch", daemon=True).start()

    def finish(self, has_ended: bool, is_finished: bool, is_late: Callable[[], bool]) -> tuple[bool, str]:
        """Copy the rest and publish a finished run, once the ranks have exited. Return whether that worked, and a line.

        Args:
            has_ended: Whether the run is trained. Otherwise it must have made a step: a rejected one adds nothing.
            is_finished: Whether the rest of the program has succeeded too.
            is_late: Returns whether to give up.
        """
        if not self.has_outputs(has_ended):
            return True, ""
        error = drive(store_outputs(is_finished), lambda effect: self.perform(effect, is_late))
        return not error, error or self.summary

    def has_outputs(self, has_ended: bool) -> bool:
        """End the periodic copies, and return whether there is a last one. See `finish` for the argument."""
        self.is_paused = True
        if not self.is_in_charge:
            return False
        discard_prefetched(self.journal)
        return has_ended or bool(self.journal.read().launch.leaders)

    def perform(self, effect: effects.Effect, is_late: Callable[[], bool]) -> str:
        """Perform `CopyOutputs` or `Publish`, with retries, until `is_late` says to give up. Return an error or ""."""
        call = (
            partial(self._copy_last, effect.is_complete) if isinstance(effect, effects.CopyOutputs) else self._publish
        )
        try:
            run_cancellable(
                lambda: retry(call, RETRY_DELAYS_S), lambda: TimeoutError("time ran out") if is_late() else None
            )
        except Exception as e:  # each driver has its own types
            return f"the outputs can't all be copied to {self._address}: {describe_error(e)}"
        return self.results_error if isinstance(effect, effects.Publish) else ""

    def unsent_results(self) -> list[str]:
        """Return the results without which a new host can't use the newest checkpoint."""
        if self._storage.is_returning or not self.journal.read().leads:
            return []
        return self._uploader.unsent_results()

    def _answer_requests(self) -> None:
        while True:
            time.sleep(copy_requests.POLL_S)
            for purpose, known in self._known_requests.items() if self.is_in_charge else ():
                if (request := copy_requests.pending_request(self.journal, purpose)) and request != known:
                    self._known_requests[purpose] = request
                    threading.Thread(target=self._answer, args=(purpose, request), name=purpose, daemon=True).start()

    def _answer(self, purpose: Purpose, request: CopyRequest) -> None:
        with suppress(Exception):  # without an answer, the rank meets the error itself, or does without the copy
            if purpose == "checkpoint":
                self._copy_before_checkpoint(request)
            elif purpose == "handover":
                self._copy_for_next_leader(request)
            else:
                self._is_due.set()
            copy_requests.answer(self.journal, purpose, request)

    def _copy_for_next_leader(self, request: CopyRequest) -> None:
        """Upload all outputs and logs. Raises `TimeoutError` if the time is up first, or the driver's error."""
        deadline = time.monotonic() + request.timeout_s

        def is_late() -> bool:
            return time.monotonic() > deadline

        while not is_late():
            outputs = self._copy(is_late, is_last=False, is_finished=False).outputs.values()
            history = self.journal.read()
            if all(file.is_log or is_sent(file, history) for file in outputs) and not is_late():
                return
            time.sleep(copy_requests.POLL_S)  # another thread of the program is still writing a file
        raise TimeoutError

    def _copy_before_checkpoint(self, request: CopyRequest) -> None:
        """Upload logs and other outputs side by side until a request's time is up, and list the rest in the store."""
        deadline = time.monotonic() + request.timeout_s

        def is_late() -> bool:
            return time.monotonic() > deadline

        def send_logs() -> None:
            with suppress(Exception):  # each driver has its own types
                self._uploader.versions.upload(is_late)
                copy_logs(self.journal, is_late, MAX_CHUNK_BYTES if request.is_urgent else math.inf)

        def send_files() -> Selection:
            return self._uploader.copy(
                RemoteFS(self._address, is_late),
                is_last=False,
                is_finished=False,
                timeout_s=request.timeout_s,
                max_checkpoint_bytes=SMALL_FILE_BYTES,
            )

        logs = threading.Thread(target=send_logs, name="log upload", daemon=True)
        logs.start()
        if run_briefly(send_files, request.timeout_s) is None:
            self._uploader.update_index()
        if self._uploader.has_awaited:
            self._is_due.set()
        logs.join(max(0.0, deadline - time.monotonic()))

    def _copy_periodically(self) -> None:
        duration_s = 0.0
        while True:
            self._await_next_copy(duration_s)
            with suppress(OSError), file_lock(self.journal.lock_file("checkpoint"), CHECKPOINT_TURN_S):
                pass
            self._is_due.clear()
            started_at = time.monotonic()
            with suppress(Exception):  # the ranks report an outage, and the last copy anything else
                if not self._must_wait() and self.journal.read().launch.leaders and not self._has_come_too_late():
                    self._copy(self._must_wait, is_last=False, is_finished=False)
            duration_s = time.monotonic() - started_at

    def _must_wait(self) -> bool:
        """Return whether the periodic copies are paused, or the disk has a start's files instead of the run's."""
        return self.is_paused or not self.is_in_charge or self._storage.is_returning

    def _await_next_copy(self, duration_s: float) -> None:
        """Wait until a periodic copy is due, given how long the last one took."""
        due_at = time.monotonic() + INTERVAL_S
        while not self._is_due.wait(min(max(PROMPT_INTERVAL_S, duration_s / LINK_SHARE), due_at - time.monotonic())):
            if (started_at := time.monotonic()) >= due_at:
                return
            with suppress(OSError):
                history = self.journal.read()
                may_be_replaced = history.last_start.has_other_hosts and history.leads and not self.is_paused
                if may_be_replaced and self._uploader.has_news_for_next_leader():
                    return
            duration_s = time.monotonic() - started_at

    def _prefetch_periodically(self) -> None:
        """Download the leader's large outputs while this host follows."""
        journal = self.journal
        duration_s = 0.0
        while True:
            time.sleep(max(PREFETCH_INTERVAL_S, duration_s / LINK_SHARE))
            started_at = time.monotonic()
            with suppress(Exception):  # a new leader downloads what it lacks, and reports an error
                history = journal.read()
                may_lead = any(start.has_other_hosts and start.rank == 0 for start in history.starts)
                if may_lead and not (self.is_paused or history.leads):
                    with journal.lock("restore", 0.0):
                        restorer = FileRestorer(journal, OutputIndex.read(journal.store), math.inf, bool)
                        needed = restorer.needed_versions(history.max_restore_bytes)
                        if bool(needed) != history.launch.is_behind:
                            journal.note(Behind(bool(needed)))
                        prefetch(journal, needed, lambda: self.is_paused)
            duration_s = time.monotonic() - started_at

    def _has_come_too_late(self) -> bool:
        """Return whether this host has only waited for the launch that finished the run, or joined its pool later."""
        if self.end and self.end.is_latecomer:
            return True
        return self.has_waited and is_store_finished(self.journal.store)

    def _copy(self, is_cancelled: Callable[[], bool], is_last: bool, is_finished: bool) -> Selection:
        with self._lock:
            check_run_id(self.journal.store, Path(self.journal.run_dir))  # this host may have been paused for long
            if self.end:
                self.end.poll()
            # If the time runs out, a model matters more than a large log.
            self._uploader.versions.upload(is_cancelled)
            has_all_logs = copy_logs(self.journal, is_cancelled, MAX_CHUNK_BYTES, is_last)
            remote = RemoteFS(self._address, is_cancelled)
            selection = self._uploader.copy(remote, is_last=is_last, is_finished=is_finished)
            if not has_all_logs:
                copy_logs(self.journal, is_cancelled, is_last=is_last)
            if is_finished or (is_last and self.journal.read().launch.is_superseded):
                join_chunks(self.journal)
            if is_last:
                upload_manifests(self.journal, Manifests(self.journal.run_dir))
            return selection

    def _copy_last(self, is_finished: bool) -> None:
        journal = self.journal
        if self._storage.is_returning and not is_finished:
            copy_logs(journal, is_last=True, prefix=f"{LOGS}/")
            self.summary = f"no results were copied to {self._address}, because the last start has made no step"
            return
        is_earlier_version = False
        if self._has_come_too_late():
            hashes = sources.hashes if (sources := journal.read().sources) else {}
            launches = finishing_launches(journal.store)
            if not is_edited(hashes, launches):
                journal.note(Overtaken(time.time_ns(), has_finished=True))
                is_earlier_version = differs_from_results(hashes, launches)
        selection = self._copy_everything(is_finished)
        history = journal.read()
        if history.launch.is_superseded:
            remedy = (
                "they are from a later version of the script; to go back to this one, add a comment to it and repeat "
                "the command"
                if is_earlier_version
                else "see `outlast docs machines`"
            )
            self.summary = (
                f"the run had finished, so none of the script's files in {self._address} is replaced; {remedy}"
            )
            return
        index = OutputIndex.read(journal.store)
        self.summary = f"copied {pluralize(len(selection.outputs), 'file')} to {self._address}"
        if history.leads:
            for reason, names in self._unexpected(selection, index).items():
                self.summary += f"; not copied ({reason}): {join_some(names)}"
            self._last_selection = selection

    def _copy_everything(self, is_finished: bool) -> Selection:
        """Search all of the program's directories, and copy. After a stop, the known files don't wait for that."""

        def copy() -> Selection:
            note_final_versions(self.journal)
            return self._copy(lambda: False, is_last=True, is_finished=is_finished)

        discover(self.journal, is_complete=is_finished, is_finished=is_finished)
        selection = copy()
        return copy() if not is_finished and discover(self.journal, is_complete=True) else selection

    def _unexpected(self, selection: Selection, index: OutputIndex) -> dict[str, list[str]]:
        """Return the left-out files that may be results, by reason."""
        unexpected = {name: reason for name, reason in selection.left_out.items() if reason in UNEXPECTED}
        if unexpected:  # another host with the same disk may have written and uploaded them
            stored_names = {each for name in RemoteFS(self._address).files() for each in upwards(name)}
            for name in unexpected.keys() & stored_names:
                stored = index.stored(name)
                if not stored or version_of(path_of(self.journal, name)) in (stored.file_version, None):
                    del unexpected[name]
        return by_reason(unexpected)

    def _publish(self) -> None:
        journal = self.journal
        history = journal.read()
        has_results = history.leads and any(start.rank == 0 for start in history.starts)  # a spare host has none
        step = self.end.finished_step if self.end else 0  # that host may have been lost before the last write
        if not step:
            if not has_results:
                return
            step = max(CheckpointStore(journal.store).valid_steps(), default=0)
            if self.end:
                self.end.mark_finished()
        if has_results and history.sources:
            self._note_publication(history.sources, has_trained=history.last_start.step < step)
        # The marker belongs to the last step, so a rollback to an earlier one withdraws it.
        rollbacks = rollback_log.read_all(journal.run_dir)
        marker = OutputVersion(time.time(), step - 1, [each.machine for each in rollbacks])
        journal.note(Transfer(f"{FINISHED}{step}", None, uploaded=marker))
        self._uploader.update_index(is_finished=True)
        RemoteFS(self._address).write(f"{FINISHED}{step}", b"")
        if history.leads or history.launch.is_superseded:
            self._check_results()

    def _check_results(self) -> None:
        """Set `results_error` if the store of a finished run lacks a result."""
        index = OutputIndex.read(self.journal.store)
        lost = lost_outputs(self.journal, index, math.inf)
        dispensable = index.for_resume | {*filter(is_run_file, lost)}
        unstorable = list[str]()
        suspects = self._suspects(index)
        if self._last_selection:
            dispensable -= self._last_selection.lost  # only the end shows that a checkpoint has the only model
            unstorable = by_reason(self._last_selection.left_out).get(Reason.NAME, [])
        results = [name for name in lost if name not in dispensable]
        if results:
            self.results_error = (
                f"the store lacks the last version of {join_some(results)}, which was lost with a host: fetch a "
                "checkpoint's weights with `outlast download --weights`, or repeat the step that saved it with an "
                "earlier --checkpoint.load_step"
            )
        elif unstorable:
            self.results_error = (
                f"the store lacks {join_some([*map(ascii, unstorable)])}: expected a name in UTF-8 without "
                "control characters; copy it from this host, and correct the script"
            )
        elif suspects:
            self.results_error = (
                f"the store lacks {join_some(suspects)}, because this system doesn't show whether the script or "
                "another program has written that: copy a result from its host, and have the script write it into a "
                f"directory that it creates; for any other file, pass {exclude_option(suspects)}"
            )
        elif lost:
            self._log(describe_lost(lost))

    def _suspects(self, index: OutputIndex) -> list[str]:
        """Return the files that the store lacks because a host couldn't tell whether they are results."""
        if Reason.UNATTRIBUTED not in index.left_out.values():
            return []
        names = index.left_out_by_reason(RemoteFS(self._address).files()).get(Reason.UNATTRIBUTED, [])
        return [name for name in names if not is_excluded(self.journal, name)]

    def _note_publication(self, sources: Sources, has_trained: bool) -> None:
        """Record that this launch's code has written the results, and so supersedes the code that trained the run."""
        now_s = time.time()
        if not has_trained:
            for trained in (each for each in finishing_launches(self.journal.store) if not each.published_s):
                # That lacks the modules which are imported after training.
                self.journal.note(Sources({**sources.hashes, **trained.hashes}, published_s=now_s - 1))
        self.journal.note(replace(sources, published_s=now_s))
