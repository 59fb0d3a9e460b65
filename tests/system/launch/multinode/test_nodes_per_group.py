"""`outlast launch --nodes-per-group`: replica groups that span hosts, which are simulated by network namespaces."""

import os
import re
import shlex
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from holds import Hold, StepLimit, hold_env
from hosts import Cluster
from runs import Event, Shell, eventually, reference, same_bits, settings

from outlast.core.events import EventTail
from outlast.tools.dashboard.run_model import RunState

STEPS = 16


class Hosts:
    """Runs the same launch command on the hosts of a cluster."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory, self.run_dir = cluster, directory, directory / "run"
        self.launchers: dict[int, Shell] = {}
        self._command, self._tail, self._events = "", EventTail(self.run_dir), list[Event]()
        self._env: dict[str, str] = {}

    def configure(self, program: str = "", groups: int = 2, args: str = "", **overrides: Any) -> None:
        """Set the command. Without a program, the overrides are settings of the built-in trainer."""
        options = f"--run-dir {self.run_dir} --groups {groups} --nodes-per-group 2 --page off"
        self._command = (
            f"outlast launch {program} {options} {'' if program else ' '.join(settings(**overrides))} {args}"
        )

    def hold(self, step: int) -> StepLimit:
        """Make the run wait for both groups before its first step, and hold it after `step`."""
        limit = StepLimit(self.directory / "limit", step)
        self._env = limit.env | hold_env(Hold(0, groups=2))
        return limit

    def start(self, *numbers: int) -> None:
        """Start launchers one after another, so that their order is known."""
        for number in numbers:
            known, out = len(self.events("launch")), self.directory / f"host{number}.out"
            self.launchers[number] = Shell(out, self._command, self.directory, self._env, self.cluster.names[number])
            self.wait(lambda known=known: len(self.events("launch")) > known, f"host {number} has started")

    def wait(self, condition: Any, why: str) -> None:
        """Wait for a condition, and fail at once if all launchers have exited."""
        eventually(lambda: condition() or all(x.popen.poll() is not None for x in self.launchers.values()), why)
        assert condition(), f"{why}: {self.output()}"

    def events(self, kind: str) -> list[Event]:
        """Return the run's events of one kind."""
        self._events += self._tail.read()
        return [e for e in self._events if e["kind"] == kind]

    def wait_until_both_groups_train(self) -> None:
        """Wait for a new commit to which two groups have contributed."""
        now = time.time()
        self.wait(lambda: any(len(e["by"]) == 2 and e["t"] > now for e in self.events("commit")), "both groups train")

    def placed(self, rank: int) -> dict[int, int]:
        """Return the host that last started this rank of each group, by group number."""
        pattern = r"g(\d): this host runs rank (\d)"
        last = {n: found[-1] for n, x in self.launchers.items() if (found := re.findall(pattern, x.output()))}
        return {int(group): number for number, (group, its_rank) in last.items() if int(its_rank) == rank}

    def power_off(self, number: int) -> None:
        """Disconnect a host before killing it, so that no peer sees its connections close."""
        self.cluster.plug(number, "down")
        launcher = self.launchers.pop(number)
        os.kill(launcher.pid, signal.SIGKILL)
        launcher.end()

    def output(self) -> str:
        """Return the output of all launchers."""
        return "".join(f"\n--- host {number}\n{x.output()}" for number, x in self.launchers.items())

    def end(self, code: int = 0) -> None:
        """Wait for all remaining launchers to exit with this code."""
        assert {x.end() for x in self.launchers.values()} == {code}, self.output()
        assert "Traceback" not in self.output(), self.output()

    def finish(self, steps: int = STEPS) -> None:
        """Wait for the run to finish, bitwise identical to an undisturbed one on one host."""
        self.end()
        same_bits(self.run_dir, reference(2, training__steps=steps))


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Yield five hosts that share a directory."""
    with Cluster(5).made() as cluster:
        yield Hosts(cluster, tmp_path)


@pytest.mark.parametrize("dead", [3, *in_full(pytest.param(0, id="the lighthouse's host"))])
def test_a_host_dies_for_good_and_the_other_group_finishes(hosts: Hosts, dead: int) -> None:
    alerts = hosts.directory / "alerts.txt"
    args = shlex.quote(f"--alerts.to=sh -c 'cat >> {alerts}'") if dead == 0 else ""
    hosts.configure(args=args, training__steps=12, training__min_unit_ms=20)
    limit = hosts.hold(8)
    hosts.start(0, 1, 2, 3)
    hosts.wait(lambda: hosts.events("commit"), "both groups train")
    hosts.power_off(dead)
    hosts.wait(lambda: hosts.events("lost") and hosts.events("died"), "the loss is noticed")
    limit.release()
    hosts.finish(12)
    assert [e["host"].split()[-1] for e in hosts.events("lost")] == [f"({hosts.cluster.hosts[dead]})"]
    (death,) = [e for e in hosts.events("died") if e["code"]]
    assert death["restart_in"] is None and "it needs another host" in death["reason"]
    assert len(hosts.events("spawn")) == 2, "the other group was never restarted"
    dashboard = RunState()
    for file in (hosts.run_dir / "events").iterdir():
        dashboard.add_lines(file.stem, file.read_bytes().splitlines())
    assert dashboard.end and dashboard.end.code == 0 and not dashboard.num_damaged
    if dead == 0:
        causes = re.findall(r'"cause": "([^"]+)"', alerts.read_text())
        assert (causes.count("given up"), causes.count("finished")) == (1, 1), causes
