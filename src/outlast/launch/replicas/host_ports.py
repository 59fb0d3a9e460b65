"""The ports on which the processes of one launcher listen, if a firewall limits them to `fault_tolerance.port_range`.

Each rank takes the first free port of the range when it starts. The launcher counts how many ports its host needs,
rejects a range that is too small, and reserves that many. A reservation is a socket that is bound but doesn't listen.
It keeps the kernel from giving the port to an outgoing connection, yet lets a rank listen there.

In a pool, which is a run whose hosts come and go (`--with-others`), any host may have to run the lighthouse. So each
host reserves one further port, and keeps its ranks from taking that one.
"""

import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from outlast.config import FaultToleranceSettings
from outlast.core.network.addresses import LIGHTHOUSE_PORT, Endpoint, endpoint_of
from outlast.errors import ConfigError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.helpers.lighthouse import free_port
from outlast.utils.host.sockets import family_of, listen
from outlast.utils.messages.formatting import pluralize


def port_needs(options: LaunchOptions) -> dict[str, int]:
    """Return how many ports this host needs, by what they are for."""
    ft = options.config.fault_tolerance
    spans_hosts = options.nodes > 1
    local_groups = 1 if spans_hosts else options.groups
    needs = {
        "its ranks": 0 if ft.bucket else options.local_ranks,
        "the lighthouse": 1 if options.with_others else 0,
        "its group's other hosts": 2 if spans_hosts else 0,  # the rendezvous store and the liveness probes
        "NCCL's rendezvous": local_groups if ft.process_group == "nccl" else 0,
    }
    return {purpose: count for purpose, count in needs.items() if count}


def check_enough_ports(options: LaunchOptions, num_groups: int) -> None:
    """Raise `ConfigError` if the range is too small for this many groups on this host."""
    ft = options.config.fault_tolerance
    needs = port_needs(replace(options, groups=num_groups))
    if ft.ports and not options.ray and len(ft.ports) < sum(needs.values()):
        raise ConfigError(
            f"this host may listen only on the ports {ft.port_range}, but with {num_groups} groups it needs "
            f"{_describe_needs(needs)}; launch it with more open ports"
        )


def _describe_needs(needs: Mapping[str, int]) -> str:
    """Return a text such as "3 (2 for its ranks, 1 for the lighthouse)"."""
    purposes = ", ".join(f"{count} for {purpose}" for purpose, count in needs.items())
    return f"{sum(needs.values())} ({purposes})"


def free_ports(host: str, ports: Iterable[int]) -> Iterator[int]:
    """Yield those of the given ports on which a process could listen."""
    for port in ports:
        with suppress(OSError):
            _reserve(host, port).close()
            yield port


def _reserve(host: str, port: int) -> socket.socket:
    """Return a socket that keeps the kernel from giving a port to an outgoing connection, but lets others listen."""
    sock = socket.socket(family_of(host))
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))
    except OSError:
        sock.close()
        raise
    return sock


class HostPorts:
    """Reserves the ports that a launcher's processes will listen on, if there is a range.

    Args:
        options: The launch options.
        host: An address of this host.

    Attributes:
        settings: The settings that map the ports to this host's public address.
        reserved: The reserved ports. In a pool, the last one is for the lighthouse.
        rank_env: The environment variables that keep the ranks from taking the lighthouse's port.

    Raises:
        ConfigError: The range has too few free ports.
    """

    def __init__(self, options: LaunchOptions, host: str) -> None:
        self.settings = options.config.fault_tolerance
        self.reserved: list[int] = []
        if self.settings.ports and not options.ray:
            self.reserved = _choose_ports(options, host)
        self.rank_env: dict[str, str] = {}
        if self.reserved and options.with_others:
            self.rank_env[LIGHTHOUSE_PORT] = str(self.reserved[-1])
        self._reservations: list[socket.socket] = []
        self._reserve_all(host)

    @property
    def lighthouse_port(self) -> int:
        """The port that a pool's host keeps for the lighthouse, or 0 if it may use any."""
        return self.reserved[-1] if self.reserved else 0

    def _reserve_all(self, host: str) -> None:
        for port in self.reserved:
            with suppress(OSError):  # another launch on this host has just taken it
                self._reservations.append(_reserve(host, port))

    def move(self, settings: FaultToleranceSettings) -> None:
        """Use the same ports with this host's new `host` and `public_address`."""
        self._reserve_all(settings.host)
        self.settings = settings

    def endpoint(self, host: str, port: int) -> Endpoint:
        """Return the addresses of one of this host's ports."""
        return endpoint_of(self.settings, host, port)

    def lighthouse_endpoint(self, host: str) -> Endpoint:
        """Return the addresses of a free port for the lighthouse.

        Raises:
            ConfigError: No port is free.
        """
        if not self.reserved:
            return self.endpoint(host, free_port(host))
        # If its own port is taken, search from the end of the range, because the ranks search from the start.
        candidates = [self.reserved[-1], *reversed(self.settings.ports)]
        with listen(host, candidates) as sock:
            return self.endpoint(host, sock.getsockname()[1])

    def close(self) -> None:
        """Release the ports."""
        for sock in self._reservations:
            sock.close()


def _choose_ports(options: LaunchOptions, host: str) -> list[int]:
    """Return as many free ports of the range as this host needs, or raise `ConfigError` if there are too few."""
    ft = options.config.fault_tolerance
    needs = port_needs(options)
    needed = sum(needs.values())
    ports = list(islice(free_ports(host, ft.ports), needed))
    if len(ports) < needed:
        raise ConfigError(
            f"fault_tolerance.port_range = {ft.port_range!r} has {pluralize(len(ports), 'free port')}, but this host "
            f"needs {_describe_needs(needs)}; widen the range"
        )
    if options.with_others:
        # Choose the lighthouse's port at random, because other launches on this host may have the same range.
        rest_of_range = ft.ports[ft.ports.index(ports[-1]) :]
        ports[-1] = free_port(host, rest_of_range)
    return ports
