"""The end of a run whose hosts share only a store: one host finishes it, and the others learn of that.

    machines/ID/end-N       claimed by the group that runs the rest of the script, once the host of claim N-1 is gone
    machines/ID/finished    the end marker, which that group's launcher writes after it has stored the outputs

A launch that begins after the end can extend the run, but otherwise keeps the stored outputs.
"""

import contextlib
import json
import secrets
import threading
import time
from pathlib import Path
from typing import Any

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.config.placement import SharedStore
from outlast.errors import EXIT_OK, EXIT_REFUSED, StorageError, UnsavedError, UserError
from outlast.launch.multinode.shared_files import StoreFiles
from outlast.lifecycle.effects import JobState, JobStatus
from outlast.lifecycle.ending import LaunchResult
from outlast.state.outputs.journal import Journal, leads
from outlast.state.storage import checkpoint_files
from outlast.state.storage.run_id import stored_run_id
from outlast.state.storage.store_outage import POOL_OUTAGE_S
from outlast.utils.background import run_briefly

WATCH_INTERVAL_S = 10.0
"""Interval at which a launcher looks for the end."""


class EndWatcher:
    """Tells a launcher when another host has finished the run, or when the store has passed to another run.

    Args:
        files: The files that all launchers share, already opened.
        holder: What this launcher has written to the file of its group numbers.
        journal: This host's journal of outputs.

    Attributes:
        placement: What this launcher's ranks need in order to claim the end.
        result: How this launch must end, once that is known.
        finished_step: The step at which another launch has finished the run, or 0.

    Raises:
        StorageError: The store can't be read.
    """

    def __init__(self, files: StoreFiles, holder: str, journal: Journal) -> None:
        self._files, self._journal, self._run_dir = files, journal, Path(journal.run_dir)
        self._lock = threading.Lock()
        self.result: LaunchResult | None = None
        self.finished_step = 0
        try:
            self._earlier = _read_end(files)
        except OSError as e:
            raise StorageError(f"cannot read {files.location}: {e}") from None
        self._known_ends = {"", self._earlier["end"]}
        self.placement = SharedStore(holder, self._earlier["end"])
        threading.Thread(target=self._watch, name="end", daemon=True).start()

    def _watch(self) -> None:
        while not self.result:
            time.sleep(WATCH_INTERVAL_S)
            with contextlib.suppress(OSError, UserError):  # discovery reports an outage
                self.poll()

    def poll(self) -> None:
        """Look in the store now. After the end, mark the run directory as finished, which makes its groups exit."""
        with self._lock:
            marker = _read_end(self._files)
            if (end := marker.pop("end")) not in self._known_ends:
                if leads(self._journal.read()) or not checkpoint_files.is_done(self._run_dir, marker["step"]):
                    self._journal.note("superseded")
                checkpoint_files.mark_done(self._run_dir, **marker)
                self._known_ends.add(end)
                self.finished_step = marker["step"]
                self.result = LaunchResult(EXIT_OK, "finished on another host")
        if (run_id := run_briefly(lambda: stored_run_id(self._journal.store))) not in (None, "", self._files.run_id):
            found = f"{self._journal.store} now holds the run {run_id}, but this host has trained {self._files.run_id}"
            self.result = LaunchResult(EXIT_REFUSED, f"{found}: to join, delete {self._run_dir} and start again")

    def keep_stored_outputs(self) -> None:
        """Keep the stored outputs if this launch, which has trained no step, began after the run's end."""
        if self._earlier["end"] and checkpoint_files.is_done(self._run_dir, self._earlier["step"]):
            self._journal.note("superseded")
            self.finished_step = self._earlier["step"]

    def mark_finished(self) -> None:
        """Tell the other hosts that this one has finished the run and stored its outputs."""
        with self._lock:
            if marker := checkpoint_files.done_marker(self._run_dir):
                self._known_ends.add(end := secrets.token_hex(8))  # first, because a write that fails may still arrive
                self._files.write("finished", json.dumps({**marker, "end": end}))


class StoreClaims:
    """Observes and makes the claims by which the rest of the script falls to one host. Used on a group's rank 0.

    Args:
        store: The store's URL.
        run_dir: This host's run directory.
        placement: Identifies this host's launcher.
        group: This group's number.
        leader: The number of another group that has led the end of the run, or None.
    """

    def __init__(self, store: str, run_dir: Path, placement: SharedStore, group: int, leader: int | None) -> None:
        self._store, self._run_dir, self._placement = store, run_dir, placement
        self._group, self._leader = group, leader
        self._files, self._number = StoreFiles(store, run_dir), 1
        self._answered_at = time.monotonic()

    def inspect(self) -> JobStatus:
        """Return the status of the newest claim.

        Raises:
            UnsavedError: The store has been unavailable for too long.
        """
        try:
            status, self._answered_at = self._read_status(), time.monotonic()
        except OSError as e:
            self._on_outage(e)
            return JobStatus(JobState.HELD, reason=f"{self._files.location} is unavailable: {e}")
        return status

    def claim(self) -> None:
        """Try to make the next claim. See `inspect` for the errors."""
        try:
            self._files.create(f"end-{self._number}", json.dumps([self._group, self._placement.holder]))
        except OSError as e:
            self._on_outage(e)

    def _read_status(self) -> JobStatus:
        files, own_holder = self._files, self._placement.holder
        while claim := _read_claim(files, self._number):
            is_held = claim[1] == own_holder or _is_alive(files, *claim)
            if is_held and not _read_claim(files, self._number + 1):
                break
            self._number += 1
        group, holder = claim or (self._leader, "")
        is_lost = not claim and (group is None or not _is_alive(files, group))
        if _read_end(files)["end"] not in ("", self._placement.known_end):  # last: a host leaves after writing it
            return JobStatus(JobState.DONE)
        if is_lost:
            return JobStatus(JobState.ABANDONED)
        if holder == own_holder:
            return JobStatus(JobState.CLAIMED, group)
        reason = f"g{group} is finishing the run, and this group takes over if that host is lost"
        return JobStatus(JobState.HELD if claim else JobState.OPEN, group, reason=reason)

    def _on_outage(self, error: OSError) -> None:
        if time.monotonic() > self._answered_at + POOL_OUTAGE_S:
            raise UnsavedError(f"the run can't finish without its store: {error}; repeat the command")
        self._files = StoreFiles(self._store, self._run_dir)  # the silence that it has observed proves nothing


def _is_alive(files: StoreFiles, group: int, holder: str = "") -> bool:
    """Return whether the launcher of a group still runs. If `holder` is given, a successor doesn't count."""
    name = f"place-{group // REPLICA_IDS_PER_LAUNCHER}"
    with contextlib.suppress(FileNotFoundError):
        # Clocks may differ, and after an outage a live launcher needs a moment to show itself.
        is_silent = files.silence_s(name) > 1.5 * files.heartbeat_s and files.is_abandoned(name)
        return not is_silent and holder in ("", files.read(name))
    return False


def _read_claim(files: StoreFiles, number: int) -> tuple[int, str] | None:
    with contextlib.suppress(FileNotFoundError):
        group, holder = json.loads(files.read(f"end-{number}"))
        return group, holder
    return None


def _read_end(files: StoreFiles) -> dict[str, Any]:
    with contextlib.suppress(FileNotFoundError):
        return json.loads(files.read("finished"))
    return {"end": ""}
