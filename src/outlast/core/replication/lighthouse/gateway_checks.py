"""The services with which launchers check their paths to a listener and back. `GatewayClient` calls them."""

import socket
import threading
import time
from collections.abc import Mapping
from typing import Any

from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import PROBE, Dialer
from outlast.core.replication.lighthouse.gateway_client import (
    CALL_BACK_S,
    NO,
    YES,
    Health,
    receive_message,
    send_full_packet,
)

RECENT_S = 8.0
"""For how long a launcher counts as reaching the listener after its last successful check."""


class GatewayChecks:
    """Answers the checks of launchers, each in its connection's thread.

    Args:
        dialer: Connects to the listeners of the job's other processes.
    """

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._checked_at: dict[str, float] = {}
        self._lock = threading.Lock()

    def confirm_health(self, sock: socket.socket, arguments: Mapping[str, Any]) -> None:
        """Exchange a full packet in each direction, and then send the caller a `Health`."""
        with sock:
            sock.sendall(YES)
            send_full_packet(sock)
            receive_message(sock)
            num_launchers = self._count_launchers(arguments.get("launcher", ""))
            source = sock.getpeername()[0]
            Health(source, num_launchers).send(sock)

    def call_back(self, sock: socket.socket, arguments: Mapping[str, Any]) -> None:
        """Answer whether a listener of the caller can be reached from here."""
        with sock:
            endpoint = Endpoint.parse(arguments["target"])
            try:
                self._dialer.connect(endpoint, arguments["listener"], PROBE, CALL_BACK_S).close()
            except OSError:
                sock.sendall(NO)
            else:
                sock.sendall(YES)

    def _count_launchers(self, caller: str) -> int:
        """Record a launcher's successful check, and return how many launchers have had one recently."""
        now = time.monotonic()
        with self._lock:
            self._checked_at = {name: at for name, at in self._checked_at.items() if now - at < RECENT_S}
            if caller:
                self._checked_at[caller] = now
            return len(self._checked_at)
