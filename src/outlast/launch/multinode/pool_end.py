"""The end of a run whose hosts share only a store: one host finishes it, and the others learn of that.

    machines/ID/end-N       claimed by the group that runs the rest of the script, once the host of claim N-1 is gone
    machines/ID/finished    the end marker, which that group's launcher writes after it has stored the outputs

A launch that begins after the end can extend the run, but otherwise keeps the stored outputs.
"""

import contextlib
import json
import math
import os
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.errors import EXIT_OK, EXIT_REFUSED, StorageError, UnsavedError, UserError, exit_for_error
from outlast.launch.multinode.shared_files import StoreFiles
from outlast.launch.restart_policy import LaunchResult
from outlast.state.outputs.journal import Journal
from outlast.state.outputs.transfer import leads
from outlast.state.storage import checkpoint_files
from outlast.state.storage.run_id import stored_run_id
from outlast.state.storage.store_outage import POOL_OUTAGE_S
from outlast.utils.background import run_briefly
from outlast.utils.rank_env import POOL_HOST

if TYPE_CHECKING:
    from outlast.engine.core import Engine

WATCH_INTERVAL_S = 10.0
"""Interval at which a launcher looks for the end."""
CLAIM_INTERVAL_S = 1.0
"""Interval at which a group that has trained the last step looks for its turn."""
HEAD_START_S = 600.0
"""How long such a group leaves the claim to a live leader, which has the newest outputs but may still be uploading."""
PATIENCE_S = 10.0
"""Time after which such a group logs what it is waiting for."""


class EndWatcher:
    """Tells a launcher when another host has finished the run, or when the store has passed to another run.

    Args:
        files: The files that all launchers share, already opened.
        holder: What this launcher has written to the file of its group numbers.
        journal: This host's journal of outputs.

    Attributes:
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
        self.host = PoolHost(journal.store, holder, self._earlier["end"])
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
        if (run_id := run_briefly(lambda: stored_run_id(self.host.store))) not in (None, "", self._files.run_id):
            found = f"{self.host.store} now holds the run {run_id}, but this host has trained {self._files.run_id}"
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


@dataclass(frozen=True)
class PoolHost:
    """What a launcher tells its ranks, so that they can take part in the end.

    Attributes:
        store: The store's URL.
        holder: Identifies the launcher.
        known_end: Identifies the end that the store had when the launcher started, or is empty.
    """

    store: str
    holder: str
    known_end: str

    @classmethod
    def from_env(cls) -> "PoolHost":
        """Return the description from this process's launcher."""
        return cls(*json.loads(os.environ[POOL_HOST]))

    def to_env(self) -> dict[str, str]:
        """Return the environment from which `from_env` reads this description."""
        return {POOL_HOST: json.dumps(astuple(self))}


def await_turn(engine: "Engine", is_leader: bool) -> bool | None:
    """Wait until the rest of the script falls to this host, and return whether this group leads it.

    All ranks call this together after the last step. The result is None once another host has finished the run. If the
    store stays unavailable, the program exits.
    """
    group = engine.config.fault_tolerance.replica_id or 0
    if engine.step < engine.total_steps:  # the run has been finished without this group
        return None
    leader = engine.coordinator.final_leader
    preferred = None if is_leader or leader == group else leader  # this host may have got a cut-off leader's number

    def wait() -> tuple[int | None, str]:
        try:
            return _await_claim(engine.run_dir, group, preferred, engine.log), ""
        except (OSError, UserError) as e:
            return None, str(e)

    leader, error = engine.ranks.wait_first(wait)
    if error:
        raise exit_for_error(UnsavedError(f"the run can't finish without its store: {error}; repeat the command"))
    if leader == group:
        if preferred is not None:
            engine.log(f"finishing the run in place of g{preferred}")
        if (journal := Journal.from_env()) and not leads(journal.read()):
            journal.note("leads", f"g{group}.0")
    return None if leader is None else leader == group


def _await_claim(run_dir: Path, group: int, preferred: int | None, log: Callable[[str], None]) -> int | None:
    """Return the group with which this host has claimed the end, or None once another host has finished the run.

    The group `preferred`, if there is one, gets a head start.
    """
    host = PoolHost.from_env()
    files, number = StoreFiles(host.store, run_dir), 1
    began_at = answered_at = time.monotonic()
    notice_at = began_at + PATIENCE_S
    while True:
        try:
            leader, holder = _read_claim(files, number) or (
                preferred if answered_at < began_at + HEAD_START_S else None,
                "",
            )
            is_taken = leader is not None and (holder == host.holder or _is_alive(files, leader, holder))
            if _read_end(files)["end"] not in ("", host.known_end):  # second, because a host leaves after writing it
                return None
            answered_at = time.monotonic()
            if holder and (not is_taken or _read_claim(files, number + 1)):
                number += 1
                continue
            if not is_taken:
                files.create(f"end-{number}", json.dumps([group, host.holder]))
                continue
            if holder == host.holder:
                return leader
            reason = f"g{leader} is finishing the run, and this group takes over if that host is lost"
        except OSError as e:
            if time.monotonic() > answered_at + POOL_OUTAGE_S:
                raise
            files, reason = StoreFiles(host.store, run_dir), f"{files.location} is unavailable: {e}"
        if time.monotonic() > notice_at:
            notice_at = math.inf
            log(f"after the last step: waiting: {reason}")
        time.sleep(CLAIM_INTERVAL_S)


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
