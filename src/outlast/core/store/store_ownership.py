"""Ownership of a remote checkpoint store: the first run that uses its URL becomes the owner. Imports no torch.

    STORE/run.json    the run's original fingerprint, and the run directory and the time of the claim

A new host has only its fingerprint in common with the run. One that has trained also has the id; see `run_id`.
A store with no committed step and no live launch belongs to nobody, so a corrected command can take it over.
"""

import json
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from outlast.core.events import SILENCE_S, event_files, parse_events
from outlast.core.run_dir.run_identity import Metadata, fingerprint_at, first_difference, fork_between
from outlast.core.store.client.remote_fs import RemoteFS, describe_error
from outlast.core.store.client.retries import backoff, retry
from outlast.core.store.event_sync import source_of, stored_chunks
from outlast.errors import ConfigError
from outlast.utils.files import bounded_json
from outlast.utils.files.owner_death import OwnerTimeout, is_dead

CLAIM = "run.json"
_MAX_START_BYTES = 16 << 20
"""More events than this are taken to include a commit."""
_DOWNLOAD_DELAYS_S = tuple(backoff(patience_s=0.25, first_s=0.1))


def is_abandoned(logs: Sequence[Sequence[Mapping[str, Any]]], claimed_at: float, now: float) -> bool:
    """Return whether a store's events show that its run has committed no step, and that nothing of it is still alive.

    Args:
        logs: The events of each process.
        claimed_at: The Unix time at which the run claimed the store.
        now: The current Unix time.
    """
    if any(event["kind"] == "commit" for log in logs for event in log):
        return False
    logs = [log for log in logs if not _is_newcomer(log, claimed_at)]
    ends = [event["t"] for log in logs for event in log if event["kind"] == "end"]
    launchers = [log for log in logs if any(event["kind"] == "launch" for event in log)]
    running = [log for log in launchers if not any(event["kind"] == "end" for event in log)]
    signs_of_life = [log[-1]["t"] for log in running]
    if max(ends, default=0) < claimed_at:  # its launcher hasn't been heard of, or it has none
        signs_of_life.append(claimed_at)
    return is_dead(OwnerTimeout(age_s=SILENCE_S), age_s=now - max(signs_of_life, default=0))


def _is_newcomer(log: Sequence[Mapping[str, Any]], claimed_at: float) -> bool:
    """Return whether events are those of a launcher that came after a claim, and may not belong to that run."""
    heartbeats = [event for event in log if event["kind"] == "alive"]
    return bool(heartbeats and heartbeats[-1].get("is_starting")) and log[0]["t"] > claimed_at


class ForeignStoreError(ConfigError):
    """Raised when a remote checkpoint store belongs to another run."""

    def __init__(
        self, address: str, evidence: str, remedy: str = "use another checkpoint.store, or delete its contents"
    ) -> None:
        super().__init__(f"{address} belongs to another run ({evidence}): {remedy}")


class StoreClaim:
    """Checks and records which run owns a remote checkpoint store, through the store's `run.json` (the claim).

    Args:
        address: The URL of the store.
        run_dir: The run directory on this host.
    """

    def __init__(self, address: str, run_dir: Path) -> None:
        self._remote = RemoteFS(address)
        self._run_dir = run_dir
        self._location = f"{socket.gethostname()}:{run_dir.resolve()}"

    def check(self, current: Metadata, stored: Mapping[int, Metadata]) -> bool:
        """Check, without writing, that the remote store is unused or belongs to a run with the same initial settings.

        Args:
            current: Metadata of this run's newest checkpoint.
            stored: Step -> metadata of the checkpoints in the store. They decide where there is no claim yet.

        Returns:
            Whether the store holds this run's claim.

        Raises:
            ForeignStoreError: It belongs to another run.
        """
        self.check_history(current, stored, until=0)
        claim = self.read()
        if claim is None:
            return False
        found = first_difference(claim["trajectory"], fingerprint_at(current))
        is_own = claim["folder"] == self._location  # an aborted start, now corrected
        if found and (stored or not (is_own or self._is_abandoned(claim["time_s"]))):
            raise ForeignStoreError(self._remote.address, f"claimed from {claim['folder']}; {found}")
        return not found

    def check_history(self, current: Metadata, stored: Mapping[int, Metadata], until: int | None = None) -> None:
        """Check that no stored checkpoint was trained with other settings than this run, up to step `until`.

        Raises:
            ForeignStoreError: A checkpoint was trained with other settings.
        """
        for step, metadata in stored.items():
            if found := fork_between(metadata, current, until):
                raise ForeignStoreError(self._remote.address, f"its checkpoint of step {step} has {found}")

    def acquire(self, current: Metadata, stored: Mapping[int, Metadata]) -> None:
        """Record this run as the remote store's owner, unless it already is. See `check` for the arguments.

        Raises:
            ForeignStoreError: It belongs to another run, which may have claimed it at the same moment.
        """
        if self.check(current, stored):
            return
        claim = {"format": 1, "folder": self._location, "time_s": time.time(), "trajectory": fingerprint_at(current)}
        data = json.dumps(claim, indent=1).encode() + b"\n"
        if not self._remote.create(CLAIM, data) and not self.check(current, stored):
            for name in self._events_of_others():  # the audit would take them for this run's
                self._remote.copy(name, f"abandoned/{name}")
                self._remote.remove(name)
            self._remote.publish(CLAIM, data)

    def is_held(self) -> bool:
        """Return whether a run has claimed the store, and has either committed a step or may still be alive."""
        claim = self.read()
        return claim is not None and not self._is_abandoned(claim["time_s"])

    def check_download(self) -> None:
        """Check that the claim can be downloaded as a checkpoint would be, so that a resume can read the store.

        Raises:
            ConfigError: Downloads fail repeatedly, although the store answers other requests.
        """
        try:
            retry(lambda: self._remote.check_download(CLAIM), _DOWNLOAD_DELAYS_S, lambda *_: self.read())
        except Exception as e:  # each storage backend has its own exception types
            self.read()  # in an outage, this raises the driver's error
            raise ConfigError(
                f"{self._remote.address} accepts uploads, but a resume couldn't download them: {describe_error(e)}; "
                "expected a server that answers requests for parts of a file, or use another checkpoint.store"
            ) from None

    def _events_of_others(self) -> dict[str, int]:
        """Return the names and sizes of the store's event files that don't come from this run directory."""
        own = {file.stem for file in event_files(self._run_dir)}
        return {name: size for name, size in stored_chunks(self._remote).items() if source_of(Path(name)) not in own}

    def _is_abandoned(self, claimed_at: float) -> bool:
        """Return whether the run that has claimed the store has committed no step, and has no live process."""
        files = self._events_of_others()
        if sum(files.values()) > _MAX_START_BYTES:
            return False
        logs = [[*parse_events(self._remote.read(name).splitlines())] for name in files]
        return is_abandoned(logs, claimed_at, time.time())

    def read(self) -> dict[str, Any] | None:
        """Return the claim, or None if there is none. Driver errors propagate."""
        try:
            claim = bounded_json.loads(self._remote.read(CLAIM, bounded_json.MAX_BYTES + 1))
            time_s = float(claim.get("time_s", 0))  # which earlier releases didn't record
            return {"folder": str(claim["folder"]), "time_s": time_s, "trajectory": dict(claim["trajectory"])}
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError, AttributeError):  # may be half written, so the caller retries
            raise OSError(
                f"{self._remote.address}/{CLAIM}, which records the run that writes to this store, is damaged; "
                "if this error persists and no other run uses the store, delete that file"
            ) from None
