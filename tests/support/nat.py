"""Hosts behind NAT, like containers that are rented from Vast.ai or RunPod, in namespaces without a route out."""

import os
import random

from hosts import Machines, ip

ROUTER = "198.18.1.1"


class NatHosts(Machines):
    """Hosts that reach each other only through mapped ports, and don't reach themselves through their public address.

    Attributes:
        hosts: The public addresses. The last is the router's, which every host reaches.
    """

    def __init__(self, count: int) -> None:
        self.names = [f"outlast-{os.getpid()}-{name}" for name in (*range(count), "router")]
        self.hosts = [*(f"198.18.0.{number + 1}" for number in range(count)), ROUTER]

    def make(self) -> None:
        for name in self.names:
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
        for host in self.hosts:
            self._on_router(f"ip address add {host}/32 dev lo")
        self._on_router("sysctl -w net.ipv4.ip_forward=1")
        self._on_router("iptables -P FORWARD DROP")
        self._on_router("iptables -A FORWARD -m conntrack --ctstate DNAT -j ACCEPT")
        self._on_router(f"iptables -A INPUT ! -d {ROUTER} ! -i lo -j DROP")
        for number, name in enumerate(self.names[:-1]):
            self._on_router(f"ip link add to{number} up type veth peer name eth0 netns {name}")
            self._on_router(f"ip address add 10.{number}.0.1/24 dev to{number}")
            self._on_router(f"iptables -t nat -A POSTROUTING -s 10.{number}.0.2 -j SNAT --to {self.hosts[number]}")
            ip("-n", name, "address", "add", f"10.{number}.0.2/24", "dev", "eth0")
            ip("-n", name, "link", "set", "eth0", "up")
            ip("-n", name, "route", "add", "default", "via", f"10.{number}.0.1")

    def map_port(self, number: int, public: int, private: int) -> None:
        """Map a port of a host's public address to one of its own."""
        match = f"! -i to{number} -d {self.hosts[number]} -p tcp --dport {public}"
        self._on_router(f"iptables -t nat -A PREROUTING {match} -j DNAT --to 10.{number}.0.2:{private}")

    def rent(self, number: int) -> dict[str, str]:
        """Map three random ports to a host, and return the variables that its provider would set.

        An even host has requested 30000 to 30002 from Vast.ai, and an odd one the labels 70000 to 70002 from RunPod.
        """
        is_vast = number % 2 == 0
        prefix = "VAST_TCP_PORT" if is_vast else "RUNPOD_TCP_PORT"
        env = {"PUBLIC_IPADDR" if is_vast else "RUNPOD_PUBLIC_IP": self.hosts[number], f"{prefix}_22": "20022"}
        public_ports = random.Random(number).sample(range(33000, 60000), 3)
        for requested, public in enumerate(public_ports, 30000 if is_vast else 70000):
            self.map_port(number, public, requested if is_vast else public)
            env[f"{prefix}_{requested}"] = str(public)
        return env

    def cut_off(self, number: int) -> None:
        """Drop all packets to and from a host, without a reply."""
        for rule in ("INPUT -i", "FORWARD -i", "FORWARD -o"):
            self._on_router(f"iptables -I {rule} to{number} -j DROP")

    def _on_router(self, command: str) -> None:
        ip("netns", "exec", self.names[-1], *command.split())
