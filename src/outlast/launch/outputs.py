"""Copying of a host's outputs to the store, by the process that outlives its ranks: a launcher or a Ray actor."""

import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import astuple
from functools import partial
from pathlib import Path

from outlast.events import rollback_log
from outlast.launch.multinode.pool_end import EndWatcher
from outlast.lifecycle import effects
from outlast.lifecycle.effects import drive
from outlast.lifecycle.ending import store_outputs
from outlast.state.outputs.hooks import lost_outputs
from outlast.state.outputs.index import OutputIndex, OutputVersion
from outlast.state.outputs.journal import HEARTBEAT_S, Journal, leads
from outlast.state.outputs.log_transfer import MAX_CHUNK_BYTES, copy_logs, join_chunks
from outlast.state.outputs.selection import FINISHED, find_left_out, is_in_lost_model, path_of
from outlast.state.outputs.transfer import copy_files, update_index
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.remote_fs import RemoteFS, describe_error
from outlast.state.storage.retries import backoff, retry
from outlast.state.storage.run_id import check_run_id
from outlast.utils.background import run_cancellable
from outlast.utils.file_lock import file_lock
from outlast.utils.formatting import join_some, pluralize

INTERVAL_S = 30.0
"""Interval between copies while the program runs."""
CHECKPOINT_TURN_S = 600.0
"""The longest time for which such a copy leaves the link to a checkpoint's upload."""
RETRY_DELAYS_S = tuple(backoff(patience_s=15))
"""Delays between the attempts at the last copy."""


class OutputCopier:
    """Copies the outputs that a journal records from now on, periodically and at the end.

    Attributes:
        is_paused: Set it to abandon the periodic copies, which leaves the link to the checkpoint of a stop.
        end: In a pool, knows whether another host has finished the run.
        summary: A line about the last copy, once that has succeeded.
        lost: The outputs of a finished run whose newest version another host has failed to upload.
        model_error: The error if they include the run's best or only model, or "".
    """

    def __init__(self, journal: Journal) -> None:
        self.journal, self.is_paused = journal, False
        self.end: EndWatcher | None = None
        self.summary, self.lost, self.model_error = "", list[str](), ""
        self._address, self._lock = f"{journal.store}/outputs", threading.Lock()
        self._is_requested = threading.Event()
        journal.note_launch()
        threading.Thread(target=self._watch_journal, name="journal", daemon=True).start()
        threading.Thread(target=self._copy_periodically, name="outputs", daemon=True).start()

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
        return has_ended or bool(self.journal.read()["leads"])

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
        return self.model_error if isinstance(effect, effects.Publish) else ""

    def _watch_journal(self) -> None:
        """Keep showing that this launcher is running, and take the ranks' requests for a copy."""
        while True:
            time.sleep(HEARTBEAT_S)
            with suppress(OSError):
                os.utime(self.journal.file)
            with suppress(OSError):
                self.journal.copy_request.unlink()
                self._is_requested.set()

    def _copy_periodically(self) -> None:
        while True:
            self._is_requested.wait(INTERVAL_S)
            with suppress(OSError), file_lock(self.journal.lock_file("checkpoint"), CHECKPOINT_TURN_S):
                pass
            self._is_requested.clear()
            with suppress(Exception):  # the ranks report an outage, and the last copy anything else
                if not self.is_paused and self.journal.read()["leads"]:
                    self._copy(lambda: self.is_paused, is_last=False, is_finished=False)

    def _copy(self, is_cancelled: Callable[[], bool], is_last: bool, is_finished: bool) -> set[Path]:
        with self._lock:
            check_run_id(self.journal.store, Path(self.journal.run_dir))  # this host may have been paused for long
            if self.end:
                self.end.poll()
            # If the time runs out, a model matters more than a large log.
            has_all_logs = copy_logs(self.journal, is_cancelled, MAX_CHUNK_BYTES)
            remote = RemoteFS(self._address, is_cancelled)
            copied = copy_files(self.journal, remote, is_last=is_last, is_finished=is_finished)
            if not has_all_logs:
                copy_logs(self.journal, is_cancelled)
            if is_finished or (is_last and self.journal.read()["superseded"]):
                join_chunks(self.journal)
            return copied

    def _copy_last(self, is_finished: bool) -> None:
        copied = self._copy(lambda: False, is_last=True, is_finished=is_finished)
        if (records := self.journal.read())["superseded"]:
            self.summary = (
                f"the run had finished, so none of the script's files in {self._address} is replaced; see "
                "`outlast docs machines`"
            )
            return
        self.summary = f"copied {pluralize(len(copied), 'file')} to {self._address}"
        if left := find_left_out(self.journal, records, copied):
            self.summary += f"; not copied (see `outlast docs checkpoints`): {join_some(left)}"
        if is_finished and leads(records):
            self.lost = lost_outputs(self.journal, OutputIndex.read(self.journal.store), math.inf)
            if names := [name for name in self.lost if is_in_lost_model(path_of(self.journal, name), records)]:
                self.model_error = (
                    f"the run's best or only saved model was lost with a host ({join_some(names)}): fetch a "
                    "checkpoint's weights with `outlast download --weights`, or repeat the step that saved the model "
                    "with an earlier --checkpoint.load_step"
                )

    def _publish(self) -> None:
        journal, records = self.journal, self.journal.read()
        step = self.end.finished_step if self.end else 0  # that host may have been lost before the last write
        if not step:
            if not (leads(records) and records["start"]):  # a spare host has none
                return
            step = max(CheckpointStore(journal.store).valid_steps(), default=0)
            if self.end:
                self.end.mark_finished()
        # The marker belongs to the last step, so a rollback to an earlier one withdraws it.
        rollbacks = [each.machine for each in rollback_log.read_all(journal.run_dir)]
        journal.note("stored", f"{FINISHED}{step}", astuple(OutputVersion(time.time(), step - 1, rollbacks)))
        update_index(journal, is_finished=True)
        RemoteFS(self._address).write(f"{FINISHED}{step}", b"")
