"""The calls that a launcher makes to a lighthouse's `Gateway`. Imports neither gRPC nor the server."""

import socket
from dataclasses import dataclass

from outlast.network.addresses import Endpoint
from outlast.network.connections import Dialer, receive_exactly

CALLS = "lighthouse"
"""The service that carries a gRPC connection."""
HEALTH = "health"
"""The service that answers `YES` from the server's event loop."""
CALL_BACK = "call back"
"""The service that answers whether the lighthouse reaches a listener of the caller."""
YES = b"1"
NO = b"0"
CALL_BACK_S = 3.0
"""The time that such a listener has to answer."""


@dataclass(frozen=True)
class GatewayAddress:
    """Where the hosts of a job reach the lighthouse that one of their launchers runs.

    Attributes:
        endpoint: The addresses of its listener.
        run_id: Tells the run from others that have the same token, and may get the same port. Empty if there are none.
    """

    endpoint: Endpoint
    run_id: str = ""

    @property
    def name(self) -> str:
        """The listener's name."""
        return f"lighthouse {self.endpoint} {self.run_id}".rstrip()


@dataclass(frozen=True)
class GatewayClient:
    """Connects to a gateway. The methods raise as `Dialer.connect` does.

    Attributes:
        address: The gateway's address.
        dialer: Has the job's key, and this host's public address.
        host: This host's private address.
    """

    address: GatewayAddress
    dialer: Dialer
    host: str

    def open_calls(self, timeout_s: float) -> socket.socket:
        """Return a connection to the lighthouse's gRPC server."""
        return self._connect(CALLS, timeout_s, host=self.host, public_host=self.dialer.public_host)

    def check(self, timeout_s: float) -> None:
        """Check that the lighthouse responds."""
        with self._connect(HEALTH, timeout_s) as sock:
            receive_exactly(sock, len(YES))

    def reaches(self, endpoint: Endpoint, name: str) -> bool:
        """Return whether the lighthouse can connect to the listener with the given name."""
        with self._connect(CALL_BACK, 3 * CALL_BACK_S, target=str(endpoint), listener=name) as sock:
            return receive_exactly(sock, len(YES)) == YES

    def _connect(self, service: str, timeout_s: float, **arguments: str) -> socket.socket:
        return self.dialer.connect(self.address.endpoint, self.address.name, service, timeout_s, **arguments)
