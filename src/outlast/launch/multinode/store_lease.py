"""The lease that keeps launches which can't train together from training one stored run separately.

    STORE/lease/holder.json     renewed by the launcher that trains the run, or by one launcher of a pool
    STORE/lease/waiting.json    written by a launcher that begins to wait, so that the holder can report it

A new launch usually replaces a lost host, so it starts at once, and waits only after it has seen the lease renewed.
Time is counted in reads of the lease, so clocks don't matter, and a slow store lengthens every timeout. The lease only
saves work: two launches may overlap for a moment, which the store's other files allow.
"""

import contextlib
import hashlib
import json
import secrets
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

from outlast.config.context.placement import Local, Placement, RayCluster, SharedDirectory, SharedStore
from outlast.config.store_urls import is_hub_bucket
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.multinode.spare_hosts import describe_spare
from outlast.utils.background import run_briefly, run_with_timeout
from outlast.utils.files import bounded_json
from outlast.utils.files.owner_death import OwnerTimeout, Silence, is_dead

HOLDER = "holder.json"
WAITING = "waiting.json"
INTERVAL_S = 5.0
"""Interval at which each launcher reads the lease, and the holder renews it."""
HUB_INTERVAL_S = 20.0
"""The same in a bucket on the Hugging Face Hub, where a write takes two requests of a small quota."""
EXPIRY_READS = 8
"""A lease that is unchanged in this many consecutive reads has expired."""
POOL_EXPIRY_READS = 3
"""The same for the other launchers of the holder's pool, which must renew the lease before a waiting one takes it."""
REQUEST_TIMEOUT_S = 15.0
RELEASE_TIMEOUT_S = 2.0
_MAX_BYTES = 4096
_REMEDY = "to train together, start every host with --with-others and the same OUTLAST_TOKEN"


@dataclass(frozen=True)
class LeaseRecord:
    """The contents of a lease's file.

    Attributes:
        launcher: The id of the launcher that has written it.
        host: That launcher's host name.
        pool: See `pool_name`.
        version: Increases with each of that launcher's writes.
    """

    launcher: str
    host: str
    pool: str
    version: int = 0

    def trains_with(self, other: "LeaseRecord") -> bool:
        """Return whether the groups of two launchers find each other."""
        return self.launcher == other.launcher or (bool(self.pool) and self.pool == other.pool)


def pool_name(placement: Placement, token: str) -> str:
    """Return a name that is the same for all launchers which train together, or "" for one that admits no others."""
    match placement:
        case Local(has_own_lighthouse=True) | RayCluster():
            return ""
        case SharedStore():
            return "store"
        case SharedDirectory():  # each directory has a random token
            return hashlib.sha256(f"pool {token}".encode()).hexdigest()[:16]
        case _:  # hosts may know one lighthouse by different URLs
            return "lighthouse"


@dataclass(frozen=True)
class LeaseView:
    """What one launcher knows of the lease.

    Attributes:
        silence: The record that it has read last, and in how many further reads. None before the first read.
        rival: A launcher that it has seen writing the lease, and can't train with.
    """

    silence: Silence[LeaseRecord | None] | None = None
    rival: LeaseRecord | None = None

    @property
    def holder(self) -> LeaseRecord | None:
        """The record that this launcher has read last, or None if there was none."""
        return self.silence.heartbeat if self.silence else None

    def after_read(self, found: LeaseRecord | None, me: LeaseRecord) -> "LeaseView":
        """Return a copy updated with a read. The first record that a launcher finds may be a lost host's."""
        if self.silence is None:
            return LeaseView(Silence(found))
        rival = self.rival
        if found != self.holder:
            rival = None if found is None or found.trains_with(me) else found
        return LeaseView(self.silence.after_read(found, elapsed=1), rival)

    def after_outage(self) -> "LeaseView":
        """Return a copy that counts the reads anew, because the outage may have stopped the holder's writes too."""
        return replace(self, silence=Silence(self.holder)) if self.silence else self

    def may_write(self, me: LeaseRecord) -> bool:
        """Return whether the lease is free, has expired, or is this launcher's own."""
        if self.silence is None or self.holder is None or self.holder.launcher == me.launcher:
            return True
        timeout = OwnerTimeout(silence=POOL_EXPIRY_READS if self.holder.trains_with(me) else EXPIRY_READS)
        return is_dead(timeout, silence=self.silence.duration)


class StoreLease:
    """Observes the lease of a run's store, and holds it if no other launcher does.

    Args:
        store: Returns the checkpoint store, or "". A script may name one later.
        pool: See `pool_name`.
        log: Prints a launcher's message.
    """

    def __init__(self, store: Callable[[], str], pool: str, log: Callable[[str], None]) -> None:
        self._store = store
        self._log = log
        self._me = LeaseRecord(secrets.token_hex(8), socket.gethostname(), pool)
        self._view = LeaseView()
        self.expects_spares = False
        self.has_held = False
        """Whether this launcher has ever held the lease."""
        self.num_absences = 0
        """How often this launcher has come back from a pause or an outage, in which another may have trained."""
        self._read_at = time.time()
        self._is_accepted = self._has_announced = self._is_closed = False
        self._waiting: LeaseRecord | None = None
        """The last contents of `WAITING`."""
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lease", daemon=True)

    def start(self) -> None:
        """Begin to poll the lease in the background."""
        self._thread.start()

    def leave_pool(self) -> None:
        """Take turns with the other launchers of this one's pool, which is no mistake of the user's."""
        self._me = replace(self._me, pool="")
        self.expects_spares = True

    def accept(self) -> None:
        """Note that the store holds this launch's run. A launch of another run must neither write there nor wait."""
        if not self._is_accepted:
            self._is_accepted = True
            self._wake.set()

    @property
    def conflict(self) -> str:
        """Why this launch should not train now, and what the user can do about it, or ""."""
        if not (self._is_accepted and (rival := self._view.rival)):
            return ""
        if self.expects_spares:
            return describe_spare(rival.host)
        return f"another launch, on {rival.host}, is training the run in {self._store()} without this one: {_REMEDY}"

    def poll(self) -> None:
        """Read the lease, and renew or take it if that is allowed."""
        try:
            self._update()
        except Exception:  # each driver has its own types; the uploads report an outage
            self._view = self._view.after_outage()

    def close(self) -> None:
        """Stop polling, and try briefly to release the lease. A pool's lease stays, for its other launchers."""
        self._is_closed = True
        self._wake.set()
        if self._store() and self._is_accepted and not self._me.pool:
            run_briefly(self._release, RELEASE_TIMEOUT_S)

    @property
    def _interval_s(self) -> float:
        return HUB_INTERVAL_S if is_hub_bucket(self._store()) else INTERVAL_S

    def _run(self) -> None:
        while not self._is_closed:
            if self._store():
                self.poll()
            self._wake.wait(self._interval_s)
            self._wake.clear()

    def _update(self) -> None:
        holder = self._read(HOLDER)
        previous_read_at = self._read_at
        self._read_at = time.time()  # the monotonic clock stands still while a machine is suspended
        if self._read_at - previous_read_at > 2 * self._interval_s and not self._me.pool:
            self.num_absences += 1
        self._view = self._view.after_read(holder, self._me)
        if not self._is_accepted:
            if self._view.may_write(self._me):
                self._view = replace(self._view, rival=None)
            return
        if self._view.may_write(self._me):
            self._report_waiting_launch()
            self._view = LeaseView(Silence(self._write(HOLDER)))
            self.has_held = True
        elif self._view.rival and not self._has_announced:
            self._write(WAITING)
        self._has_announced = self._view.rival is not None

    def _report_waiting_launch(self) -> None:
        """Warn if another launcher has begun to wait since this one took the lease."""
        if self.expects_spares:
            return
        holder = self._view.holder
        previous = self._waiting
        self._waiting = self._read(WAITING)
        if holder and holder.launcher == self._me.launcher and self._waiting and self._waiting != previous:
            self._log(f"warning: another launch of this run, on {self._waiting.host}, can't join this one: {_REMEDY}")

    def _release(self) -> None:
        if self._thread.is_alive():  # it may be renewing the lease
            self._thread.join(RELEASE_TIMEOUT_S)
        if (holder := self._read(HOLDER)) and holder.launcher == self._me.launcher:
            self._remote.remove(HOLDER)

    @property
    def _remote(self) -> RemoteFS:
        return RemoteFS(f"{self._store().rstrip('/')}/lease")

    def _read(self, name: str) -> LeaseRecord | None:
        try:
            data = run_with_timeout(lambda: self._remote.read(name, _MAX_BYTES), REQUEST_TIMEOUT_S)
        except FileNotFoundError:
            return None
        with contextlib.suppress(ValueError, KeyError, TypeError):
            fields = bounded_json.loads(data)
            return LeaseRecord(fields["launcher"], fields["host"], fields["pool"], fields["version"])
        return None

    def _write(self, name: str) -> LeaseRecord:
        self._me = replace(self._me, version=self._me.version + 1)
        data = json.dumps(asdict(self._me)).encode()
        run_with_timeout(lambda: self._remote.publish(name, data), REQUEST_TIMEOUT_S)
        return self._me
