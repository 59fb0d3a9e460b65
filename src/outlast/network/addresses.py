"""Where a process listens, and at which address the other hosts reach it."""

import socket
from dataclasses import dataclass

from outlast.config import FaultToleranceSettings, host_port
from outlast.utils.sockets import listen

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


def open_rank_port(ft: FaultToleranceSettings, host: str) -> tuple[socket.socket, Endpoint]:
    """Return a listening socket for a rank, and the addresses that its peers use."""
    sock = listen(host, ft.ports)
    return sock, Endpoint((host, sock.getsockname()[1]))
