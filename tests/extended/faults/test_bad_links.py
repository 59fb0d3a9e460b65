"""Hosts behind NAT whose links are slow or blocked are left out and taken back, and no result changes."""

import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from nat import NatHosts
from paths import ROOT
from runs import Event, eventually, groups_of

from bench.common.rented_hosts import hostname
from outlast.core.events import read_events

OUTLAST = [sys.executable, "-m", "outlast.cli"]
PROGRAM = str(ROOT / "tests/programs/bad_links.py")
TIMEOUT_S = 200.0


class Pool:
    """Launches `PROGRAM` on hosts with their own disks, whose microbatches are slow until `finish`."""

    def __init__(self, network: NatHosts, directory: Path) -> None:
        self.network = network
        self.directory = directory
        self.store = str(directory / "store")
        self.hosts: dict[int, subprocess.Popen[bytes]] = {}
        self._pace_file = directory / "pace"
        self._pace_file.touch()
        self._env = {"OUTLAST_TOKEN": secrets.token_hex(16), "PACE_FILE": str(self._pace_file)}

    def launch(self, number: int, shares: int) -> None:
        command = [*OUTLAST, "launch", PROGRAM, f"--data-parallel={shares}", f"--checkpoint.store={self.store}"]
        env = self._env | self.network.rent(number)
        self.hosts[number] = self.network.start(number, [*command, "--with-others", "--page=off"], self.directory, env)
        self.wait_for(0, "lighthouse")

    def events(self, number: int, kind: str) -> list[Event]:
        logs = self.directory.glob(f"{hostname(number)}/runs/*/events")
        return [event for log in logs for event in read_events(log.parent) if event["kind"] == kind]

    def wait_for(self, number: int, kind: str) -> Event:
        return eventually(lambda: self.events(number, kind), f"host {number} emits {kind}", TIMEOUT_S)[-1]

    def wait_for_step_of(self, *numbers: int) -> None:
        """Wait until exactly these hosts commit a further step."""
        after = max((each["step"] for number in numbers for each in self.events(number, "commit")), default=0) + 2

        def has_committed(number: int) -> bool:
            commits = self.events(number, "commit")
            return any(each["step"] > after and len(groups_of(each)) == len(numbers) for each in commits)

        eventually(lambda: all(map(has_committed, numbers)), f"the hosts {numbers} train together", TIMEOUT_S)

    def output(self, number: int) -> str:
        return (self.directory / f"{hostname(number)}.out").read_text()

    def hurry(self) -> None:
        self._pace_file.unlink(missing_ok=True)

    def finish(self, shares: int) -> None:
        """Let the run end, and check that the store has what one host leaves."""
        self.hurry()
        for number, host in self.hosts.items():
            assert host.wait(TIMEOUT_S) == 0, self.output(number)
        subprocess.run([*OUTLAST, "download", self.store, str(self.directory / "result")], check=True)
        alone = [*OUTLAST, "launch", PROGRAM, f"--data-parallel={shares}", "--groups=1", "--run-dir=run", "--page=off"]
        assert self.network.start(3, alone, self.directory, self._env).wait(TIMEOUT_S) == 0, self.output(3)
        result, expected = (torch.load(self.directory / name / "result.pt") for name in ("result", hostname(3)))
        assert torch.equal(result["weights"], expected["weights"])
        assert result["led_steps"] == expected["led_steps"]


@pytest.fixture
def pool(tmp_path: Path) -> Iterator[Pool]:
    with NatHosts(4).made() as network:
        network.set_paths(mbit=100, rtt_ms=10)
        yield Pool(network, tmp_path)


def test_a_leader_whose_link_becomes_slow_hands_over_and_returns(pool: Pool) -> None:
    for number in range(3):
        pool.launch(number, shares=3)
    pool.wait_for_step_of(0, 1, 2)
    assert not any("warning" in pool.output(number) for number in range(3))
    pool.network.set_link(0, up_mbit=3, down_mbit=3)
    left_out = pool.wait_for(0, "left_out")
    assert left_out["host"] == hostname(0) and left_out["step_with_s"] > 1.1 * left_out["step_s"]
    pool.wait_for_step_of(1, 2)
    assert left_out["reason"] in pool.output(0) and left_out["reason"] in pool.output(1) + pool.output(2)
    pool.network.set_link(0, up_mbit=100, down_mbit=100)
    pool.wait_for_step_of(0, 1, 2)
    assert not any(pool.events(number, "died") for number in range(3))
    pool.finish(shares=3)


@pytest.mark.timing  # a busy machine lowers the measured rate of the link
def test_a_spare_follows_in_the_background_and_takes_over_with_the_main_values(pool: Pool) -> None:
    pool.network.set_link(1, up_mbit=25, down_mbit=25)
    pool.launch(0, shares=1)
    pool.wait_for_step_of(0)
    pool.launch(1, shares=1)
    assert pool.wait_for(1, "left_out")["follows"]
    copied = pool.wait_for(1, "heal")["step"]
    eventually(lambda: pool.events(0, "commit")[-1]["step"] > copied + 15, "the first host trains on", TIMEOUT_S)
    pool.hosts.pop(0).kill()
    assert pool.wait_for(1, "commit")["step"] > copied + 10 and not pool.events(1, "died")
    assert all(len(groups_of(commit)) == 1 for commit in pool.events(0, "commit"))
    pool.finish(shares=1)


def test_a_host_that_cant_reach_its_neighbor_stops_nobody_and_ends_with_the_run(pool: Pool) -> None:
    pool.network.change_address(2, pool.network.hosts[1])
    with pool.network.blocked(1, 2):
        pool.launch(0, shares=3)
        pool.launch(1, shares=3)
        pool.wait_for_step_of(0, 1)
        pool.launch(2, shares=3)
        left_out = pool.wait_for(2, "left_out")
        assert left_out["unreachable"] == [hostname(1)] and "provider's private network" in left_out["reason"]
        pool.finish(shares=3)
    assert not pool.events(0, "retry") and not pool.events(2, "commit")


@pytest.mark.parametrize("activity", ["busy", "saving"])
def test_a_host_that_is_left_out_doesnt_take_over_from_a_busy_leader(pool: Pool, activity: str) -> None:
    pool.network.set_link(1, up_mbit=2, down_mbit=2)
    pool.launch(0, shares=1)
    pool.wait_for_step_of(0)
    pool.launch(1, shares=1)
    assert not pool.wait_for(1, "left_out")["follows"]
    (pool.directory / activity).touch()
    if activity == "saving":
        pool.hurry()
    # Between two steps, the leader stays in the quorum, because no peer has shown that it has the same variables.
    reason = "waiting for the newest state" if activity == "saving" else "isn't ready"
    eventually(lambda: reason in pool.output(1), "the second host asks for a quorum", TIMEOUT_S)
    (pool.directory / activity).unlink()
    pool.finish(shares=1)
    assert not pool.events(1, "plan") and len(pool.events(1, "spawn")) == 1


def test_a_host_that_is_left_out_doesnt_count_for_the_checkpoint_at_a_stop(pool: Pool) -> None:
    pool.network.set_link(1, up_mbit=2, down_mbit=2)
    pool.launch(0, shares=1)
    pool.wait_for_step_of(0)
    pool.launch(1, shares=1)
    assert not pool.wait_for(1, "left_out")["follows"]
    subprocess.run([*OUTLAST, "stop", pool.store], check=True)
    assert [host.wait(TIMEOUT_S) for host in pool.hosts.values()] == [6, 6], pool.output(1)
    last_step = pool.events(0, "commit")[-1]["step"]
    assert (Path(pool.store) / f"checkpoints/step-{last_step:08d}").exists() and not pool.events(1, "heal")
