"""Discovery and lighthouse election for launchers that share only a directory or a bucket (`--with-others`).

    machines/place-P         slot P, claimed by one launcher, whose group numbers start at 100 * P
    machines/place-P.after-X claimed by the launcher that replaces X, a dead holder of that slot
    machines/lighthouse      the current lighthouse's address and generation number, as JSON
    machines/lighthouse-N    claimed by the launcher that runs generation N, which touches it while that responds
    machines/unreachable-N   the latest `Complaint` of a host that can't reach generation N, as JSON
    machines/successor-N     the launcher to which that of generation N hands the lighthouse over

The first launcher runs the lighthouse. If it stops responding, another launcher takes over and training continues.
In a network partition with a shared directory, each side keeps its own lighthouse until it can reach the newest.
`election` makes the decisions.
"""

import contextlib
import errno
import hashlib
import ipaddress
import json
import math
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict
from itertools import count

from outlast.config import host_port
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import Dialer
from outlast.core.network.keys import JobKey
from outlast.core.replication.lighthouse.gateway_client import GatewayAddress, GatewayClient, Health
from outlast.errors import ConfigError, StorageError, UserError
from outlast.launch.multinode.election import (
    UNRESPONSIVE_S,
    Complaint,
    LighthouseRecord,
    Observation,
    decide_action,
    may_take_back,
)
from outlast.launch.multinode.probe_listener import ProbeListener
from outlast.launch.multinode.reachability import SAME_ADDRESS_REMEDY
from outlast.launch.multinode.shared_files import SharedFiles
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import unique_suffix
from outlast.utils.host.sockets import address_towards, candidate_addresses, family_of
from outlast.utils.messages.log import logger

POLL_INTERVAL_S = 0.5
"""Seconds between checks of the shared files and of the lighthouse."""
START_S = 15.0
"""Time that a new lighthouse has to start."""
CONNECT_TIMEOUT_S = 1.0
"""Maximum wait for the lighthouse to accept a connection, and then for its response."""


class Discovery:
    """Claims a block of group numbers for this launcher, and takes part in the lighthouse election.

    Args:
        files: The files that all launchers share.
        host: The address on which this host listens, or empty to detect it.
        free_endpoint: Returns the addresses of a free port on this host, for the lighthouse.
        clock: Returns the monotonic time.
        public_host: The address that NAT or a proxy maps to this host, if any.

    Raises:
        UserError: The files can't be written, or belong to another job.
    """

    def __init__(
        self,
        files: SharedFiles,
        host: str,
        free_endpoint: Callable[[str], Endpoint],
        clock: Callable[[], float] = time.monotonic,
        public_host: str = "",
    ) -> None:
        self.files = files
        self._free_endpoint = free_endpoint
        self._clock = clock
        self.public_host = public_host
        self.health = Health()
        """The result of this host's last successful check of a lighthouse."""
        self.probe_listener = ProbeListener(lambda: bool(self.serving))
        self.warning = ""
        """The last warning that was reported."""
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._log: Callable[[str], None] = logger.warning
        self._failing: set[Callable[[], object]] = set()
        """The repeated actions whose failure has been reported."""
        self._silent_since: dict[LighthouseRecord, dict[bool, float]] = {}
        """Lighthouse -> whether its port accepted the connection -> the time of the first such failed probe."""
        self._observed: LighthouseRecord | None = None
        self._seen = Observation()
        """What this host has seen of `_observed`, the lighthouse that it last found published."""
        self._observed_at = self._published_at = self._took_over_at = -math.inf
        self._reported: LighthouseRecord | None = None
        self._handed_over: LighthouseRecord | None = None
        self.holder = f"{socket.gethostname()} {unique_suffix()}"
        """Identifies this launcher in the file of its group numbers."""
        self.serving = 0
        """The generation (failover count) of the lighthouse that this launcher should run, or 0 if it runs none."""
        self.lighthouse: LighthouseRecord | None = None
        """The current lighthouse."""
        self.before_move: Callable[[], None] = lambda: None
        """Called before this host starts or follows another lighthouse."""
        try:
            self.token = files.open()
            self._slot = next(slot for slot in count() if self._claim_slot(f"place-{slot}"))
        except OSError as e:
            raise StorageError(f"cannot write {files.location}: {e.strerror or e}") from None
        published = None
        with contextlib.suppress(OSError):  # NFS reports ESTALE while another host replaces the file
            published = self._read_published()
        self.host = host or address_towards(published.endpoint.advertised[0] if published and published.host else "")
        self._repeat(files.heartbeat_s, lambda: files.touch(f"place-{self._slot}", self.holder), files.heartbeat_s)

    @property
    def first(self) -> int:
        """Number of this launcher's first group."""
        return self._slot * REPLICA_IDS_PER_LAUNCHER

    @property
    def advertised_host(self) -> str:
        """The address at which other hosts reach this one."""
        return self.public_host or self.host

    @property
    def dialer(self) -> Dialer:
        """Connects to the listeners of the job's other processes."""
        return Dialer(JobKey.from_token(self.token), self.public_host)

    def move(self, host: str, public_host: str) -> None:
        """Use this host's new addresses. If it runs the lighthouse, the next poll starts a new one there."""
        self.host = host
        self.public_host = public_host
        self.health = Health()
        self.probe_listener.close()

    def _claim_slot(self, name: str) -> bool:
        """Try to claim a block of group numbers that is free or whose launcher has died. Return whether it worked."""
        files = self.files
        with contextlib.suppress(FileNotFoundError):
            if files.is_remote and not files.is_abandoned(name):  # one request for each live host, instead of three
                return False
        if files.create(name, self.holder):
            return True
        try:
            holder = files.read(name)
            # Several launches may find the same holder dead. Only one of them can create this file.
            successor = f"{name}.after-{hashlib.sha256(holder.encode()).hexdigest()[:16]}"
            if not (files.is_abandoned(name) and files.read(name) == holder and files.create(successor, self.holder)):
                return False
        except OSError:  # released or replaced meanwhile
            return files.create(name, self.holder)
        files.write(name, self.holder)
        return True

    # The lighthouse --------------------------------------------------------------------------------

    def gateway_of(self, lighthouse: LighthouseRecord) -> GatewayClient:
        """Return the means by which this host connects to a lighthouse."""
        return GatewayClient(GatewayAddress(lighthouse.endpoint, self.files.run_id), self.dialer, self.host)

    def silent_lighthouse(self) -> tuple[LighthouseRecord, float] | None:
        """Return the published lighthouse and for how long it hasn't responded, unless that is only briefly."""
        published, silent_s = self._observed, self._seen.silent_s
        return (published, silent_s) if published and silent_s > UNRESPONSIVE_S else None

    def poll(self) -> str:
        """Check on the lighthouse, and take it over if needed. Return a message if it has moved, otherwise "".

        This updates `lighthouse` and `serving`, and raises `OSError` while the files are unavailable.
        """
        try:
            published = self._read_published()
            if self.serving and self.serving >= (published.number if published else 0) and self._serve(published):
                return ""
            self._observe(published)
        except OSError:
            self._seen = self._seen.after_outage()
            raise
        has_older = False
        if self._seen.silent_s and self.lighthouse and self.lighthouse != published:
            has_older = self._probe(self.lighthouse)[0] <= UNRESPONSIVE_S
        decision = decide_action(
            published,
            self.serving,
            self._seen,
            allows_partitions=self.files.allows_partitions,
            has_older=has_older,
            can_take_back=may_take_back(self._clock() - self._published_at, self._clock() - self._took_over_at),
            is_new_neighbor=self.lighthouse is None and self._is_neighbor(published),
        )
        if published and decision.is_partition and decision.action == "keep" and self._is_successor(published):
            has_won = self._claim_lighthouse(published, is_takeover=False)
            return f"the lighthouse moves here, because most hosts can't reach it at {published}" if has_won else ""
        if published and decision.is_partition and published != self._reported:
            self._reported = published
            self.warn(f"{decision.reason}: {_find_remedy(published, self.public_host)}")
            if self.lighthouse is None and self.files.allows_partitions:  # otherwise `LighthousePathMonitor` complains
                self.write_complaint(published, Complaint(self.advertised_host))
        if decision.action in ("take", "take back"):
            has_won = self._claim_lighthouse(published, decision.action == "take" and bool(self._seen.silent_s))
            return decision.reason if has_won and not decision.is_partition else ""
        if decision.action != "follow" or published == self.lighthouse:
            return ""
        self.before_move()
        is_first, self.serving, self.lighthouse = self.lighthouse is None, 0, published
        assert published
        if is_first or decision.is_partition:
            return ""
        return f"the lighthouse moved to {published}"

    def _is_neighbor(self, lighthouse: LighthouseRecord | None) -> bool:
        """Return whether a lighthouse is on another host that has this one's public address."""
        if not (lighthouse and lighthouse.public):
            return False
        return lighthouse.endpoint.public_host == self.public_host and lighthouse.host != self.host

    def _observe(self, published: LighthouseRecord | None) -> None:
        """Probe the published lighthouse, and read its launcher's heartbeat if it doesn't respond."""
        if published != self._observed:
            self._seen = Observation(is_new=self._observed_at > -math.inf)
            self._observed = published
        silent_s, is_listening = self._probe(published) if published and published.host else (0.0, False)
        if published and silent_s:
            heartbeat = self.files.touched_at(f"lighthouse-{published.number}")
            elapsed_s = self._clock() - self._observed_at
            self._seen = self._seen.after_missed_probe(silent_s, is_listening, heartbeat, elapsed_s)
        else:
            self._seen = Observation()
        self._observed_at = self._clock()

    def _serve(self, published: LighthouseRecord | None) -> bool:
        """Publish this host's lighthouse, or send its heartbeat, if it responds. Return False if its claim is gone."""
        assert self.lighthouse
        claim = f"lighthouse-{self.serving}"
        if self._at_own_address(self.lighthouse.endpoint) != self.lighthouse.endpoint:
            self._claim_lighthouse(self.lighthouse, is_takeover=False)
            return True
        if published == self.lighthouse:
            self._published_at = self._clock()
            silent_s, is_listening = self._probe(self.lighthouse)
            if is_listening and silent_s <= UNRESPONSIVE_S:  # one late response mustn't interrupt the heartbeats
                self.files.touch(claim, self.holder)
            return True
        with contextlib.suppress(FileNotFoundError):
            if self.files.read(claim) == self.holder:
                if not self._probe(self.lighthouse)[0]:
                    self._publish(self.lighthouse)
                return True
        self.serving = 0  # the files were deleted during a pause of this host, and the generations began again
        return False

    def _probe(self, lighthouse: LighthouseRecord) -> tuple[float, bool]:
        """Call a lighthouse. Return the seconds for which it has failed in this way, or 0, and whether it listens."""
        now = self._clock()
        try:
            self.health = self.gateway_of(lighthouse).check(CONNECT_TIMEOUT_S, self.holder)
        except OSError as e:
            is_listening = isinstance(e, TimeoutError)
        else:
            self._silent_since.pop(lighthouse, None)
            return 0.0, True
        return now - self._silent_since.setdefault(lighthouse, {}).setdefault(is_listening, now - 1e-3), is_listening

    def _claim_lighthouse(self, published: LighthouseRecord | None, is_takeover: bool) -> bool:
        """Compete with the other launchers to run the next lighthouse. Return whether this launcher won.

        Args:
            published: The record that the next lighthouse replaces.
            is_takeover: Whether this host takes that record's launcher for lost.
        """
        if self._has_outdated_token():
            raise ConfigError("another run has replaced these files, and has another token; restart this launcher")
        self.before_move()
        number = published.number + 1 if published else 1
        if self.serving and self.lighthouse:  # this host may have no other port than that lighthouse's
            endpoint = self._at_own_address(self.lighthouse.endpoint)
        else:
            self.probe_listener.close()
            endpoint = self._free_endpoint(self.host)
        while not self.files.create(f"lighthouse-{number}", self.holder):
            if not self._claimant_failed(published):
                return False
            number += 1
            is_takeover = True
        if is_takeover:
            self._took_over_at = self._clock()
        self.serving = number
        public = host_port(*endpoint.public) if endpoint.public else ""
        self.lighthouse = LighthouseRecord(number, *endpoint.private, candidate_addresses(), public)
        return True

    def _at_own_address(self, endpoint: Endpoint) -> Endpoint:
        """Return one of this host's endpoints with the addresses that it has now."""
        public = (self.public_host, endpoint.public[1]) if endpoint.public else None
        return Endpoint((self.host, endpoint.private[1]), public)

    def _has_outdated_token(self) -> bool:
        """Return whether a shared directory was deleted and reused. Its new hosts couldn't use a lighthouse here."""
        with contextlib.suppress(FileNotFoundError):
            return not self.files.is_remote and self.files.read("token") != self.token
        return False

    def _claimant_failed(self, published: LighthouseRecord | None) -> bool:
        """Wait for the launcher elected to run the next lighthouse to publish its address. Return True on timeout."""
        deadline = self._clock() + START_S
        while self._read_published() == published:
            if self._closed.wait(POLL_INTERVAL_S):
                return False
            if self._clock() > deadline:
                return True
        return False

    def _read_published(self) -> LighthouseRecord | None:
        try:
            return LighthouseRecord(**bounded_json.loads(self.files.read("lighthouse")))
        except (FileNotFoundError, ValueError, TypeError):
            return None

    def _publish(self, record: LighthouseRecord) -> None:
        self.files.write("lighthouse", json.dumps(asdict(record)))

    # A lighthouse that is alive, but out of reach --------------------------------------------------

    def write_complaint(self, lighthouse: LighthouseRecord, complaint: Complaint) -> None:
        """Report to a lighthouse's launcher, and to the other hosts, that this one can't reach it."""
        self.files.write(f"unreachable-{lighthouse.number}", json.dumps(asdict(complaint)))

    def read_complaint(self, lighthouse: LighthouseRecord) -> Complaint | None:
        """Return the latest complaint about a lighthouse, if there is any."""
        try:
            return Complaint(**bounded_json.loads(self.files.read(f"unreachable-{lighthouse.number}")))
        except (FileNotFoundError, ValueError, TypeError):
            return None

    def hand_over(self, lighthouse: LighthouseRecord, successor: str, reason: str) -> None:
        """Ask the launcher with the given `holder` to replace this host's lighthouse, which runs until it has."""
        self._took_over_at = self._clock()  # so that this host doesn't take it back
        self.files.write(f"successor-{lighthouse.number}", successor)
        if lighthouse != self._handed_over:
            self._handed_over = lighthouse
            self.warn(reason)

    def _is_successor(self, published: LighthouseRecord) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return self.files.read(f"successor-{published.number}") == self.holder
        return False

    # Background polling ----------------------------------------------------------------------------

    def watch(self, on_change: Callable[[str], None], on_move: Callable[[str], None] | None = None) -> None:
        """Poll the lighthouse from a background thread.

        Args:
            on_change: Called with each warning, and when its cause is over.
            on_move: Called with the reason whenever the lighthouse has moved. By default, that is `on_change` too.
        """

        def poll() -> None:
            had_lighthouse = self.lighthouse is not None
            if (message := self.poll()) and had_lighthouse:
                (on_move or on_change)(message)

        self._log = on_change
        self._repeat(POLL_INTERVAL_S, poll, delay_s=0.0)

    def warn(self, message: str) -> None:
        """Report a warning to the caller of `watch`."""
        self.warning = message
        self._log(f"warning: {message}")

    def _repeat(self, interval_s: float, action: Callable[[], object], delay_s: float) -> None:
        def repeat_until_closed() -> None:
            failing_since = math.inf
            wait_s = delay_s
            while not self._closed.wait(wait_s):
                started = time.monotonic()
                wait_s = interval_s
                try:
                    action()
                except (OSError, UserError) as e:
                    failing_since = min(failing_since, started)
                    if time.monotonic() > failing_since + UNRESPONSIVE_S:  # the files may be briefly unavailable
                        self._report(action, str(e) or type(e).__name__)
                else:
                    failing_since = math.inf
                    self._report(action, "")

        threading.Thread(target=repeat_until_closed, name="others", daemon=True).start()

    def _report(self, action: Callable[[], object], error: str) -> None:
        """Log when the first of the repeated actions fails, and when all work again."""
        with self._lock:
            was_failing = bool(self._failing)
            location = self.files.location
            (self._failing.add if error else self._failing.discard)(action)
            if error and not was_failing:
                self.warn(f"no host can join or replace the lighthouse through {location}: {error}")
            elif was_failing and not self._failing:
                self._log(f"{location} is available again")

    def close(self) -> None:
        """Release this launcher's block of group numbers, and stop taking part in the lighthouse election.

        If the lighthouse ran here, publish its shutdown so that another launcher takes over immediately.
        """
        self._closed.set()
        self.probe_listener.close()
        with contextlib.suppress(OSError, UserError):
            if self.serving:
                published = self._read_published()  # an older one means that the others are waiting for this host's
                if published == self.lighthouse or self.serving == (published.number if published else 0) + 1:
                    self._publish(LighthouseRecord(self.serving, "", 0))
            if self.files.read(slot := f"place-{self._slot}") == self.holder:  # it may be taken after a long pause
                self.files.remove(slot)


def _find_remedy(lighthouse: LighthouseRecord, public_host: str) -> str:
    """Probe the other addresses of an unreachable lighthouse's host, and return what the user should do."""
    if lighthouse.public and lighthouse.endpoint.public_host == public_host:
        return SAME_ADDRESS_REMEDY
    if lighthouse.public:
        return f"check the firewalls, and that this address is mapped to port {lighthouse.port} of its host"
    own = candidate_addresses()
    for address, interface in lighthouse.candidates.items():
        if address not in (*own, lighthouse.host) and not ipaddress.ip_address(address).is_link_local:
            with contextlib.suppress(OSError), socket.socket(family_of(address)) as probe:
                probe.settimeout(CONNECT_TIMEOUT_S)
                if probe.connect_ex((address, lighthouse.port)) == errno.ECONNREFUSED:  # it listens on one address
                    return f"its host answers at {address}, so start all with --fault_tolerance.interface={interface}"
    if lighthouse.host in own:
        return (
            "both hosts have that address, as containers on Docker's bridge do; run them with --network host, or map "
            "their ports and set --fault_tolerance.public_address"
        )
    return "check the network and firewalls; a host behind NAT needs --fault_tolerance.public_address"
