"""The listener through which other hosts check their paths to a launcher that doesn't run the lighthouse."""

import threading
from collections.abc import Callable

from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import Dialer
from outlast.core.network.listener import Listener
from outlast.core.replication.lighthouse.gateway_checks import GatewayChecks
from outlast.core.replication.lighthouse.gateway_client import CALL_BACK, HEALTH, GatewayAddress
from outlast.utils.host.sockets import listen


def probe_address(endpoint: Endpoint, run_id: str) -> GatewayAddress:
    """Return the address of a `ProbeListener`. Its name differs from that of a lighthouse on the same port."""
    return GatewayAddress(endpoint, f"{run_id} probes")


class ProbeListener:
    """Answers a `GatewayClient`'s checks, only while a path is in doubt, on the port that is kept for a lighthouse.

    Args:
        is_port_needed: Returns whether this host is to run the lighthouse. Call `close` once that is so.
    """

    def __init__(self, is_port_needed: Callable[[], bool]) -> None:
        self._is_port_needed = is_port_needed
        self._lock = threading.Lock()
        self._open: tuple[Listener, GatewayAddress] | None = None

    def open(
        self, host: str, port: int, endpoint_of: Callable[[str, int], Endpoint], dialer: Dialer, run_id: str
    ) -> GatewayAddress:
        """Start listening, unless that has been done, and return the listener's address.

        Args:
            host: This host's private address.
            port: The port, or 0 for any.
            endpoint_of: Returns the addresses of one of this host's ports.
            dialer: Has the job's key, and this host's public address.
            run_id: The run's id.

        Raises:
            ConfigError: The port is in use.
            OSError: The lighthouse needs the port.
        """
        with self._lock:
            if self._is_port_needed():
                raise OSError("the lighthouse needs the port")
            if self._open is None:
                sock = listen(host, [port])
                address = probe_address(endpoint_of(host, sock.getsockname()[1]), run_id)
                checks = GatewayChecks(dialer)
                services = {HEALTH: checks.confirm_health, CALL_BACK: checks.call_back}
                self._open = Listener(sock, address.name, dialer.key, services=services), address
            return self._open[1]

    def close(self) -> None:
        """Free the port, if it is open."""
        with self._lock:
            if self._open:
                self._open[0].close()
            self._open = None
