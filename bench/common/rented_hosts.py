"""Hosts like the containers that are rented from Vast.ai or RunPod, in network namespaces without a route out.

Each host has one link to a router, which translates its address and maps some ports to it. The links and the router's
rules can be changed while programs run:

    with RentedHosts(3).created() as network:
        network.set_paths(mbit=50, rtt_ms=30, loss_percent=1)
        for number in range(3):
            network.start(number, command, directory, network.rent(number))
        network.set_link(2, up_mbit=5)
        with network.blocked(1, 2):
            ...

This needs root privileges, iproute2, iptables and a C compiler.
"""

import os
import random
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Self

from bench.common.netns import DelayLine, Link, configure, inside, namespaces
from outlast.utils.processes.parent_death import die_with_parent

ROUTER = "198.18.1.1"
INTERFACE = "eth0"
"""The name of each host's interface."""


def private_address(number: int) -> str:
    """Return the address of a host's interface."""
    return f"10.{number}.0.2"


def hostname(number: int) -> str:
    """Return the name that a host has for the commands of `RentedHosts.start`."""
    return f"host{number}"


class RentedHosts:
    """Hosts, numbered from 0, whose links have no limits at first. They exist within `created`.

    Args:
        count: The number of hosts.
        nat: Whether the hosts reach each other only through mapped ports, and don't reach themselves through their
            public address. Otherwise their private addresses are open to each other.
        congestion_control: The algorithm of all connections, which a program can't change, as in many containers.
            None leaves the choice to the kernel and the program.

    Attributes:
        names: The namespaces. The last is the router's.
        hosts: The addresses at which the hosts reach each other. The last is the router's, which every host reaches.
    """

    def __init__(self, count: int, nat: bool = True, congestion_control: str | None = "cubic") -> None:
        self._count = count
        self.has_nat = nat
        self._congestion_control = congestion_control
        self._lines: list[DelayLine] = []
        self._processes = ExitStack()
        self.names: Sequence[str] = []
        self.hosts = [f"198.18.0.{number + 1}" if nat else private_address(number) for number in range(count)]
        self.hosts.append(ROUTER)

    @contextmanager
    def created(self) -> Iterator[Self]:
        """Context manager that creates the network. Afterwards it kills the commands of `start`, and removes it.

        Raises:
            NamespaceError: The network can't be created here.
        """
        with namespaces(self._count + 1) as self.names, self._processes:
            self._on_router(f"ip address add {ROUTER}/32 dev lo")
            self._on_router("sysctl -w net.ipv4.ip_forward=1")
            for number in range(self._count):
                self._connect(number)
            if self.has_nat:
                self._translate_addresses()
            yield self

    def _connect(self, number: int) -> None:
        name = self.names[number]
        self._lines.append(DelayLine((self.names[-1], f"to{number}"), (name, INTERFACE), Link()))
        self._on_router(f"ip address add 10.{number}.0.1/24 dev to{number}")
        self._on_router(f"ip link set to{number} up")
        configure(f"ip -n {name} address add {private_address(number)}/24 dev {INTERFACE}")
        configure(f"ip -n {name} link set {INTERFACE} up")
        algorithm = f"congctl lock {self._congestion_control}" if self._congestion_control else ""
        configure(f"ip -n {name} route add default via 10.{number}.0.1 {algorithm}")

    def _translate_addresses(self) -> None:
        self._on_router("iptables -P FORWARD DROP")
        self._on_router("iptables -A FORWARD -m conntrack --ctstate DNAT -j ACCEPT")
        self._on_router(f"iptables -A INPUT ! -d {ROUTER} ! -i lo -j DROP")
        for number in range(self._count):
            self._on_router(f"iptables -t nat -N ports{number}")
            self._apply_address(number, "-A")

    def _apply_address(self, number: int, action: str) -> None:
        """Add ("-A") or delete ("-D") the rules that give a host its public address."""
        address = self.hosts[number]
        self._on_router(f"ip address replace {address}/32 dev lo")  # so that other ports don't answer with ICMP
        self._on_router(f"iptables -t nat {action} PREROUTING ! -i to{number} -d {address} -j ports{number}")
        self._on_router(f"iptables -t nat {action} POSTROUTING -s {private_address(number)} -j SNAT --to {address}")

    def _on_router(self, command: str) -> None:
        configure(f"ip netns exec {self.names[-1]} {command}")

    # --- Ports and programs ------------------------------------------------------------------------

    def map_port(self, number: int, public: int, private: int) -> None:
        """Map a port of a host's public address to one of its own."""
        target = f"{private_address(number)}:{private}"
        self._on_router(f"iptables -t nat -A ports{number} -p tcp --dport {public} -j DNAT --to {target}")

    def rent(self, number: int) -> dict[str, str]:
        """Map three random ports to a host, and return the variables that its provider would set.

        An even host has requested 30000 to 30002 from Vast.ai, and an odd one the labels 70000 to 70002 from RunPod.
        A host gets the same ports each time.
        """
        is_vast = number % 2 == 0
        prefix = "VAST_TCP_PORT" if is_vast else "RUNPOD_TCP_PORT"
        env = {"PUBLIC_IPADDR" if is_vast else "RUNPOD_PUBLIC_IP": self.hosts[number], f"{prefix}_22": "20022"}
        public_ports = random.Random(number).sample(range(33000, 60000), 3)
        for requested, public in enumerate(public_ports, 30000 if is_vast else 70000):
            self.map_port(number, public, requested if is_vast else public)
            env[f"{prefix}_{requested}"] = str(public)
        return env

    def start(
        self, number: int, command: Sequence[str], directory: Path, env: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        """Start a command as in a container, with its own hostname and process ids.

        Args:
            number: The host.
            command: The program and its arguments.
            directory: Receives the host's working directory, which is named by `hostname`, and the command's output,
                in a file of that name with the extension `.out`.
            env: Additional environment variables.

        Returns:
            A process that exits with the command's code. Killing it kills all of the container's processes.
        """
        name, parent = hostname(number), os.getpid()
        (directory / name).mkdir(exist_ok=True)
        container = ["unshare", "--uts", "--pid", "--mount-proc", "--kill-child"]
        init = ["sh", "-c", 'hostname "$0" && "$@"; exit $?', name]  # the shell stays, and reaps orphans
        with (directory / f"{name}.out").open("ab") as out:
            process = subprocess.Popen(
                [*inside(self.names[number]), *container, *init, *command],
                cwd=directory / name,
                env={**os.environ, "AWS_EC2_METADATA_DISABLED": "true", **env},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                preexec_fn=lambda: die_with_parent(parent),
            )
        self._processes.enter_context(process)
        self._processes.callback(process.kill)
        return process

    # --- Links and faults --------------------------------------------------------------------------

    def set_link(self, number: int, **changes: float) -> None:
        """Change some fields of a host's `Link`. Its upload is `up_mbit`."""
        line = self._lines[number]
        line.set(replace(line.link, **changes))

    def set_paths(self, mbit: float, rtt_ms: float, loss_percent: float = 0.0) -> None:
        """Give the path between any two hosts a rate, a mean round-trip time, and a loss in each direction."""
        delay_ms = rtt_ms / 4  # a round trip crosses two links twice
        link = Link(mbit, mbit, delay_ms=0.95 * delay_ms, jitter_ms=0.1 * delay_ms, loss_percent=loss_percent / 2)
        for line in self._lines:
            line.set(link)

    def change_address(self, number: int, address: str) -> None:
        """Give a host behind NAT a public address that it hasn't had before, and which another host may have too.

        Its ports stay mapped. The packets of its existing connections are dropped without a reply.
        """
        old, private = self.hosts[number], private_address(number)
        incoming = f"--ctorigdst {old} --ctreplsrc {private}"
        outgoing = f"--ctorigsrc {private} --ctrepldst {old}"
        for connections in (incoming, outgoing):
            self._on_router(f"iptables -I FORWARD -m conntrack {connections} -j DROP")
        self._apply_address(number, "-D")
        self.hosts[number] = address
        self._apply_address(number, "-A")

    def cut_off(self, number: int) -> None:
        """Drop all packets to and from a host, without a reply."""
        self.set_link(number, loss_percent=100)

    @contextmanager
    def blocked(self, first: int, second: int) -> Iterator[None]:
        """Context manager within which all packets between two hosts are dropped without a reply."""
        with self._filtered(f"-i to{first} -o to{second} -j DROP", f"-i to{second} -o to{first} -j DROP"):
            yield

    @contextmanager
    def resetting(self, number: int) -> Iterator[None]:
        """Context manager within which the router answers each packet between a host and the others with a reset."""
        reset = "-p tcp -j REJECT --reject-with tcp-reset"
        with self._filtered(f"-i to{number} {reset}", f"-o to{number} {reset}"):
            yield

    @contextmanager
    def _filtered(self, *rules: str) -> Iterator[None]:
        with ExitStack() as undo:
            for rule in rules:
                self._on_router(f"iptables -I FORWARD {rule}")
                undo.callback(self._on_router, f"iptables -D FORWARD {rule}")
            yield
