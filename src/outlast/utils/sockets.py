"""Socket utilities: local addresses, listening sockets, and inspecting or shutting down open connections.

Only `serve_store` imports torch.
"""

import contextlib
import errno
import ipaddress
import os
import random
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from outlast.errors import ConfigError

if TYPE_CHECKING:
    from torch.distributed import TCPStore  # pyright: ignore[reportPrivateImportUsage]

_SIOCGIFADDR = 0x8915
_MIN_MEASURED_BYTES = 1 << 16
_OTHER_FILES = 100
"""The open files that a process needs besides its connections."""


def listen(host: str, ports: Sequence[int] = ()) -> socket.socket:
    """Return a socket that listens on a free port at `host`, a specific address, and among `ports` if any are given.

    Raises:
        ConfigError: `host` is a wildcard, or not an address of this host, or no port is free.
    """
    if host in ("", "0.0.0.0", "::"):
        raise ConfigError(
            f"fault_tolerance.host = {host!r}: expected a specific address at which other hosts can reach this host"
        )
    for port in random.SystemRandom().sample(ports, min(len(ports), 100)) or [0]:
        try:
            return socket.create_server((host, port), family=family_of(host))
        except OSError as e:
            if e.errno != errno.EADDRINUSE:
                raise ConfigError(
                    f"fault_tolerance.host = {host!r} isn't an address of this host: {e.strerror}; use one that `ip "
                    "address` lists"
                ) from None
    raise ConfigError(f"no free port at {host}: widen fault_tolerance.port_range or net.ipv4.ip_local_port_range")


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
        groups: The number of replica groups. Their ranks connect to the first one's store, several times if few.

    Raises:
        ConfigError: The hard limit is too low for rank 0 of such a group.
    """
    import resource  # not at the top: commands that run on Windows import this module

    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    min_connections = 16 if groups > 1 else 0
    needed = ranks * (4 + max(groups, min_connections)) + _OTHER_FILES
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
    addresses_by_interface, names = interfaces(), interface.split(",")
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
        name, is_link_local = found[address], ipaddress.ip_address(address).is_link_local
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
    return next(iter(candidate_addresses()), "127.0.0.1")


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


def gloo_address(host: str) -> str:
    """Return the address to pass to Gloo for a host, or "" to let GLOO_SOCKET_IFNAME decide.

    On its own, Gloo takes the first address of the interface that the variable names. That is left alone if it is the
    right address already, or if the variable names a different interface.
    """
    address, addresses_by_interface = resolve(host), interfaces()
    matching = [name for name, addresses in addresses_by_interface.items() if address in addresses]
    named = os.environ.get("GLOO_SOCKET_IFNAME")
    return "" if named and (named not in matching or addresses_by_interface[named][0] == address) else address


def open_descriptors() -> dict[int, str]:
    """Return this process's open descriptors, each with the path or identity of what it refers to."""
    out: dict[int, str] = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile, as the one that listed the directory is
            out[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return out


def open_sockets() -> dict[int, str]:
    """Return this process's open sockets, as a map from descriptor to identity (`socket:[INODE]`)."""
    return {fd: link for fd, link in open_descriptors().items() if link.startswith("socket:")}


@contextlib.contextmanager
def _as_socket(fd: int) -> Iterator[socket.socket]:
    """Wrap a descriptor that stays open afterward. Raises `OSError` if it was closed, or reused for a file.

    It isn't duplicated: a file's duplicate would hold its `flock`, and release its POSIX locks when closed.
    """
    wrapper = socket.socket(fileno=fd)
    try:
        yield wrapper
    finally:
        wrapper.detach()


def has_peer(fd: int, others: set[int]) -> bool:
    """Return whether a socket is connected, and neither its local nor its remote port is in `others`."""
    try:
        with _as_socket(fd) as s:
            return not {s.getpeername()[1], s.getsockname()[1]} & others
    except (OSError, IndexError):
        return False


def shut_down(sockets: dict[int, str]) -> None:
    """Shut down the given sockets if they are still open, so that calls blocked on them fail immediately."""
    for fd, link in sockets.items():
        with contextlib.suppress(OSError), _as_socket(fd):  # raises for a file, which mustn't be duplicated
            copy = os.dup(fd)  # unlike `fd`, it can't be reused between the check and the shutdown
            try:
                if all_open({copy: link}):
                    with _as_socket(copy) as s:
                        s.shutdown(socket.SHUT_RDWR)
            finally:
                os.close(copy)


def hosts_sending_data(sockets: dict[int, str], within_s: float, per_peer: int = 1) -> set[str]:
    """Return the remote hosts from which data has arrived within the last `within_s` seconds.

    Each peer has `per_peer` connections. A host with fewer active ones than peers is excluded: one may be stopped.
    """
    surplus = dict[str, int]()
    for fd in [*sockets]:
        with contextlib.suppress(OSError, struct.error), _as_socket(fd) as s:
            host = str(s.getpeername()[0])
            # `tcpi_last_data_recv` of `struct tcp_info` (linux/tcp.h), in ms
            (last,) = struct.unpack_from("<L", s.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 56), 52)
            credit = per_peer if last < 1000 * within_s else 0
            surplus[host] = surplus.get(host, 0) + credit - 1
    return {host for host, count in surplus.items() if count >= 0 and not is_loopback(host)}


def all_open(sockets: dict[int, str]) -> bool:
    """Return whether all sockets in a snapshot from `open_sockets` are still open."""
    try:
        return all(os.readlink(f"/proc/self/fd/{fd}") == link for fd, link in sockets.items())
    except OSError:
        return False


def any_open(sockets: dict[int, str]) -> bool:
    """Return whether any socket in a snapshot from `open_sockets` is still open."""
    return any(all_open({fd: link}) for fd, link in sockets.items())


def count_unanswered(sockets: dict[int, str], silent_s: float) -> int:
    """Count the TCP connections whose peer hasn't acknowledged data for about `silent_s`, despite three retries.

    The kernel doubles its retransmission timeout each time, starting from the measured round-trip time, so three
    retransmissions take 1.4 s on a local network.
    """
    found = (_tcp_info(fd, "<2xB5xI", 0) for fd in sockets)
    return sum(retransmits >= 3 and rto_us >= 1e6 * silent_s for retransmits, rto_us in found)


def delivery_rate(sockets: dict[int, str]) -> int:
    """Return the sum of the sockets' latest throughputs in bytes per second, as the kernel has measured them.

    A socket that had too little data to fill its link keeps its earlier, higher measurement. One that has hardly been
    used is left out, because it has measured only its handshake.
    """
    found = (_tcp_info(fd, "<Q32xQ", 120) for fd in [*sockets])
    return sum(rate for num_acknowledged, rate in found if num_acknowledged >= _MIN_MEASURED_BYTES)


class TrafficCounter:
    """Counts this process's TCP traffic, using the kernel's per-socket statistics.

    Connections that predate this object are excluded, as are the bytes between the last call of `total` and the closing
    of a connection.
    """

    def __init__(self) -> None:
        self._preexisting = set(open_sockets().values())
        self._open: dict[str, tuple[int, int]] = {}
        """The bytes sent and received on each connection that was open at the last call."""
        self._sent = self._received = 0

    def total(self) -> tuple[int, int]:
        """Return the TCP bytes that this process has sent and received since the counter was created."""
        previous, self._open = self._open, {}
        for link, fd in {link: fd for fd, link in open_sockets().items() if link not in self._preexisting}.items():
            before = previous.get(link, (0, 0))
            # `tcpi_bytes_acked` and `tcpi_bytes_received`, which the kernel resets when a connection is aborted
            sent, received = map(max, before, _tcp_info(fd, "<QQ", 120))
            self._open[link] = sent, received
            self._sent += sent - before[0]
            self._received += received - before[1]
        return self._sent, self._received


def _tcp_info(fd: int, form: str, offset: int) -> tuple[int, ...]:
    """Return fields of `struct tcp_info` (linux/tcp.h), or zeros if the socket is not TCP."""
    try:
        with _as_socket(fd) as s:
            return struct.unpack_from(form, s.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 168), offset)
    except (OSError, struct.error):
        return struct.unpack(form, bytes(struct.calcsize(form)))
