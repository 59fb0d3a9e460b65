"""Hosts that are simulated by network namespaces, and a job with one group on each of two."""

import json
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import pytest
from holds import Hold, StepLimit, hold_env
from paths import ROOT
from runs import Event, Shell, end_all, eventually, reference, settings

from outlast.audit import audit, compare
from outlast.config import host_port
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files

LIGHTHOUSE = "outlast lighthouse --bind 10.0.0.1:29510 --heartbeat-timeout-ms 500"
GROUP = (
    "TRAIN_FILE=outlast.ft.train CONFIG_FILE=./configs/llama3_ft_debug.toml NGPU=2 MAX_RESTARTS=100 ./run_train.sh "
    "--parallelism.data_parallel_shard_degree=2 --fault_tolerance.group_size=2 --fault_tolerance.replica_id=0 "
    "--fault_tolerance.interface=eth1"
)
ENV = {"TORCHFT_LIGHTHOUSE": "http://10.0.0.1:29510", "OUTLAST_TOKEN": "..."}


def ip(*words: str) -> None:
    """Run `ip` with these arguments."""
    subprocess.run(["ip", *words], check=True, capture_output=True)


class Machines:
    """The network namespaces of a test, each of which simulates a host."""

    names: Sequence[str]

    def make(self) -> None:
        """Create the namespaces."""
        raise NotImplementedError

    @contextmanager
    def made(self) -> Iterator[Self]:
        """Create the namespaces or skip the test, and remove them and their processes afterwards."""
        try:
            try:
                self.make()
            except FileNotFoundError:
                pytest.skip("no `ip` command (iproute2) here")
            except subprocess.CalledProcessError as e:
                pytest.skip(f"network namespaces can't be created here: {e.stderr.decode().strip()}")
            yield self
        finally:
            end_all()
            for name in self.names:
                subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)

    def listeners(self, side: int) -> dict[str, str]:
        """Return a host's listening sockets, as a map from address and port to process."""
        output = subprocess.run(
            ["ip", "netns", "exec", self.names[side], "ss", "-Hltnp"], check=True, capture_output=True, text=True
        )
        return {words[3]: words[-1] for words in map(str.split, output.stdout.splitlines())}


class Network(Machines):
    """Two namespaces with a link between them. `hosts` are their addresses."""

    def __init__(self, *hosts: str) -> None:
        self.names = [f"outlast-{os.getpid()}-{side}" for side in "ab"]
        self.hosts = hosts or ("10.0.0.1", "10.0.0.2")

    def make(self) -> None:
        for name in self.names:
            ip("netns", "add", name)
        a, b = self.names
        ip("link", "add", "eth1", "netns", a, "type", "veth", "peer", "name", "eth1", "netns", b)
        for name, host in zip(self.names, self.hosts, strict=True):
            kind = ["nodad"] if ":" in host else []  # skip duplicate address detection, so that it is usable at once
            ip("-n", name, "addr", "add", f"{host}/24", "dev", "eth1", *kind)
            ip("-n", name, "link", "set", "lo", "up")
            ip("-n", name, "link", "set", "eth1", "up")

    def add_link(self) -> None:
        """Connect the hosts with a second link, `eth2`, on the subnet 10.0.1.0/24."""
        a, b = self.names
        ip("link", "add", "eth2", "netns", a, "type", "veth", "peer", "name", "eth2", "netns", b)
        for number, name in enumerate(self.names, 1):
            ip("-n", name, "addr", "add", f"10.0.1.{number}/24", "dev", "eth2")
            ip("-n", name, "link", "set", "eth2", "up")

    def plug(self, state: str) -> None:
        """Set the link "up" or "down"."""
        ip("-n", self.names[1], "link", "set", "eth1", state)

    def slow_down(self, rate: str) -> None:
        """Limit the first host's outgoing rate, e.g. to "4mbit". An empty string removes the limit."""
        words = f"add dev eth1 root tbf rate {rate} burst 16kb latency 100ms" if rate else "del dev eth1 root"
        subprocess.run(["tc", "-n", self.names[0], "qdisc", *words.split()], check=True, capture_output=True)

    def received_bytes(self, side: int, link: str = "eth1") -> int:
        """Return how many bytes a host has received over the link, as its kernel counts them."""
        output = subprocess.run(
            ["ip", "-n", self.names[side], "-json", "-stats", "link", "show", link], check=True, capture_output=True
        )
        return json.loads(output.stdout)[0]["stats64"]["rx"]["bytes"]


class Cluster(Machines):
    """Namespaces that are connected by a switch, which has a namespace of its own. `hosts` are their addresses."""

    def __init__(self, count: int) -> None:
        self.names = [f"outlast-{os.getpid()}-{name}" for name in (*range(count), "switch")]
        self.hosts = [f"10.0.0.{number + 1}" for number in range(count)]

    def make(self) -> None:
        for name in self.names:
            ip("netns", "add", name)
        switch = self.names[-1]
        ip("-n", switch, "link", "add", "br0", "up", "type", "bridge")
        for number, (name, host) in enumerate(zip(self.names, self.hosts, strict=False)):
            ip("link", "add", "eth1", "netns", name, "type", "veth", "peer", "name", f"port{number}", "netns", switch)
            ip("-n", switch, "link", "set", f"port{number}", "master", "br0", "up")
            ip("-n", name, "addr", "add", f"{host}/24", "dev", "eth1")
            ip("-n", name, "link", "set", "lo", "up")
            ip("-n", name, "link", "set", "eth1", "up")

    def plug(self, number: int, state: str) -> None:
        """Set a host's port on the switch "up" or "down"."""
        ip("-n", self.names[-1], "link", "set", f"port{number}", state)


class Job:
    """A lighthouse on the first host, and a group on each host.

    Args:
        network: The two hosts.
        directory: The test's directory.
        steps: The length of the run.
        ranks: Each group's number of ranks.
        limit: A limit on the run's steps.
        overrides: Additional settings.
    """

    def __init__(
        self,
        network: Network,
        directory: Path,
        steps: int,
        ranks: Sequence[int] = (2, 2),
        limit: StepLimit | None = None,
        **overrides: Any,
    ) -> None:
        self._network, self._directory, self._steps, self._overrides = network, directory, steps, overrides
        self._number, self._ranks = 0, ranks
        self._hold_env = limit.env | hold_env(Hold(0, groups=2)) if limit else {}
        self._shell("lighthouse", 0, LIGHTHOUSE, anew=True)
        self.groups = [self.start(side) for side in (0, 1)]

    def _shell(self, name: str, side: int, line: str, anew: bool = False) -> Shell:
        directory = self._directory / f"machine{side}"
        directory.mkdir(exist_ok=True)
        where = "10.0.0.1:29510", host_port(self._network.hosts[0], 29510)
        env = {name: value.replace(*where) for name, value in ENV.items()} | self._hold_env
        return Shell(
            self._directory / f"{name}.out", line.replace(*where), directory, env, self._network.names[side], anew
        )

    def start(self, side: int) -> Shell:
        """Start a group on a host."""
        self._number += 1
        args = settings(job__run_dir="run", training__steps=self._steps, **self._overrides)
        line = GROUP.replace("./run_train.sh", str(ROOT / "run_train.sh")).replace("replica_id=0", f"replica_id={side}")
        line = re.sub(r"(NGPU|shard_degree)=2", rf"\1={self._ranks[side]}", line)
        return self._shell(f"g{side}.{self._number}", side, f"{line} {' '.join(args)}")

    def run_dir(self, side: int) -> Path:
        """Return the run directory on a host."""
        return self._directory / f"machine{side}" / "run"

    def events(self, side: int, *kinds: str) -> list[Event]:
        """Return the events of a host's group in chronological order."""
        run_dir = self.run_dir(side)
        events = read_events(run_dir) if (run_dir / "events").exists() else []
        return sorted((e for e in events if e["kind"] in kinds), key=lambda e: e["t"])

    def step(self, side: int) -> int:
        """Return the highest step that a group has committed."""
        return max((e["step"] for e in self.events(side, "commit")), default=0)

    def wait_step(self, side: int, step: int) -> None:
        """Wait until a group has committed a step."""
        eventually(lambda: self.step(side) >= step, f"step {step} of g{side}; see {self._directory}")

    def same_bits(self) -> None:
        """Assert that both groups exit cleanly, and that each is bitwise identical to the reference run."""
        codes = [group.end() for group in self.groups]
        output = "".join(group.output() for group in self.groups)
        assert codes == [0, 0], output
        assert "Traceback" not in output
        expected = reference(2, training__steps=self._steps)
        report = audit([e for side in (0, 1) for e in read_events(self.run_dir(side))])
        compared = compare(report, expected)
        assert report.broken == () and compared.same, (report.broken, compared.difference)
        for side in (0, 1):
            done = checkpoint_files.done_marker(self.run_dir(side))
            digests = {e["sha256"] for e in self.events(side, "digest") if e["step"] == self._steps}
            assert digests == {expected.final_digest}, f"machine {side}"
            assert done is None or done["digest"] == expected.final_digest
