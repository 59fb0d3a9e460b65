"""Network namespaces and rate-limited links for the benchmarks. They need Linux, root privileges and iproute2."""

import ctypes
import fcntl
import itertools
import os
import select
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000  # from linux/if_tun.h
TUN_MTU = 65_000

_namespace_numbers = itertools.count()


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
            configure(f"ip -n {name} link set lo up")
        yield names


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
        rtt_s: The round-trip time. Threads of this process then forward the packets, since not all kernels have netem.
        flow_mbit: A lower limit for each TCP connection, as clouds have. 0 for none.

    Returns:
        The name of the interface, which is the same in both namespaces, and their addresses.
    """
    interface, addresses = f"link{number}", (f"10.77.{number}.1", f"10.77.{number}.2")
    ends = [_open_tun(name, interface) for name in (first, second) if rtt_s]
    if not ends:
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
    for source, target in zip(ends, reversed(ends), strict=True):
        threading.Thread(target=_forward, args=(source, target, rtt_s / 2), daemon=True).start()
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
        descriptor = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH", interface.encode(), IFF_TUN | IFF_NO_PI))
        return descriptor

    with ThreadPoolExecutor(1) as thread:  # only that thread enters the namespace
        descriptor = thread.submit(create).result()
    configure(f"ip -n {namespace} link set {interface} mtu {TUN_MTU}")
    return descriptor


def _forward(source: int, target: int, delay_s: float) -> None:
    """Copy each packet to another interface after a delay, until one of the two is deleted."""
    packets = deque[tuple[float, bytes]]()
    with suppress(OSError):
        while True:
            if select.select([source], [], [], max(0.0, packets[0][0] - time.monotonic()) if packets else None)[0]:
                packets.append((time.monotonic() + delay_s, os.read(source, TUN_MTU)))
            while packets and packets[0][0] <= time.monotonic():
                os.write(target, packets.popleft()[1])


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
            f"`{command}` failed ({reason}): run as root, with iproute2 and nftables installed"
        ) from None
