"""One-way and two-way network partitions never split a run's history.

Three groups and a lighthouse run in separate network namespaces, which a router connects.
"""

import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from cases import in_full
from hosts import Machines, ip
from runs import Shell, eventually, reference, same_bits, settings

from outlast.core.events import EventTail

LIGHTHOUSE = 3
"""The index of the lighthouse's host, after those of the groups."""


class Star(Machines):
    """Hosts on separate subnets, connected by a router."""

    def __init__(self) -> None:
        self.names = [f"outlast-{os.getpid()}-{n}" for n in (*range(4), "router")]
        self.router = self.names[-1]

    def make(self) -> None:
        ip("netns", "add", self.router)
        for n, name in enumerate(self.names[:-1]):
            ip("netns", "add", name)
            ip(*f"link add eth1 netns {name} type veth peer name port{n} netns {self.router}".split())
            ip("-n", name, "addr", "add", f"10.0.{n}.2/24", "dev", "eth1")
            ip("-n", self.router, "addr", "add", f"10.0.{n}.1/24", "dev", f"port{n}")
            ip("-n", name, "link", "set", "lo", "up")
            ip("-n", name, "link", "set", "eth1", "up")
            ip("-n", self.router, "link", "set", f"port{n}", "up")
            ip("-n", name, "route", "add", "default", "via", f"10.0.{n}.1")
        forward = "echo 1 > /proc/sys/net/ipv4/ip_forward"
        subprocess.run(["ip", "netns", "exec", self.router, "sh", "-c", forward], check=True, capture_output=True)

    def cut(self, machine: int, both: bool, seconds: float) -> None:
        """Drop all packets to a host for some seconds, and with `both` also all packets from it."""
        blackhole = ("route", "add", "blackhole", f"10.0.{machine}.2/32")
        ip("-n", self.router, *blackhole)
        if both:
            ip("-n", self.router, "rule", "add", "from", f"10.0.{machine}.2", "blackhole")
        time.sleep(seconds)
        if both:
            ip("-n", self.router, "rule", "del", "from", f"10.0.{machine}.2", "blackhole")
        ip("-n", self.router, "route", "del", *blackhole[2:])


@pytest.fixture
def star() -> Iterator[Star]:
    """Create the hosts, and remove them after the test."""
    with Star().made() as made:
        yield made


def start_groups(star: Star, tmp_path: Path, **overrides: object) -> list[Shell]:
    """Start the lighthouse and three groups, each on its host."""
    env = {"OUTLAST_TOKEN": "secret", "TORCHFT_LIGHTHOUSE": f"http://10.0.{LIGHTHOUSE}.2:29510"}
    bind = f"outlast lighthouse --bind 10.0.{LIGHTHOUSE}.2:29510 --heartbeat-timeout-ms 500 --require-token"
    Shell(tmp_path / "lighthouse.out", bind, tmp_path, env, star.names[LIGHTHOUSE])
    groups: list[Shell] = []
    for n in range(3):
        args = settings(job__run_dir=tmp_path / "run", **overrides)
        args += ["--fault_tolerance.enable", "--fault_tolerance.interface=eth1", "--fault_tolerance.group_size=3"]
        line = f"outlast train {' '.join(args)} --fault_tolerance.replica_id={n}"
        groups.append(Shell(tmp_path / f"g{n}.out", line, tmp_path, env, star.names[n]))
    return groups


@pytest.mark.parametrize(("seconds", "steps"), [(4, 33), *in_full((20, 200))])
def test_partitioned_hosts_rejoin_one_history(star: Star, tmp_path: Path, seconds: int, steps: int) -> None:
    """A step takes 0.8 s, so the run lasts longer than the partitions."""
    groups = start_groups(star, tmp_path, training__steps=steps, training__min_unit_ms=400)
    run_dir = tmp_path / "run"
    tail, commits = EventTail(run_dir), []

    def together(after: float) -> bool:
        """Return whether all three groups have committed a step together since `after`."""
        if (run_dir / "events").exists():
            commits.extend(e for e in tail.read() if e["kind"] == "commit")
        return any(len(e["by"]) == 3 and e["t"] > after for e in commits)

    eventually(lambda: together(0.0), "the first step of all three")
    for machine, both in ((1, True), (1, False), (LIGHTHOUSE, True), (LIGHTHOUSE, False)):
        star.cut(machine, both, seconds)
        since = time.time()
        eventually(
            lambda since=since: together(since), f"all three commit after {machine} was cut off, both ways: {both}"
        )
        assert [g.popen.poll() for g in groups] == [None] * 3, "no group exited"
    assert [g.end() for g in groups] == [0, 0, 0], "".join(g.output() for g in groups)
    same_bits(run_dir, reference(training__steps=steps))


def test_a_group_behind_a_closed_port_says_so_while_the_others_train(star: Star, tmp_path: Path) -> None:
    ip("-n", star.router, *["rule", "add", "to", "10.0.0.2", "ipproto", "tcp", "dport", "30000-30099", "blackhole"])
    settings = {"fault_tolerance__port_range": "30000-30099", "fault_tolerance__min_replica_size": 2}
    closed, *others = start_groups(star, tmp_path, training__steps=12, training__min_unit_ms=200, **settings)
    assert [g.end() for g in others] == [0, 0], "".join(g.output() for g in others)
    assert len(re.findall(r"\(g0\) is left out: .* can't connect to .* at 10.0.0.2:300", closed.output())) == 1
    assert not any(re.search(r"\(g[12]\) is left out", g.output()) for g in others)
    closed.end()
    same_bits(tmp_path / "run", reference(training__steps=12))
