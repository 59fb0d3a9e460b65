"""Copying of a host's outputs to the store, by the process that outlives its ranks: a launcher or a Ray actor."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from outlast.errors import UserError
from outlast.launch.multinode.pool_end import EndWatcher
from outlast.state.outputs.journal import Journal
from outlast.state.outputs.selection import FINISHED, find_left_out
from outlast.state.outputs.transfer import copy_files, copy_logs, leads
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.remote_fs import RemoteFS, describe_error
from outlast.state.storage.run_id import check_run_id
from outlast.utils.background import run_cancellable
from outlast.utils.formatting import pluralize

INTERVAL_S = 30.0
"""Interval between copies while the program runs."""
RETRY_DELAYS_S = (1, 2, 4, 8)
"""Delays between the attempts at the last copy."""
_MAX_NAMED = 5


class OutputCopier:
    """Copies the outputs that a journal records from now on, periodically and at the end.

    Attributes:
        is_paused: Set it to abandon the periodic copies, which leaves the link to the checkpoint of a stop.
        end: In a pool, knows whether another host has finished the run.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal, self.is_paused = journal, False
        self.end: EndWatcher | None = None
        self._address, self._lock = f"{journal.store}/outputs", threading.Lock()
        journal.note("launch")
        threading.Thread(target=self._copy_periodically, name="outputs", daemon=True).start()

    def finish(self, has_ended: bool, is_finished: bool, is_late: Callable[[], bool]) -> tuple[bool, str]:
        """Copy the rest, once the ranks have exited. Return whether that worked, and a line to log, which may be empty.

        Args:
            has_ended: Whether the run is trained. Otherwise it must have made a step: a rejected one adds nothing.
            is_finished: Whether the rest of the program has succeeded too.
            is_late: Returns whether to give up.
        """
        self.is_paused = True
        if not (has_ended or self.journal.read()["leads"]):
            return True, ""
        try:
            copied = run_cancellable(
                lambda: self._copy_last(is_finished), lambda: TimeoutError("time ran out") if is_late() else None
            )
        except Exception as e:  # each driver has its own types
            return False, f"the outputs can't all be copied to {self._address}: {describe_error(e)}"
        if (records := self.journal.read())["superseded"]:
            return True, f"the run had finished, so no file in {self._address} is replaced; see `outlast docs machines`"
        left = find_left_out(self.journal, records, copied)
        named = ", ".join(left[:_MAX_NAMED]) + f" and {len(left) - _MAX_NAMED:,} more" * (len(left) > _MAX_NAMED)
        rest = f"; not copied (see `outlast docs outputs`): {named}" * bool(left)
        return True, f"copied {pluralize(len(copied), 'file')} to {self._address}{rest}"

    def _copy_last(self, is_finished: bool) -> set[Path]:
        for delay_s in RETRY_DELAYS_S:
            try:
                return self._copy(RemoteFS(self._address), True, is_finished)
            except UserError:
                raise
            except Exception:  # the last attempt reports it
                time.sleep(delay_s)
        return self._copy(RemoteFS(self._address), True, is_finished)

    def _copy_periodically(self) -> None:
        remote = RemoteFS(self._address, is_cancelled=lambda: self.is_paused)
        while True:
            time.sleep(INTERVAL_S)
            with suppress(Exception):  # the ranks report an outage, and the last copy anything else
                if not self.is_paused and self.journal.read()["leads"]:
                    self._copy(remote, False, False)

    def _copy(self, remote: RemoteFS, is_last: bool, is_finished: bool) -> set[Path]:
        with self._lock:
            check_run_id(self.journal.store, Path(self.journal.run_dir))  # this host may have been paused for long
            if self.end:
                self.end.poll()
            copy_logs(self.journal)
            copied = copy_files(self.journal, remote, is_last=is_last, is_finished=is_finished)
            records = self.journal.read()
            step = self.end.finished_step if self.end else 0  # that host may have been lost before the last write
            if is_finished and not step and leads(records) and records["start"]:  # a spare host has none
                step = max(CheckpointStore(self.journal.store).valid_steps(), default=0)
                if self.end:
                    self.end.mark_finished()
            elif not (is_finished and step):
                return copied
            remote.write(f"{FINISHED}{step}", b"")
            return copied
