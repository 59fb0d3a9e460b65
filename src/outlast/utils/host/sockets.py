"""Socket utilities: local addresses, listening sockets, and open descriptors.

Only `serve_store` imports torch.
"""

import contextlib
import errno
import ipaddress
import os
import socket
import struct
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from outlast.errors import ConfigError

if TYPE_CHECKING:
    from torch.distributed import TCPStore  # pyright: ignore[reportPrivateImportUsage]

LOOPBACK = "127.0.0.1"
_SIOCGIFADDR = 0x8915
_OTHER_FILES = 100
"""The open files that a process needs besides its connections."""


def listen(host: str, ports: Sequence[int] = ()) -> socket.socket:
    """Return a socket that listens at `host`, a specific address, on the first free one of `ports`, or on any port.

    Raises:
        ConfigError: `host` is a wildcard, or not an address of this host, or no port is free.
    """
    if host in ("", "0.0.0.0", "::"):
        raise ConfigError(
            f"fault_tolerance.host = {host!r}: expected a specific address at which other hosts can reach this host"
        )
    for port in ports or [0]:
        try:
            return socket.create_server((host, port), family=family_of(host))
        except OSError as e:
            if e.errno != errno.EADDRINUSE:
                raise ConfigError(
                    f"fault_tolerance.host = {host!r} isn't an address of this host: {e.strerror}; use one that `ip "
                    "address` lists"
                ) from None
    setting = "fault_tolerance.port_range" if ports else "net.ipv4.ip_local_port_range"
    raise ConfigError(f"no free port at {host}: each rank and the lighthouse need one; widen {setting}")


def resolve(host: str) -> str:
    """Resolve a host name to an IP address, preferring IPv4.

    Raises:
        OSError: The name can't be resolved.
    """
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError as e:
        raise OSError(errno.EINVAL, str(e)) from None
    return str(min(found, key=lambda info: info[0] != socket.AF_INET)[4][0])


def family_of(host: str) -> socket.AddressFamily:
    """Return the address family for sockets that listen on a host's address.

    Raises:
        OSError: The name can't be resolved.
    """
    return socket.AF_INET6 if ":" in resolve(host) else socket.AF_INET


def is_loopback(host: str) -> bool:
    """Return whether a host resolves to a loopback address. False if it can't be resolved."""
    try:
        return ipaddress.ip_address(resolve(host)).is_loopback
    except (OSError, ValueError):
        return False


def is_global(host: str) -> bool:
    """Return whether a host resolves to a public address. False if it can't be resolved."""
    try:
        return ipaddress.ip_address(resolve(host)).is_global
    except (OSError, ValueError):
        return False


def is_local_host(host: str) -> bool | None:
    """Return whether a name or address belongs to this host, or None if it can't be resolved."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return None
    for family, kind, protocol, _, address in found:
        with contextlib.suppress(OSError), socket.socket(family, kind, protocol) as s:
            s.bind(address)
            return True
    return False


def is_same_user(peer: socket.socket) -> bool:
    """Return whether this process's user runs the other end of a Unix socket."""
    credentials = struct.Struct("3I")
    _, user, _ = credentials.unpack(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))
    return user == os.geteuid()


def accepts_connections(address: tuple[str, int], timeout_s: float) -> bool:
    """Return whether a TCP connection to an address succeeds within the timeout."""
    with contextlib.suppress(OSError), socket.create_connection(address, timeout_s):
        return True
    return False


def wait_for_listener(address: tuple[str, int], wait_s: float, pause_s: float) -> str:
    """Wait up to `wait_s` for an address to accept connections. Return "" on success, else the last error."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            socket.create_connection(address, max(pause_s, min(wait_s, 2.0))).close()
            return ""
        except OSError as e:
            if time.monotonic() > deadline:
                return e.strerror or str(e)
            time.sleep(pause_s)


def raise_open_file_limit(ranks: int = 0, groups: int = 0) -> int:
    """Raise this process's limit on open files to the hard limit, and return how many connections that allows.

    Args:
        ranks: The number of ranks per group. Each connects to its group's store, and to rank 0 in three Gloo groups.
        groups: The number of replica groups. A rank has two connections for each, or more if they are few.
            With NCCL, all their ranks also connect to the first one's store.

    Raises:
        ConfigError: The hard limit is too low for rank 0 of such a group.
    """
    import resource  # not at the top: commands that run on Windows import this module

    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    min_connections = 16 if groups > 1 else 0
    needed = ranks * (4 + groups) + max(2 * groups, min_connections) + _OTHER_FILES
    if ranks and 0 <= hard < needed:
        raise ConfigError(
            f"the hard limit on open files is {hard}: expected at least {needed} for {ranks * max(groups, 1)} ranks; "
            "raise it with `ulimit -Hn`, systemd's LimitNOFILE or Docker's --ulimit nofile"
        )
    with contextlib.suppress(ValueError):  # macOS rejects an unlimited number
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0] - _OTHER_FILES


def serve_store(listener: socket.socket, wait_s: float = 60.0) -> "TCPStore":
    """Start a rendezvous `TCPStore` that takes ownership of a listening socket.

    Without such a socket, a store listens on every interface.
    """
    from torch.distributed import TCPStore  # pyright: ignore[reportPrivateImportUsage]

    raise_open_file_limit()
    host, port = listener.getsockname()[:2]
    return TCPStore(
        host,
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=timedelta(seconds=wait_s),
        master_listen_fd=listener.detach(),
    )


def interfaces() -> dict[str, list[str]]:
    """Return the addresses of each network interface that has any, IPv4 first.

    IPv6 link-local addresses are excluded, because each host would need a different scope id for them.
    """
    import fcntl  # not at the top: commands that run on Windows import this module

    out: dict[str, list[str]] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                answer = fcntl.ioctl(s, _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                out[name] = [socket.inet_ntoa(answer[20:24])]
    with contextlib.suppress(OSError):  # a kernel without IPv6
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            address, _, _, _, _, name = line.split()
            number = ipaddress.IPv6Address(bytes.fromhex(address))
            if not number.is_link_local:
                out.setdefault(name, []).append(str(number))
    return out


def address_of(interface: str) -> str:
    """Return the address of a network interface, or of the first in a comma-separated list, preferring IPv4.

    Raises:
        ConfigError: An interface doesn't exist or has no address.
    """
    addresses_by_interface = interfaces()
    names = interface.split(",")
    if missing := [name for name in names if name not in addresses_by_interface]:
        available = ", ".join(f"{name} ({', '.join(addresses)})" for name, addresses in addresses_by_interface.items())
        raise ConfigError(
            f"fault_tolerance.interface = {missing[0]!r} has no address on this host; available: {available}"
        )
    return addresses_by_interface[names[0]][0]


def candidate_addresses() -> dict[str, str]:
    """Return the addresses at which other hosts may reach this one, each with its interface, the likeliest first.

    Link-local addresses come last, the default routes' interfaces first, and then others before bridges like Docker's.
    """
    default: list[str] = []
    for table, name, mask in (("route", 0, 7), ("ipv6_route", 9, 1)):  # the columns of the interface and the netmask
        with contextlib.suppress(OSError):
            routes = map(str.split, Path("/proc/net", table).read_text().splitlines())
            default += [route[name] for route in routes if not route[mask].strip("0")]
    found = {address: name for name, addresses in interfaces().items() for address in addresses}

    def order(address: str) -> tuple[bool, int, bool]:
        name = found[address]
        is_link_local = ipaddress.ip_address(address).is_link_local
        return is_link_local, [*default, name].index(name), Path("/sys/class/net", name, "bridge").exists()

    return {address: found[address] for address in sorted(found, key=order) if not is_loopback(address)}


def address_towards(host: str) -> str:
    """Return the local address that the routing table uses to reach a host. No packets are sent.

    Args:
        host: The remote host. If empty, the first of `candidate_addresses` is returned.
    """
    if host:
        with contextlib.suppress(OSError), socket.socket(family_of(host), socket.SOCK_DGRAM) as s:
            s.connect((host, 9))
            own, remote = (ipaddress.ip_address(end[0]) for end in (s.getsockname(), s.getpeername()))
            if remote.is_link_local or not own.is_link_local:  # an IPv6 pod reaches IPv4 hosts through NAT
                return str(own)
    return next(iter(candidate_addresses()), LOOPBACK)


def select_interface(host: str) -> None:
    """Make Gloo and NCCL use the interface that has this address, unless the environment already selects one."""
    with contextlib.suppress(OSError):  # an unresolvable name is reported later, by `listen`
        host = resolve(host)
    for name, addresses in interfaces().items():
        if host in addresses:
            os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
            if not is_loopback(host):  # within one host, NCCL chooses its own transport
                os.environ.setdefault("NCCL_SOCKET_IFNAME", name)
                os.environ.setdefault("NCCL_SOCKET_FAMILY", "AF_INET6" if ":" in host else "AF_INET")


def open_descriptors() -> dict[int, str]:
    """Return this process's open descriptors, each with the path or identity of what it refers to."""
    out: dict[int, str] = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile, as the one that listed the directory is
            out[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return out
