"""Finds out whose fault it is if a host of a pool can't reach the lighthouse, although its launcher is alive.

Such a host writes a `Complaint`, which names the other complaining hosts that it reaches. All of them write the same
file, and learn of each other from it. The lighthouse's launcher reads it, and hands the lighthouse over if more hosts
could train without it than with it. Otherwise it checks whether its own address has changed.
"""

import random
import threading
import time
from contextlib import suppress

from outlast.core.network.addresses import Endpoint
from outlast.core.replication.lighthouse.gateway_client import GatewayAddress, GatewayClient
from outlast.errors import UserError
from outlast.launch.multinode.address_change import AddressMonitor
from outlast.launch.multinode.discovery import Discovery
from outlast.launch.multinode.election import CUT_OFF_S, Complaint, LighthouseRecord, should_hand_over
from outlast.launch.multinode.probe_listener import probe_address
from outlast.launch.multinode.reachability import describe_unreachable
from outlast.launch.replicas.host_ports import HostPorts
from outlast.utils.background import DaemonThreadPool

INTERVAL_S = 2.0
"""The mean time between two checks. It varies, so that no host always overwrites another's complaint unread."""
PATIENT_TIMEOUT_S = 4.0
"""Replaces the election's short timeout, which a saturated link may exceed."""


class LighthousePathMonitor:
    """Checks this host's address and its path to the lighthouse, in a thread.

    Args:
        discovery: This launcher's part in the election.
        ports: This host's ports.
        address: Follows this host's address.
    """

    def __init__(self, discovery: Discovery, ports: HostPorts, address: AddressMonitor) -> None:
        self._discovery = discovery
        self._ports = ports
        self._address = address
        self._closed = threading.Event()
        self._threads = DaemonThreadPool("path check")
        self._random = random.Random()
        self._others: set[str] = set()
        """The endpoints of the other complaining hosts that this one has reached."""
        self._answered: Complaint | None = None
        self._warned_of: set[str] = set()

    def start(self) -> None:
        """Start checking."""
        threading.Thread(target=self._run, name="paths", daemon=True).start()

    def close(self) -> None:
        """Stop checking."""
        self._closed.set()
        self._threads.shutdown()

    def _run(self) -> None:
        while not self._closed.wait(INTERVAL_S * self._random.uniform(0.5, 1.5)):
            with suppress(OSError, UserError):  # the election reports an outage of the files or of the lighthouse
                self.check()

    def check(self) -> None:
        """Check once, in the way that this host's part in the election calls for."""
        discovery = self._discovery
        lighthouse = discovery.lighthouse
        self._address.check_interface()
        if lighthouse and discovery.serving:
            self._answer_complaint(lighthouse)
        elif (silent := discovery.silent_lighthouse()) and not discovery.files.allows_partitions:
            self._complain(*silent)
        elif lighthouse and self._address.is_unexpected(source := discovery.health.source):
            self._address.verify(discovery.gateway_of(lighthouse), source, self._listen())
        else:
            discovery.probe_listener.close()

    def _listen(self) -> GatewayAddress:
        discovery = self._discovery
        return discovery.probe_listener.open(
            discovery.host, self._ports.lighthouse_port, self._ports.endpoint, discovery.dialer, discovery.files.run_id
        )

    def _client_of(self, endpoint: str) -> GatewayClient:
        """Return the means by which this host connects to a complaining one."""
        discovery = self._discovery
        address = probe_address(Endpoint.parse(endpoint), discovery.files.run_id)
        return GatewayClient(address, discovery.dialer, discovery.host)

    def _complain(self, lighthouse: LighthouseRecord, silent_s: float) -> None:
        """Write a complaint, unless the lighthouse is merely slow."""
        discovery = self._discovery
        own = str(self._listen().endpoint)
        if silent_s > CUT_OFF_S - PATIENT_TIMEOUT_S:  # an earlier complaint can't make the lighthouse move
            began = time.monotonic()
            if _responds(discovery.gateway_of(lighthouse), discovery.holder):
                return
            silent_s += time.monotonic() - began
        is_member = discovery.lighthouse is not None
        last = discovery.read_complaint(lighthouse)
        if is_member and last and last.is_member:
            self._others |= {last.endpoint, *last.reaches} - {own}
        checks = {other: self._threads.submit(_responds, self._client_of(other)) for other in self._others}
        self._others = {other for other, check in checks.items() if check.result()}
        complaint = Complaint(
            discovery.advertised_host, discovery.holder, own, is_member, silent_s, tuple(sorted(self._others))
        )
        discovery.write_complaint(lighthouse, complaint)

    def _answer_complaint(self, lighthouse: LighthouseRecord) -> None:
        """Act on a new complaint about this host's lighthouse."""
        discovery = self._discovery
        complaint = discovery.read_complaint(lighthouse)
        if complaint is None or complaint == self._answered:
            return
        self._answered = complaint
        gateway = discovery.gateway_of(lighthouse)
        num_served = gateway.check(PATIENT_TIMEOUT_S, discovery.holder).num_launchers
        if reason := should_hand_over(complaint, num_served):
            discovery.hand_over(lighthouse, complaint.holder, reason)
            return
        if complaint.endpoint and self._finds_new_address(self._client_of(complaint.endpoint), gateway.address):
            return
        if complaint.host not in self._warned_of and (complaint.silent_s > CUT_OFF_S or not complaint.is_member):
            self._warned_of.add(complaint.host)
            discovery.warn(describe_unreachable(complaint.host, [lighthouse.endpoint]))

    def _finds_new_address(self, complainant: GatewayClient, own: GatewayAddress) -> bool:
        """Ask a complaining host where this one's calls come from. Return whether this host has moved there."""
        with suppress(OSError):
            source = complainant.check(PATIENT_TIMEOUT_S).source
            return self._address.is_unexpected(source) and self._address.verify(complainant, source, own)
        return False


def _responds(client: GatewayClient, launcher: str = "") -> bool:
    try:
        client.check(PATIENT_TIMEOUT_S, launcher)
    except OSError:
        return False
    return True
