"""Checks that the other hosts can connect to a new one, before its groups join and could hold up theirs."""

import secrets
from collections.abc import Sequence
from contextlib import closing, suppress

from outlast.config.ports import format_ports
from outlast.core.network.addresses import Endpoint
from outlast.core.network.listener import Listener
from outlast.core.replication.lighthouse.gateway_client import GatewayClient
from outlast.errors import ConfigError, UnavailableError
from outlast.launch.replicas.host_ports import HostPorts
from outlast.utils.background import DaemonThreadPool
from outlast.utils.host.sockets import listen

ATTEMPTS = 2
SAME_ADDRESS_REMEDY = (
    "both hosts have the same public address, and many data centers don't connect such hosts through it; use the "
    "provider's private network, with --fault_tolerance.interface, or rent the hosts in different data centers"
)


def check_reachable(ports: HostPorts, gateway: GatewayClient) -> None:
    """Listen on this host's ports, and have the lighthouse connect to each. Without a range, any port stands for all.

    Raises:
        UnavailableError: The lighthouse can't reach one of them.
    """
    threads = DaemonThreadPool("reachability")
    checks = [threads.submit(_find_unreachable, ports, port, gateway) for port in ports.reserved or [0]]
    threads.shutdown()
    if unreachable := [endpoint for check in checks if (endpoint := check.result())]:
        raise UnavailableError(describe_unreachable(gateway.address.endpoint.advertised[0], unreachable))


def _find_unreachable(ports: HostPorts, port: int, gateway: GatewayClient) -> Endpoint | None:
    """Return a port's addresses if the lighthouse says that it can't reach them."""
    with suppress(ConfigError, OSError):  # a port in use, or a lost lighthouse, says nothing about the network
        sock = listen(gateway.host, [port])
        endpoint = ports.endpoint(gateway.host, sock.getsockname()[1])
        with closing(Listener(sock, f"launcher {secrets.token_hex(8)}", gateway.dialer.key)) as listener:
            if not any(gateway.reaches(endpoint, listener.name) for _ in range(ATTEMPTS)):
                return endpoint
    return None


def describe_unreachable(caller: str, endpoints: Sequence[Endpoint]) -> str:
    """Return which of this host's ports another host can't reach, and what to open or map."""
    first = endpoints[0]
    noun = "ports" if len(endpoints) > 1 else "port"
    advertised = f"TCP {noun} {format_ports(endpoint.advertised[1] for endpoint in endpoints)}"
    if caller == first.public_host:
        remedy = SAME_ADDRESS_REMEDY
    elif first.public:
        private = f"{noun} {format_ports(endpoint.private[1] for endpoint in endpoints)}"
        remedy = f"open the {noun} in the firewall, and check the mapping to {private} of {first.private[0]}"
    else:
        remedy = (
            "open the ports of --fault_tolerance.port_range in the firewall, or all ports if you set no range; behind "
            "NAT or in a container, also map them, and set --fault_tolerance.public_address"
        )
    return f"the host {caller} can't reach this host at {first.advertised[0]}, {advertised}: {remedy}"
