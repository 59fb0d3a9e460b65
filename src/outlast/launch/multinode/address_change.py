"""Follows a change of a pool host's address during a run, if the user hasn't named that address.

A new private address is read from the host's interface. A new public one is the source that another host sees in this
one's calls. It is used only if the old one no longer leads here and the new one does, because many networks send from
another address than the one at which they receive.
"""

from dataclasses import replace

from outlast.config import host_port
from outlast.config.ports import split_public_address
from outlast.core.replication.lighthouse.gateway_client import GatewayAddress, GatewayClient
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.event_loop import EventLoop
from outlast.launch.multinode.discovery import Discovery
from outlast.launch.multinode.host_address import has_chosen_host
from outlast.launch.replicas.host_ports import HostPorts
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.utils.host.sockets import candidate_addresses, interfaces, is_local_host

DOUBTS_BEFORE_WARNING = 2
"""The number of consecutive checks that must fail, so that a brief outage prints nothing."""


class AddressMonitor:
    """Notices that this host's address no longer works, and has the launcher advertise the new one.

    Args:
        given: The launch options, before any address was detected.
        discovery: This launcher's part in the election.
        ports: This host's ports.
    """

    def __init__(self, given: LaunchOptions, discovery: Discovery, ports: HostPorts) -> None:
        ft = given.config.fault_tolerance
        self._discovery = discovery
        self._ports = ports
        self._interface = ft.interface.partition(",")[0] or candidate_addresses().get(discovery.host, "")
        can_restart = given.nodes == 1  # one launcher can't restart a group that spans hosts
        self._follows_route = can_restart and not has_chosen_host(given)
        self._follows_interface = self._follows_route or (can_restart and bool(ft.interface))
        self._follows_public = can_restart and not ft.public_address
        self._num_doubts = 0

    def check_interface(self) -> None:
        """Move to the new address of this host's interface, if the old one is gone."""
        old = self._discovery.host
        if is_local_host(old) is not False:
            return
        addresses = [each for each in interfaces().get(self._interface, ()) if (":" in each) == (":" in old)]
        if addresses and self._follows_interface:
            self._move(addresses[0], self._discovery.public_host)
        else:
            self._doubt(f"{old} is no longer an address of this host")

    def is_unexpected(self, source: str) -> bool:
        """Return whether another host sees this one's calls come from an address that isn't known to be its own."""
        return source not in ("", self._discovery.host, self._discovery.public_host)

    def verify(self, other: GatewayClient, source: str, listener: GatewayAddress) -> bool:
        """Have another host call back, and move to `source` if only that leads here. Return whether this host moved.

        Args:
            other: The host that has seen `source`.
            source: The address from which this host's calls come.
            listener: A listener on this host.

        Raises:
            OSError: The other host doesn't answer.
        """
        old = listener.endpoint
        if other.reaches(old, listener.name):
            self._num_doubts = 0
            return False
        if old.public and self._follows_public:
            if other.reaches(replace(old, public=(source, old.public[1])), listener.name):
                self._move(self._discovery.host, source)
                return True
        elif not old.public and self._follows_route and is_local_host(source):
            self._move(source, "")
            return True
        self._doubt(f"other hosts don't reach this one at {old.advertised[0]}, and its calls come from {source}")
        return False

    def _doubt(self, finding: str) -> None:
        self._num_doubts += 1
        if self._num_doubts == DOUBTS_BEFORE_WARNING:
            setting = "public_address" if self._discovery.public_host else "host"
            self._discovery.warn(
                f"{finding}; this host keeps trying, but if its address has changed, launch it again, with the new "
                f"one in --fault_tolerance.{setting}"
            )

    def _move(self, host: str, public_host: str) -> None:
        self._num_doubts = 0
        settings = self._ports.settings
        public_address = ""
        if public_host:
            _, ports = split_public_address(settings.public_address)
            public_address = host_port(public_host, 0).removesuffix(":0") + (f":{ports}" if ports else "")
        self._ports.move(replace(settings, host=host, public_address=public_address))
        self._discovery.move(host, public_host)


class GroupMover:
    """Restarts a launcher's groups at this host's new address. They stop as for `outlast leave`, so no work is lost.

    Args:
        loop: The launcher's event loop.
        pool: Its groups.
        ports: This host's ports, which have its current address.
    """

    def __init__(self, loop: EventLoop, pool: ReplicaPool, ports: HostPorts) -> None:
        self._loop = loop
        self._pool = pool
        self._ports = ports
        self._settings = ports.settings
        self._stopped: list[int] = []

    @property
    def is_waiting(self) -> bool:
        """Whether the groups were stopped, and will be started again."""
        return bool(self._stopped)

    def poll(self) -> None:
        """Stop or start the groups, if that is due."""
        pool = self._pool
        settings = self._ports.settings
        if settings is not self._settings and not self._loop.progress.has_finished:
            self._settings = settings
            pool.options = pool.options.with_fault_tolerance(host=settings.host, public_address=settings.public_address)
            self._loop.log(f"this host has the new address {settings.public_host or settings.host}: restarting there")
            if groups := pool.present():
                self._stopped = [group.number for group in groups]
                self._loop.emit("leave", groups=self._stopped)
                pool.leave(groups)
        elif self._stopped and not pool.is_active():
            self._loop.emit("join", groups=self._stopped)
            pool.add(self._stopped)
            self._stopped = []
