"""Discovery and lighthouse election for launchers that share only the run directory (`--with-others`).

    RUN/machines/token           the job's secret, with mode 0600
    RUN/machines/place-P         slot P, claimed by one launcher, whose group numbers start at 100 * P
    RUN/machines/place-P.after-X claimed by the launcher that replaces X, a dead holder of that slot
    RUN/machines/lighthouse      the current lighthouse's address and generation number, as JSON
    RUN/machines/lighthouse-N    claimed by the launcher that runs generation N, which touches it as a heartbeat

The first launcher runs the lighthouse. If it stops responding, another launcher takes over and training continues.
In a network partition, each side keeps its own lighthouse until it can reach the newest.

Neither file locks nor directory listings, which may be stale, are used. The file system only needs NFS's guarantees:
exactly one of several hard links to the same name succeeds, renames are atomic, and reads have close-to-open
consistency.
"""

import contextlib
import hashlib
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from typing import Literal

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.errors import StorageError
from outlast.state.storage.run_lock import GONE_S
from outlast.utils import bounded_json, file_heartbeat
from outlast.utils.atomic_fs import refresh, unique_suffix, write_atomic
from outlast.utils.sockets import accepts_connections, address_towards

POLL_INTERVAL_S = 0.5
"""Seconds between checks of the shared run directory and of the lighthouse."""
UNRESPONSIVE_S = 3.0
"""A lighthouse that is unresponsive for this many seconds is replaced by one on another host.

This is long enough for the launcher on its own host to restart it after a crash.
"""
START_S = 15.0
"""Time that a new lighthouse has to start."""
CONNECT_TIMEOUT_S = 1.0
"""Maximum wait for the lighthouse to accept a connection."""


@dataclass(frozen=True)
class LighthouseRecord:
    """The published location of a run's lighthouse.

    Attributes:
        number: The generation, which increases with each failover.
        host: The lighthouse's address, or empty after a graceful shutdown.
        port: Its port, or 0 after a graceful shutdown.
    """

    number: int
    host: str
    port: int


def decide_action(
    published: LighthouseRecord | None, serving: int, silent_s: float, is_alive: bool = False, has_older: bool = False
) -> tuple[Literal["follow", "take", "keep", "wait"], str]:
    """Decide whether to follow the published lighthouse, take over, keep an older one, or wait, and return why.

    Args:
        published: The record in the run directory, if any.
        serving: The generation of the lighthouse on this host, or 0.
        silent_s: How long the published lighthouse has been unreachable from this host, or 0 if it responds.
        is_alive: Whether its launcher still sends heartbeats through the run directory.
        has_older: Whether this host uses an older lighthouse that responds.
    """
    if published is None:
        return "take", "no lighthouse is running yet"
    if published.number == serving:
        return "follow", "the lighthouse runs on this host, and is restarted here if it dies"
    if not published.host:
        return "take", "the launcher that ran the lighthouse has exited"
    if silent_s > UNRESPONSIVE_S:
        reason = f"the lighthouse at {published.host}:{published.port} has not responded for {silent_s:.0f} s"
        if not is_alive:
            return "take", reason
        return "keep" if has_older else "take", (
            f"warning: network partition: {reason}, but its launcher is alive; the hosts on each side continue with "
            "their own lighthouse until they reach each other: check the network and firewalls"
        )
    return ("wait", "the lighthouse is not responding") if silent_s else ("follow", "the lighthouse is responding")


class SharedDirDiscovery:
    """Claims a block of group numbers for this launcher, and takes part in the lighthouse election.

    Args:
        run_dir: The run directory, shared by all hosts.
        host: The address at which other hosts reach this one, or empty to detect it.
        free_port: Returns a free port on an address, for the lighthouse.

    Raises:
        StorageError: The directory can't be written.
    """

    def __init__(self, run_dir: Path, host: str, free_port: Callable[[str], int]) -> None:
        self._dir = run_dir / "machines"
        self._closed = threading.Event()
        self._silent_since: dict[LighthouseRecord, float] = {}
        self._reported: LighthouseRecord | None = None
        self._last_published: LighthouseRecord | None = None
        self._holder = f"{socket.gethostname()} {unique_suffix()}"
        self.serving = 0
        """The generation (failover count) of the lighthouse that this launcher should run, or 0 if it runs none."""
        self.lighthouse: LighthouseRecord | None = None
        """The current lighthouse."""
        try:
            self._dir.mkdir(exist_ok=True)
            create_exclusive(self._dir / "token", secrets.token_hex(16))
            self.token = _read(self._dir / "token")
            self._slot = next(slot for slot in count() if self._claim_slot(slot))
            self._heartbeat = file_heartbeat.Heartbeat(self._slot_file)
        except OSError as e:
            raise StorageError(f"cannot write {self._dir}: {e.strerror}") from None
        published = self._read_published()
        self.host = host or address_towards(published.host if published else "")
        self._port = free_port(self.host)
        self._heartbeat.start()

    @property
    def first(self) -> int:
        """Number of this launcher's first group."""
        return self._slot * REPLICA_IDS_PER_LAUNCHER

    def _claim_slot(self, slot: int) -> bool:
        """Try to claim a block of group numbers that is free or whose launcher has died. Return whether it worked."""
        self._slot_file = file = self._dir / f"place-{slot}"
        if create_exclusive(file, self._holder):
            return True
        try:
            holder = _read(file)
            is_recent = abs(file_heartbeat.apparent_age_s(file)) <= GONE_S
            if is_recent or file_heartbeat.find_alive([file], file_heartbeat.MIN_SILENCE_S):
                return False
            # Several launches may find the same holder dead. Only one of them can create this file.
            successor = file.with_suffix(f".after-{hashlib.sha256(holder.encode()).hexdigest()[:16]}")
            if _read(file) != holder or not create_exclusive(successor, self._holder):
                return False
        except OSError:  # released or replaced meanwhile
            return create_exclusive(file, self._holder)
        write_atomic(file, self._holder, 0o600)
        return True

    # The lighthouse --------------------------------------------------------------------------------

    def poll(self) -> str:
        """Check on the lighthouse, and take it over if needed. Return a message if there is news, otherwise "".

        This updates `lighthouse` and `serving`.
        """
        published, silent_s, is_alive, has_older = self._read_published(), 0.0, False, False
        if self.serving:
            with contextlib.suppress(OSError):
                os.utime(self._dir / f"lighthouse-{self.serving}")
        if self.serving > (published.number if published else 0):  # this host's is starting, and isn't published yet
            if self.lighthouse and _is_reachable(self.lighthouse):
                self._publish(self.lighthouse)
            return ""
        if published and published.host and published.number != self.serving:
            untouched_s = file_heartbeat.observed_silence_s(self._dir / f"lighthouse-{published.number}")
            is_alive = untouched_s < UNRESPONSIVE_S - 2 * POLL_INTERVAL_S  # the last heartbeat may be seen a poll late
            if (silent_s := self._probe(published)) and self.lighthouse and self.lighthouse != published:
                has_older = self._probe(self.lighthouse) <= UNRESPONSIVE_S
        action, reason = decide_action(published, self.serving, silent_s, is_alive, has_older)
        if action == "keep":
            is_new, self._reported = published != self._reported, published
            return reason if is_new else ""
        if action == "take":
            return reason if self._claim_lighthouse(published) else ""
        if action == "wait" or published == self.lighthouse:
            return ""
        is_first, self.lighthouse = self.lighthouse is None, published
        assert published
        if published.number != self.serving:
            self.serving = 0
        return "" if is_first else f"the lighthouse moved to {published.host}:{published.port}"

    def _probe(self, lighthouse: LighthouseRecord) -> float:
        """Connect to a lighthouse, and return the seconds for which that has been failing, or 0."""
        now = time.monotonic()
        if _is_reachable(lighthouse):
            self._silent_since.pop(lighthouse, None)
            return 0.0
        return now - self._silent_since.setdefault(lighthouse, now - 1e-3)

    def _claim_lighthouse(self, published: LighthouseRecord | None) -> bool:
        """Compete with the other launchers to run the next lighthouse. Return whether this launcher won."""
        number = published.number + 1 if published else 1
        while not create_exclusive(self._dir / f"lighthouse-{number}", self.host):
            if not self._claimant_failed(published):
                return False
            number += 1
        self.serving = number
        self.lighthouse = LighthouseRecord(number, self.host, self._port)
        return True

    def _claimant_failed(self, published: LighthouseRecord | None) -> bool:
        """Wait for the launcher elected to run the next lighthouse to publish its address. Return True on timeout."""
        deadline = time.monotonic() + START_S
        while self._read_published() == published:
            if self._closed.wait(POLL_INTERVAL_S):
                return False
            if time.monotonic() > deadline:
                return True
        return False

    def _read_published(self) -> LighthouseRecord | None:
        try:
            self._last_published = LighthouseRecord(**bounded_json.loads(_read(self._dir / "lighthouse")))
        except (FileNotFoundError, ValueError, TypeError):
            self._last_published = None
        except OSError:
            pass  # NFS reports ESTALE while another host replaces the file; that does not mean there is no lighthouse
        return self._last_published

    def _publish(self, record: LighthouseRecord) -> None:
        write_atomic(self._dir / "lighthouse", json.dumps(asdict(record)))

    # Background polling ----------------------------------------------------------------------------

    def watch(self, on_change: Callable[[str], None]) -> None:
        """Poll the lighthouse from a background thread, and call `on_change` with a message for each change."""

        def poll_until_closed() -> None:
            while not self._closed.wait(POLL_INTERVAL_S):
                with contextlib.suppress(OSError):  # the file system may be briefly unavailable
                    if message := self.poll():
                        on_change(message)

        threading.Thread(target=poll_until_closed, name="others", daemon=True).start()

    def close(self) -> None:
        """Release this launcher's block of group numbers, and stop taking part in the lighthouse election.

        If the lighthouse ran here, publish its shutdown so that another launcher takes over immediately.
        """
        self._closed.set()
        self._heartbeat.stop()
        with contextlib.suppress(OSError):
            if self.serving and self._read_published() == self.lighthouse:
                self._publish(LighthouseRecord(self.serving, "", 0))
            if _read(self._slot_file) == self._holder:  # another launcher may have taken the slot during a long pause
                self._slot_file.unlink()


def _is_reachable(record: LighthouseRecord) -> bool:
    return accepts_connections((record.host, record.port), CONNECT_TIMEOUT_S)


def _read(file: Path) -> str:
    """Return a file's current contents. A network file system revalidates its cache on open, but not on stat."""
    refresh(file.parent)
    return file.read_text(encoding="utf-8")


def create_exclusive(file: Path, text: str) -> bool:
    """Atomically create a file with mode 0600, and return False if it exists. Of concurrent callers, one succeeds."""
    temporary = file.with_name(f".{unique_suffix()}")
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as f:
        f.write(text)
    try:
        os.link(temporary, file)
    except FileExistsError:
        with temporary.open("rb") as linked:  # NFS reports this error if the link was made but the reply was lost
            return os.fstat(linked.fileno()).st_nlink == 2
    finally:
        temporary.unlink()
    return True
