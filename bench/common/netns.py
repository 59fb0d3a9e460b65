"""Network namespaces and links for the benchmarks and the tests.

They need Linux, root privileges and iproute2. A link with delay or loss also needs a C compiler.
"""

import atexit
import ctypes
import fcntl
import functools
import itertools
import math
import os
import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass
from pathlib import Path

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000  # from linux/if_tun.h
LARGE_MTU = 65_000
"""Lets a delay line carry a fast link with little CPU time."""

_namespace_numbers = itertools.count()
_cleanups: dict[str, ExitStack] = {}
"""For each namespace, what is undone when it is removed."""


class NamespaceError(Exception):
    """A namespace or a link couldn't be created."""


@contextmanager
def namespaces(count: int) -> Iterator[list[str]]:
    """Context manager for new network namespaces, which have no route to this host's network. Yields their names."""
    names = [f"outlast-bench-{os.getpid()}-{next(_namespace_numbers)}" for _ in range(count)]
    with ExitStack() as cleanup:
        for name in names:
            configure(f"ip netns add {name}")
            cleanup.callback(subprocess.run, ["ip", "netns", "del", name], check=False)
            _cleanups[name] = cleanup
            configure(f"ip -n {name} link set lo up")
        yield names


@dataclass(frozen=True)
class Link:
    """What a `DelayLine` does to packets. The fields are in the order of `struct settings` in delay_line.c."""

    up_mbit: float = math.inf
    """The rate from the far end to the near end."""
    down_mbit: float = math.inf
    delay_ms: float = 0.0
    """In each direction."""
    jitter_ms: float = 0.0
    """The most that is added to the delay. Packets keep their order."""
    loss_percent: float = 0.0
    """In each direction."""
    mtu: float = math.inf
    """Longer packets vanish without an ICMP message."""


class DelayLine:
    """A link between two namespaces that can be changed while it is in use. It is removed together with them.

    Args:
        near: A namespace, and the name of the interface to create in it. The interface is down, and has no address.
        far: The same for the other end.
        link: The initial properties.
    """

    def __init__(self, near: tuple[str, str], far: tuple[str, str], link: Link) -> None:
        descriptors = [_open_tun(*near), _open_tun(*far)]
        command = [_build_delay_line(), *map(str, descriptors)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, pass_fds=descriptors)
        cleanup = _cleanups[near[0]]
        cleanup.enter_context(self._process)
        cleanup.callback(self._process.kill)
        for descriptor in descriptors:
            os.close(descriptor)
        self.set(link)

    def set(self, link: Link) -> None:
        """Apply other properties to the packets that arrive from now on."""
        assert self._process.stdin
        self.link = link
        self._process.stdin.write(struct.pack("6d", *astuple(link)))


@functools.cache
def _build_delay_line() -> Path:
    """Compile delay_line.c, and return the program, which is deleted when this process exits."""
    program = Path(tempfile.mkdtemp(prefix="outlast-"), "delay_line")
    atexit.register(shutil.rmtree, program.parent, ignore_errors=True)
    source = Path(__file__).with_name("delay_line.c").read_text()
    configure(f"cc -O2 -o {program} -x c - -lm", source)
    return program


def connect(
    first: str, second: str, mbit: int, number: int = 0, burst_kb: int = 256, rtt_s: float = 0.0, flow_mbit: int = 0
) -> tuple[str, tuple[str, str]]:
    """Connect two namespaces with a link that carries `mbit` Mbit/s in each direction.

    Args:
        first: A namespace.
        second: Another namespace.
        mbit: The rate limit.
        number: Distinguishes the links of one namespace.
        burst_kb: How much may pass at once, above the rate.
        rtt_s: The round-trip time.
        flow_mbit: A lower limit for each TCP connection, as clouds have. 0 for none.

    Returns:
        The name of the interface, which is the same in both namespaces, and their addresses.
    """
    interface, addresses = f"link{number}", (f"10.77.{number}.1", f"10.77.{number}.2")
    if rtt_s:
        DelayLine((first, interface), (second, interface), Link(delay_ms=1e3 * rtt_s / 2))
        for name in (first, second):
            configure(f"ip -n {name} link set {interface} mtu {LARGE_MTU}")
    else:
        configure(f"ip -n {first} link add name {interface} type veth peer name {interface} netns {second}")
    for name, address in zip((first, second), addresses, strict=True):
        configure(f"ip -n {name} addr add {address}/24 dev {interface}")
        configure(f"ip -n {name} link set {interface} up")
        if flow_mbit:
            _limit_flows(name, interface, mbit, flow_mbit, burst_kb)
        else:
            configure(
                f"tc -n {name} qdisc add dev {interface} root tbf rate {mbit}mbit burst {burst_kb}kb latency 100ms"
            )
    return interface, addresses


def _limit_flows(namespace: str, interface: str, mbit: int, flow_mbit: int, burst_kb: int) -> None:
    """Limit an interface's rate, and that of each connection.

    Not all kernels have fq, so eight bits of the client's port select a class. Now and then two connections share one.
    """
    bursts, device = f"burst {burst_kb}kb cburst {burst_kb}kb quantum 65536", f"dev {interface}"
    lines = [
        f"qdisc add {device} root handle 1: htb",
        f"class add {device} parent 1: classid 1:1 htb rate {mbit}mbit {bursts}",
    ]
    for bits in range(0, 512, 2):  # Linux prefers odd ports for listening, and even ones for connecting
        name = f"1:{bits + 2:x}"
        lines.append(f"class add {device} parent 1:1 classid {name} htb rate 8kbit ceil {flow_mbit}mbit {bursts}")
        for end in ("sport", "dport"):
            lines.append(f"filter add {device} protocol ip prio 1 u32 match ip {end} {bits} 0x1ff flowid {name}")
    configure(f"tc -n {namespace} -batch -", "\n".join(lines) + "\n")


def _open_tun(namespace: str, interface: str) -> int:
    """Create a TUN interface in a namespace, and return the descriptor that carries its packets."""

    def create() -> int:
        with Path("/run/netns", namespace).open() as file:
            if ctypes.CDLL(None).setns(file.fileno(), 0):
                raise NamespaceError(f"can't enter {namespace}: run as root")
        descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH", interface.encode(), IFF_TUN | IFF_NO_PI))
        return descriptor

    with ThreadPoolExecutor(1) as thread:  # only that thread enters the namespace
        try:
            descriptor = thread.submit(create).result()
        except OSError as e:
            raise NamespaceError(f"can't create a TUN interface in {namespace}: {e}") from None
    configure(f"ip -n {namespace} link set {interface} txqueuelen 10000")  # only the delay line may drop packets
    return descriptor


def inside(namespace: str) -> list[str]:
    """Return the prefix that makes a command run in a namespace."""
    return ["ip", "netns", "exec", namespace]


@contextmanager
def python_in(namespace: str, args: Sequence[str], env: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Context manager that runs Python in a namespace, with its output on stderr, and kills it afterwards."""
    command = [*inside(namespace), sys.executable, *args]
    with subprocess.Popen(command, env=os.environ | env, stdout=sys.stderr) as child:
        try:
            yield child
        finally:
            child.kill()


def configure(command: str, stdin: str = "") -> str:
    """Run a command that sets up or inspects a namespace, and return its output."""
    try:
        return subprocess.run(
            command.split(), input=stdin, check=True, capture_output=True, text=True, timeout=30
        ).stdout
    except (OSError, subprocess.CalledProcessError) as e:
        reason = e.stderr.strip() if isinstance(e, subprocess.CalledProcessError) else e
        raise NamespaceError(
            f"`{command}` failed ({reason}): run as root, with iproute2, iptables, nftables and cc installed"
        ) from None
