"""Opening a connection to a `Listener` of the same job.

1. Both sides complete a TLS 1.3 handshake, in which each proves that it has the job's key.
2. The caller sends a `Greeting`, which names the listener and the service that it wants.
3. The listener answers with its own. Behind NAT an address identifies nobody, so the caller checks the name.
4. If the answer says that the data needn't be encrypted, both sides end the TLS session and keep the TCP connection.
"""

import errno
import ipaddress
import json
import os
import socket
import ssl
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from outlast.config import host_port
from outlast.core.network import tcp_info
from outlast.core.network.addresses import Address, Endpoint
from outlast.core.network.keys import SERVER_NAME, JobKey
from outlast.utils.host.sockets import family_of

PROBE = "probe"
"""The service that every listener has. It only answers the greeting."""
MAX_GREETING_BYTES = 4096
KEEPALIVE_S = 15
"""The interval between TCP keepalive probes. A NAT forgets an idle connection, and a step may take minutes."""
FREQUENT_KEEPALIVE_S = 1
"""The same for a connection whose probes show whether its path works."""
SMALL_SEGMENT_BYTES = 1200
"""The data in a packet that every path carries. With its headers, it is within IPv6's minimum of 1,280 bytes."""
STALLED = "stopped responding"
"""What has happened at an address to which a connection is open, if nothing passes any more."""
DISTANT_S = 0.005
"""The round-trip time from which a connection is tuned for distance. Within a data center a loss costs little, whereas
pacing takes CPU time, and BBR pauses every ten seconds."""
_NEARBY_S = 0.25
"""The time in which a private address must accept a connection if there is a public one to try next."""
_SECOND_TRY_S = 1.5
"""The time that it gets if the public one fails. The kernel repeats a lost packet after a second."""
_LENGTH_BYTES = 4
_SO_MAX_PACING_RATE = 47
_MAX_KEEPALIVE_PROBES = 127
_SILENT = "accepts a connection, but doesn't answer"

_small_segment_hosts = set[str]()
"""The hosts whose paths have dropped this process's large packets."""


class UnreachableError(OSError):
    """An address doesn't lead to the listener that was asked for.

    Attributes:
        address: The address that was tried last, as `host:port`.
        reason: What has happened there.
        is_absent: Whether its host has answered, so that the listener is known not to be there.
    """

    def __init__(self, address: Address, reason: str, is_absent: bool) -> None:
        self.address = host_port(*address)
        self.reason = reason
        self.is_absent = is_absent
        super().__init__(f"{self.address} ({reason})")


@dataclass(frozen=True)
class Greeting:
    """The first message in each direction.

    Attributes:
        listener: The listener's name.
        service: What the connection is for. From the listener, it is empty if there is no such service.
        encrypts: From the caller, whether it wants the data encrypted. From the listener, whether it will be.
        is_local: Whether the connection stays on one host, and so is never encrypted. Only the caller can tell,
            because a proxy makes any connection look local to the listener.
        arguments: JSON values for the service.
    """

    listener: str
    service: str
    encrypts: bool
    is_local: bool = False
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def send(self, sock: socket.socket) -> None:
        """Send this greeting as its length, followed by JSON."""
        body = json.dumps(vars(self)).encode()
        sock.sendall(len(body).to_bytes(_LENGTH_BYTES) + body)

    @classmethod
    def receive(cls, sock: socket.socket) -> "Greeting":
        """Receive a greeting.

        Raises:
            OSError: It is too long or malformed, or the connection has failed.
        """
        length = int.from_bytes(receive_exactly(sock, _LENGTH_BYTES))
        if length > MAX_GREETING_BYTES:
            raise ConnectionError(f"the greeting has {length} bytes: expected at most {MAX_GREETING_BYTES}")
        body = receive_exactly(sock, length)
        with suppress(ValueError, TypeError, RecursionError):
            greeting = cls(**json.loads(body))
            if [type(value) for value in vars(greeting).values()] == [str, str, bool, bool, dict]:
                return greeting
        raise ConnectionError("the greeting is malformed")


@dataclass(frozen=True)
class Dialer:
    """Opens connections to the listeners that have a key.

    Attributes:
        key: The key.
        public_host: This host's public address, or "" if it has none; see `Endpoint.addresses_from`.
        encrypts: Whether the data must be encrypted between hosts. If not, the listener may still insist on it.
    """

    key: JobKey
    public_host: str = ""
    encrypts: bool = True

    def connect(self, endpoint: Endpoint, name: str, service: str, timeout_s: float, **arguments: Any) -> socket.socket:
        """Return an authenticated connection to a service of the listener with the given name.

        Args:
            endpoint: The listener's addresses.
            name: The listener's name.
            service: What the connection is for.
            timeout_s: The time limit for connecting, and for each read or write from then on.
            **arguments: JSON values for the service.

        Raises:
            UnreachableError: No address leads to that listener, or the path has lost the handshake's packets.
            TimeoutError: A connection was accepted but not answered, as by a process that is paused.
        """

        def connect_to(address: Address, limit_s: float) -> socket.socket:
            sock = _connect_tcp(address, limit_s)
            sock.settimeout(timeout_s)
            stays_here = address == endpoint.private and is_local(sock)  # a public one may be a tunnel's local end
            return self._greet(sock, address, Greeting(name, service, self.encrypts, stays_here, arguments))

        addresses = endpoint.addresses_from(self.public_host)
        if len(addresses) == 1:
            return connect_to(addresses[0], timeout_s)
        return _connect_behind_same_nat(connect_to, *addresses, timeout_s=timeout_s)

    def use_small_segments(self, endpoint: Endpoint) -> None:
        """Make this process's new connections to a host use small packets in both directions.

        Call it when the path has dropped large ones without the ICMP message from which the kernel would learn. They
        aren't the default, because the throughput of a path with loss is proportional to their size.
        """
        _small_segment_hosts.update(host for host, _ in endpoint.addresses_from(self.public_host))

    def _greet(self, sock: socket.socket, address: Address, greeting: Greeting) -> socket.socket:
        try:
            sock = _client_context(self.key).wrap_socket(
                sock, server_hostname=SERVER_NAME, do_handshake_on_connect=False
            )
            close_in_children(sock).do_handshake()
            self.key.check_peer(sock)
            greeting.send(sock)
            answer = Greeting.receive(sock)
            if answer.listener != greeting.listener:
                raise ConnectionError(f"{answer.listener:.80} listens there instead of {greeting.listener}")
            if answer.service != greeting.service:
                raise ConnectionError(f"another rank or process of {greeting.listener} listens there")
            return sock if answer.encrypts else end_encryption(sock)
        except TimeoutError:
            is_lost = tcp_info.count_retransmissions(sock) >= tcp_info.MIN_RETRIES or tcp_info.has_missed_packets(sock)
            sock.close()
            if is_lost:  # a paused process sends nothing, and its kernel acknowledges everything
                _small_segment_hosts.add(address[0])
                raise UnreachableError(address, STALLED, is_absent=False) from None
            raise TimeoutError(f"{host_port(*address)} {_SILENT}") from None
        except OSError as e:
            sock.close()
            raise UnreachableError(address, _describe(e), is_absent=True) from None


_client_context = lru_cache(JobKey.client_context)


def _connect_behind_same_nat(
    connect_to: Callable[[Address, float], socket.socket], private: Address, public: Address, timeout_s: float
) -> socket.socket:
    """Connect to a host that has this host's public address. Either of its addresses may be the only one that works."""
    is_paused = False
    may_be_nearby = False
    try:
        return connect_to(private, min(_NEARBY_S, timeout_s))
    except TimeoutError:
        is_paused = True
    except UnreachableError as e:
        may_be_nearby = not e.is_absent
    try:
        return connect_to(public, timeout_s)
    except UnreachableError:
        if is_paused:
            raise TimeoutError(f"{host_port(*private)} {_SILENT}") from None
        if may_be_nearby:
            with suppress(UnreachableError):
                return connect_to(private, min(_SECOND_TRY_S, timeout_s))
        raise


def _connect_tcp(address: Address, timeout_s: float) -> socket.socket:
    sock = None
    try:
        sock = close_in_children(socket.socket(family_of(address[0])))
        sock.settimeout(timeout_s)
        if address[0] in _small_segment_hosts:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SMALL_SEGMENT_BYTES)
        sock.connect(address)
        set_options(sock)
    except OSError as e:
        if sock:
            sock.close()
        raise UnreachableError(address, _describe(e), is_absent=isinstance(e, ConnectionError)) from None
    return sock


def _describe(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return "what listens there has another OUTLAST_TOKEN"
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):  # as Docker's proxy does if nothing is behind it
        return "the connection was closed"
    if isinstance(error, ssl.SSLError):
        return "another program listens there"
    return error.strerror or str(error)


def is_local(sock: socket.socket) -> bool:
    """Return whether a connection runs over the loopback interface, as one to any address of this host does."""
    with suppress(OSError):  # it has been reset already
        peer = sock.getpeername()[0]
        return peer == sock.getsockname()[0] or ipaddress.ip_address(peer).is_loopback
    return False


def is_nearby(sock: socket.socket) -> bool:
    """Return whether a connection is known to have the short round trips of a data center."""
    return 0 < tcp_info.round_trip_s(sock) < DISTANT_S


def peer_address(sock: socket.socket) -> str:
    """Return the other end of a connection as `host:port`, or "" if it has been reset already."""
    with suppress(OSError):
        return host_port(*sock.getpeername()[:2])
    return ""


def set_options(sock: socket.socket) -> None:
    """Make a connection send small messages at once, stay alive while it is idle, and suit its distance."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
    if tcp_info.round_trip_s(sock) >= DISTANT_S:
        _tune_for_distance(sock)


def _tune_for_distance(sock: socket.socket) -> None:
    """Ask for BBR, which doesn't slow down for each lost packet as CUBIC does, or else for pacing.

    Without pacing, parallel connections send their windows in bursts, which overflow the queue of the slowest link.
    """
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    except OSError:  # the kernel lacks it, or doesn't let this container choose it
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, (1 << 31) - 1)  # any limit turns pacing on


def probe_frequently(sock: socket.socket) -> None:
    """Make an idle connection send frequent keepalive probes, and give up only after two minutes."""
    with suppress(OSError):  # it is closed already
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _MAX_KEEPALIVE_PROBES)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, FREQUENT_KEEPALIVE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, FREQUENT_KEEPALIVE_S)


def end_encryption(sock: ssl.SSLSocket) -> socket.socket:
    """End a TLS session together with the other side, and return its TCP connection."""
    timeout_s = sock.gettimeout()
    plain = close_in_children(socket.socket(fileno=sock.unwrap().detach()))
    plain.settimeout(timeout_s)
    return plain


def receive_into(sock: socket.socket, buffer: memoryview) -> None:
    """Fill a buffer from a connection.

    Raises:
        OSError: The connection has ended or failed before that.
    """
    is_encrypted = isinstance(sock, ssl.SSLSocket)
    while length := len(buffer):
        count = sock.recv_into(buffer, min(length, 1 << 30), 0 if is_encrypted else socket.MSG_WAITALL)
        if not count:
            raise ConnectionError(errno.ECONNRESET, "the connection was closed")
        buffer = buffer[count:]


def receive_exactly(sock: socket.socket, num_bytes: int) -> bytearray:
    """Return the next bytes of a connection. It raises as `receive_into` does."""
    data = bytearray(num_bytes)
    receive_into(sock, memoryview(data))
    return data


def shut_down(sock: socket.socket) -> None:
    """Make all reads and writes of a socket fail at once, including those on which other threads are blocked."""
    with suppress(OSError):  # it is closed or disconnected already
        socket.socket.shutdown(sock, socket.SHUT_RDWR)  # `SSLSocket.shutdown` would let them go on without TLS


_parent_sockets = weakref.WeakValueDictionary[int, socket.socket]()


def close_in_children[SocketT: socket.socket](sock: SocketT) -> SocketT:
    """Have forked children close their copy of a socket, and return the socket.

    Otherwise a DataLoader's worker would keep a dead rank's port and connections open.
    """
    _parent_sockets[id(sock)] = sock
    return sock


def _close_parent_sockets() -> None:
    for sock in list(_parent_sockets.values()):
        with suppress(OSError):  # it is closed already
            os.close(sock.detach())  # `close` would wait for any file that `makefile` has returned


os.register_at_fork(after_in_child=_close_parent_sockets)
