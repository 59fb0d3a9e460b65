"""Where a process listens, and at which address the other hosts reach it."""

import os
import socket
import time
from contextlib import suppress
from dataclasses import dataclass

from outlast.config import FaultToleranceSettings, host_port
from outlast.errors import ConfigError
from outlast.utils.host.sockets import interfaces, listen

RANK_INTERFACE = "OUTLAST_RANK_INTERFACE"
"""The environment variable in which a rank's setup leaves the interface of its listener, if the user has chosen one."""
LIGHTHOUSE_PORT = "OUTLAST_RESERVED_PORT"
"""The environment variable in which a pool's launcher names the port that its ranks must leave to a lighthouse."""
PORT_WAIT_S = 10.0
"""How long a rank waits for a port of the range, which a process that is exiting may still hold."""

Address = tuple[str, int]
"""A host and a port."""


@dataclass(frozen=True)
class Endpoint:
    """The addresses of one listening socket.

    Attributes:
        private: The address on which it listens.
        public: The address that NAT or a proxy maps to it, if there is one.
    """

    private: Address
    public: Address | None = None

    @classmethod
    def parse(cls, text: str) -> "Endpoint":
        """Return the endpoint that `str` has formatted.

        Raises:
            ValueError: The text is malformed.
        """
        private, _, public = text.partition(",")
        return cls(_parse_address(private), _parse_address(public) if public else None)

    def __str__(self) -> str:
        return ",".join(host_port(*address) for address in (self.private, self.public) if address)

    @property
    def public_host(self) -> str:
        """The host of the public address, or "" if there is none."""
        return self.public[0] if self.public else ""

    @property
    def advertised(self) -> Address:
        """The address that a distant host uses."""
        return self.public or self.private

    def addresses_from(self, public_host: str) -> list[Address]:
        """Return the addresses to try, in order, from a host with the given public address, or "" if it has none.

        Many NATs don't loop back, so a host behind the same one tries the private address first.
        """
        if self.public is None:
            return [self.private]
        return [self.private, self.public] if public_host == self.public_host else [self.public]


def _parse_address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    if not host or not 0 < int(port) < 1 << 16:
        raise ValueError(f"the address {text!r:.80} is malformed: expected host:port")
    return host.strip("[]"), int(port)


def endpoint_of(ft: FaultToleranceSettings, host: str, port: int) -> Endpoint:
    """Return the addresses of a socket that listens on one of the ports that the settings allow."""
    if not ft.public_address:
        return Endpoint((host, port))
    public_port = ft.public_ports[ft.ports.index(port)] if ft.ports else port
    return Endpoint((host, port), (ft.public_host, public_port))


def rank_ports(ft: FaultToleranceSettings) -> tuple[int, ...]:
    """Return the ports on which a rank may listen. Empty if it may use any."""
    reserved = os.environ.get(LIGHTHOUSE_PORT)
    return tuple(port for port in ft.ports if str(port) != reserved)


def open_rank_port(ft: FaultToleranceSettings, host: str) -> tuple[socket.socket, Endpoint]:
    """Return a listening socket for a rank, and the addresses that its peers use.

    Raises:
        ConfigError: No port is free.
    """
    addresses = interfaces().get(os.environ.get(RANK_INTERFACE, ""))
    if addresses and host not in addresses:
        host = addresses[0]
    sock = _listen_when_free(host, rank_ports(ft))
    return sock, endpoint_of(ft, host, sock.getsockname()[1])


def _listen_when_free(host: str, ports: tuple[int, ...]) -> socket.socket:
    deadline = time.monotonic() + PORT_WAIT_S
    while ports and time.monotonic() < deadline:
        with suppress(ConfigError):
            return listen(host, ports)
        time.sleep(0.05)
    return listen(host, ports)
