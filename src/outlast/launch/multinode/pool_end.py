"""The end of a run whose hosts share only a store: one host finishes it, and the others learn of that.

After the last step, one host must run the rest of the script, such as its `save_model()`, and upload the outputs. That
host may be lost meanwhile, so the others wait until it is done. They communicate through files in `STORE/machines/ID`:

1. A group claims the rest of the script by creating `end-1`, which only one can do (`StoreClaims`).
2. The others watch the heartbeat of its launcher, which is in that launcher's `place-N` file. If it stops, one of them
   takes over by creating `end-2`, and so on. `lifecycle.takeover` decides when a group tries that.
3. Once the outputs are stored, the launcher of the last claim writes `finished`.
4. The other launchers see that file, and exit without replacing the outputs (`EndWatcher`).

A finished run can be launched again, and even extended, so `finished` may be left from an earlier launch. It therefore
has a random id, and only an id that a launcher hasn't seen before ends its launch.
"""

import contextlib
import json
import secrets
import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

from outlast.config.context.placement import SharedStore
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.lifecycle.effects import JobState, JobStatus
from outlast.core.lifecycle.ending import LaunchResult
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.run_id import stored_run_id
from outlast.core.store.store_outage import POOL_OUTAGE_S
from outlast.errors import EXIT_OK, EXIT_REFUSED, StorageError, UnsavedError, UserError
from outlast.launch.multinode.shared_files import StoreFiles
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.records import Overtaken
from outlast.utils.background import run_briefly

WATCH_INTERVAL_S = 10.0
"""Interval at which a launcher looks for the end."""


class _End(NamedTuple):
    """The contents of the file `finished`.

    Attributes:
        id: Tells this end from earlier ones of the same run.
        marker: The end marker (`done.json`) of the host that has finished the run.
    """

    id: str
    marker: dict[str, Any]

    @property
    def step(self) -> int:
        """The run's last step."""
        return self.marker["step"]


class _Claim(NamedTuple):
    """The contents of a file `end-N`: the group that has claimed the rest of the script, and its launcher's id."""

    group: int
    holder: str


class EndWatcher:
    """Tells a launcher when another host has finished the run, or when the store has passed to another run.

    Args:
        files: The files that all launchers share, already opened.
        holder: This launcher's id, which it has written to its `place-N` file.
        journal: This host's journal of outputs.

    Attributes:
        placement: What this launcher's ranks need in order to claim the end.
        result: How this launch must end, once that is known.
        finished_step: The step at which another launch has finished the run, or 0.
        is_latecomer: Whether that was before this launch began.

    Raises:
        StorageError: The store can't be read.
    """

    def __init__(self, files: StoreFiles, holder: str, journal: Journal) -> None:
        self._files = files
        self._journal = journal
        self._run_dir = Path(journal.run_dir)
        self._lock = threading.Lock()
        self.result: LaunchResult | None = None
        self.finished_step = 0
        self.is_latecomer = False
        try:
            self._earlier_end = _read_end(files)
        except OSError as e:
            raise StorageError(f"cannot read {files.location}: {e}") from None
        earlier_id = self._earlier_end.id if self._earlier_end else ""
        self._known_ids = {earlier_id}
        """The ids of the ends that need no reaction: the earlier one, this launcher's own, and those already seen."""
        self.placement = SharedStore(holder, earlier_id)
        threading.Thread(target=self._watch, name="end", daemon=True).start()

    def _watch(self) -> None:
        while not self.result:
            time.sleep(WATCH_INTERVAL_S)
            self.try_to_poll()

    def try_to_poll(self) -> None:
        """Call `poll`, and ignore an outage of the store, which discovery reports."""
        with contextlib.suppress(OSError, UserError):
            self.poll()

    def poll(self) -> None:
        """Look in the store now, and set `result` if this launch must end."""
        with self._lock:
            end = _read_end(self._files)
            if end and end.id not in self._known_ids:
                self._adopt(end)
        self._check_run_id()

    def _adopt(self, end: _End) -> None:
        """Mark the run directory with another host's end, which makes this host's groups exit."""
        # A host that takes itself for the leader, or that hasn't reached the end, was cut off from the others.
        if self._journal.read().leads or not checkpoint_files.is_done(self._run_dir, end.step):
            self._journal.note(Overtaken(time.time_ns(), has_finished=True))
        checkpoint_files.mark_done(self._run_dir, **end.marker)
        self._known_ids.add(end.id)
        self.finished_step = end.step
        self.result = LaunchResult(EXIT_OK, "finished on another host")

    def _check_run_id(self) -> None:
        """End the launch if the store now belongs to another run. A store that doesn't answer proves nothing."""
        run_id = run_briefly(lambda: stored_run_id(self._journal.store))
        if run_id and run_id != self._files.run_id:
            found = f"{self._journal.store} now holds the run {run_id}, but this host has trained {self._files.run_id}"
            self.result = LaunchResult(EXIT_REFUSED, f"{found}: to join, delete {self._run_dir} and start again")

    def note_untrained_launch(self) -> None:
        """Find out whether this launch, which has trained no step, began after the run's end."""
        if self._earlier_end and checkpoint_files.is_done(self._run_dir, self._earlier_end.step):
            self.is_latecomer = True
            self.finished_step = self._earlier_end.step

    def mark_finished(self) -> None:
        """Tell the other hosts that this one has finished the run and stored its outputs."""
        with self._lock:
            if marker := checkpoint_files.done_marker(self._run_dir):
                end_id = secrets.token_hex(8)
                self._known_ids.add(end_id)  # first, because a write that fails may still arrive
                self._files.write("finished", json.dumps({**marker, "end": end_id}))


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
        self._store = store
        self._run_dir = run_dir
        self._placement = placement
        self._group = group
        self._leader = leader
        self._files = StoreFiles(store, run_dir)
        self._number = 1
        """The number of the claim that is in force, or else of the next one to make."""
        self._answered_at = time.monotonic()

    def inspect(self) -> JobStatus:
        """Return the status of the newest claim.

        Raises:
            UnsavedError: The store has been unavailable for too long.
        """
        try:
            status = self._read_status()
            self._answered_at = time.monotonic()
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
        status = self._status_of(self._find_current_claim())
        # A host leaves after it has written the end. If that were read first, such a host could be taken for lost.
        end = _read_end(self._files)
        if end and end.id != self._placement.known_end:
            return JobStatus(JobState.DONE)
        return status

    def _find_current_claim(self) -> _Claim | None:
        """Return the claim that is in force, if any. Skip those whose host is lost, or was taken for lost."""
        while claim := _read_claim(self._files, self._number):
            is_alive = claim.holder == self._placement.holder or _is_alive(self._files, claim.group, claim.holder)
            if is_alive and not _read_claim(self._files, self._number + 1):
                return claim
            self._number += 1
        return None

    def _status_of(self, claim: _Claim | None) -> JobStatus:
        """Return which group is to run the rest of the script. Without a claim, that is the leader while it lives."""
        if claim and claim.holder == self._placement.holder:
            return JobStatus(JobState.CLAIMED, claim.group)
        if claim:
            return _waiting_for(claim.group, JobState.HELD)
        if self._leader is not None and _is_alive(self._files, self._leader):
            return _waiting_for(self._leader, JobState.OPEN)
        return JobStatus(JobState.ABANDONED)

    def _on_outage(self, error: OSError) -> None:
        """Give up if the store has been unavailable for too long. Otherwise, time the heartbeats anew."""
        if time.monotonic() > self._answered_at + POOL_OUTAGE_S:
            raise UnsavedError(f"the run can't finish without its store: {error}; repeat the command")
        self._files = StoreFiles(self._store, self._run_dir)  # no launcher could write one during the outage


def _waiting_for(group: int, state: JobState) -> JobStatus:
    reason = f"g{group} is finishing the run, and this group takes over if that host is lost"
    return JobStatus(state, group, reason=reason)


def _is_alive(files: StoreFiles, group: int, holder: str = "") -> bool:
    """Return whether the launcher of a group still runs.

    A new launcher may get the group numbers of a lost one. If `holder` is given, only the launcher with that id counts.
    """
    name = f"place-{group // REPLICA_IDS_PER_LAUNCHER}"
    with contextlib.suppress(FileNotFoundError):
        # Clocks may differ, and after an outage a live launcher needs a moment to show itself.
        is_silent = files.is_abandoned(name, min_silence_s=1.5 * files.heartbeat_s)
        return not is_silent and holder in ("", files.read(name))
    return False


def _read_claim(files: StoreFiles, number: int) -> _Claim | None:
    with contextlib.suppress(FileNotFoundError):
        return _Claim(*json.loads(files.read(f"end-{number}")))
    return None


def _read_end(files: StoreFiles) -> _End | None:
    with contextlib.suppress(FileNotFoundError):
        fields = json.loads(files.read("finished"))
        end_id = fields.pop("end")
        return _End(end_id, fields)
    return None
