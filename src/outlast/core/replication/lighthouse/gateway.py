"""The port through which other hosts use a launcher's lighthouse.

It is a `Listener`, like the port of a rank, so it encrypts, and admits only the holders of the job's token. A group
speaks plain gRPC to a relay on its own host (`launch/multinode/relay.py`), which connects to this port.
"""

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any

from outlast.core.network.connections import Dialer
from outlast.core.network.forwarding import forward
from outlast.core.network.keys import JobKey
from outlast.core.network.listener import HANDSHAKE_S, Listener
from outlast.core.replication.lighthouse.gateway_checks import GatewayChecks
from outlast.core.replication.lighthouse.gateway_client import CALL_BACK, CALLS, HEALTH, GatewayAddress
from outlast.core.replication.lighthouse.grpc_server import Caller, GrpcServer
from outlast.utils.host.sockets import listen


class Gateway:
    """Passes authenticated connections to a gRPC server, and answers the launchers' checks.

    Args:
        address: Where to listen.
        key: The job's key.

    Attributes:
        dialer: Connects to the listeners of the job's other processes.
    """

    def __init__(self, address: GatewayAddress, key: JobKey) -> None:
        self.address = address
        self.dialer = Dialer(key, address.endpoint.public_host)
        self._listener: Listener | None = None

    def open(self, server: GrpcServer, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """Start listening. Call it in the server's event loop, in which `spawn` starts a task.

        Raises:
            ConfigError: The port can't be bound.
        """
        loop = asyncio.get_running_loop()

        def in_loop(coroutine: Coroutine[Any, Any, None]) -> None:
            try:
                loop.call_soon_threadsafe(spawn, coroutine)
            except RuntimeError:  # the loop has closed since the listener accepted the connection
                coroutine.close()
                raise ConnectionAbortedError("the lighthouse has stopped") from None

        def confirm_health(sock: socket.socket, arguments: Mapping[str, Any]) -> None:
            has_run = threading.Event()
            in_loop(_set(has_run))
            if not has_run.wait(HANDSHAKE_S):
                raise TimeoutError("the lighthouse is hung")
            checks.confirm_health(sock, arguments)

        checks = GatewayChecks(self.dialer)
        services = {
            CALLS: lambda sock, arguments: in_loop(_carry_calls(server, sock, arguments)),
            HEALTH: confirm_health,
            CALL_BACK: checks.call_back,
        }
        host, port = self.address.endpoint.private
        self._listener = Listener(listen(host, [port]), self.address.name, self.dialer.key, services=services)

    def close(self) -> None:
        """Free the port."""
        if self._listener:
            self._listener.close()


async def _carry_calls(server: GrpcServer, sock: socket.socket, arguments: Mapping[str, Any]) -> None:
    with sock, suppress(OSError):
        host = arguments["public_host"] or arguments["host"]
        is_direct = sock.getpeername()[0] in (host, arguments["host"])
        own_end, server_end = socket.socketpair()
        with own_end:
            await server.adopt(server_end, Caller(host, sock if is_direct else None))
            await forward(sock, own_end)


async def _set(event: threading.Event) -> None:
    event.set()
