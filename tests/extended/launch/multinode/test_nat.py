"""Pools whose hosts share only a store and a few mapped ports."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from holds import Hold, StepLimit, hold_env
from manual import code_block
from nat import NatHosts
from paths import ROOT
from runs import Event, Shell, eventually, groups_of
from s3_hosts import S3Hosts

from outlast.core.events import read_events
from tests.extended.docs.test_spot_guide import ADAPTER, MICROBATCHES, STEPS, TIMEOUT_S, save_model, succeeds
from tests.extended.launch.multinode.test_addresses import SCRIPT, wait_for_line

TOKEN = "5f0c1b7e9a2d4c68b3e1f7a09d5c2e84"
COMMAND = "outlast launch train.py --groups 1 --with-others --checkpoint.store ../store --page off"
MAPPED = "--fault_tolerance.port_range=30000-30001 --fault_tolerance.public_address={}:41000,41005"


class Pool:
    """Runs commands on hosts behind NAT, each of which has its own disk with `files`."""

    def __init__(self, nat: NatHosts, directory: Path) -> None:
        self.nat = nat
        self.directory = directory
        self.files = {"train.py": SCRIPT}
        self.env = {"OUTLAST_TOKEN": TOKEN}

    def start(self, number: int, line: str, env: dict[str, str] | None = None) -> Shell:
        disk = self.directory / str(number)
        disk.mkdir()
        for name, text in self.files.items():
            (disk / name).write_text(text)
        return Shell(self.directory / f"{number}.out", line, disk, self.env | (env or {}), self.nat.names[number])

    def events(self, number: int, kind: str) -> list[Event]:
        logs = self.directory.glob(f"{number}/runs/*/events")
        return [event for log in logs for event in read_events(log.parent) if event["kind"] == kind]

    def step(self, number: int) -> int:
        return max((commit["step"] for commit in self.events(number, "commit")), default=0)

    def wait_for_shared_step(self, number: int) -> None:
        """Wait until a host commits a further step together with another one."""
        after = self.step(number) + 1
        eventually(
            lambda: any(len(groups_of(each)) > 1 for each in self.events(number, "commit") if each["step"] > after),
            "two hosts train together",
        )

    def open_ports(self, number: int) -> set[str]:
        return {address for address in self.nat.listeners(number) if not address.startswith("127.")}


@pytest.fixture
def pool(tmp_path: Path) -> Iterator[Pool]:
    with NatHosts(5).made() as nat:
        yield Pool(nat, tmp_path)


def test_four_hosts_lose_the_lighthouse_and_gain_a_host_with_the_bits_of_one_machine(pool: Pool, tmp_path) -> None:
    s3 = S3Hosts(pool.nat, tmp_path)
    save_model(tmp_path / "model", "llama")
    rows = ({"prompt": f"{i} times two is", "completion": f" {2 * i}."} for i in range(MICROBATCHES * STEPS))
    pool.files = {"train.py": code_block("spot", "SFTTrainer"), "train.jsonl": "\n".join(map(json.dumps, rows))}
    pool.env = s3.env | pool.env | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "hf")}
    (line,) = (each.strip() for each in (ROOT / "README.md").read_text().splitlines() if "--with-others -- " in each)
    line = line.replace("ARGS", str(tmp_path / "model"))
    succeeds(pool.start(5, line.replace("bucket/mine --with-others", "bucket/alone")))

    limit = StepLimit(tmp_path / "limit", 3)
    pool.env |= limit.env | hold_env(Hold(0, groups=4), Hold(5, groups=4))
    first = pool.start(0, line, pool.nat.rent(0))
    wait_for_line(first, f"lighthouse at {pool.nat.hosts[0]}:")
    others = [pool.start(number, line, pool.nat.rent(number)) for number in (1, 2, 3)]
    eventually(lambda: all(pool.step(number) == 3 for number in range(4)), "four hosts train", TIMEOUT_S)
    assert [len(pool.open_ports(number)) for number in range(4)] == [2, 1, 1, 1]

    pool.nat.cut_off(0)
    first.popen.kill()
    limit.release()
    eventually(lambda: pool.step(1) == 5, "three hosts continue", TIMEOUT_S)
    others.append(pool.start(4, line, pool.nat.rent(4)))
    for host in others:
        assert succeeds(host).count("advertises") == 1
    assert pool.events(4, "heal") and pool.step(4) == STEPS

    download = "outlast download s3://bucket/mine result"
    succeeds(Shell(tmp_path / "download.out", download, tmp_path, pool.env, pool.nat.names[5]))
    assert (tmp_path / "result" / ADAPTER).read_bytes() == (tmp_path / "5" / ADAPTER).read_bytes()


def test_diloco_needs_only_the_store_and_the_mapped_ports(pool: Pool) -> None:
    pool.files["train.py"] = SCRIPT.replace("10**6", "12")
    pool.files["train.py"] += "assert run._engine.config.fault_tolerance.detection == 'wan'"
    settings = "semi_sync_method=diloco", "sync_steps=3", "group_size=2", "min_replica_size=2"
    line = " --fault_tolerance.".join((COMMAND, *settings))
    for host in [pool.start(number, line, pool.nat.rent(number)) for number in (0, 1)]:
        assert "warning:" not in succeeds(host)
    assert pool.events(0, "digest")[-1]["sha256"] == pool.events(1, "digest")[-1]["sha256"]


def test_restarts_get_their_ports_back_and_a_killed_host_is_noticed_without_heartbeats(pool: Pool) -> None:
    line = f"{COMMAND} --fault_tolerance.min_replica_size=2"  # so that the survivor says why its peer is missing
    hosts: list[Shell] = []
    for number in (0, 1):
        pool.nat.map_port(number, 41000, 30000)
        pool.nat.map_port(number, 41005, 30001)
        hosts.append(pool.start(number, f"{line} {MAPPED.format(pool.nat.hosts[number])}"))
        wait_for_line(hosts[-1], "lighthouse at 198.18.0.1:41005")
    pool.wait_for_shared_step(1)
    for kind in ("spawn", "lighthouse"):
        os.kill(pool.events(0, kind)[-1]["pid"], signal.SIGKILL)
    pool.wait_for_shared_step(1)
    assert pool.open_ports(0) == {"10.0.0.2:30000", "10.0.0.2:30001"}
    assert not pool.events(1, "lighthouse")
    (run_dir,) = pool.directory.glob("0/runs/*/events/..")
    join = Shell(pool.directory / "join.out", f"outlast join {run_dir.resolve()}", pool.directory, pool.env)
    assert "with 2 groups it needs 3 (2 for its ranks, 1 for the lighthouse)" in join.refusal()

    hosts[1].popen.kill()
    wait_for_line(hosts[0], "nothing listens on port 41000 any more")


def test_an_unreachable_host_and_a_wrong_token_disturb_nobody(pool: Pool) -> None:
    first = pool.start(0, COMMAND, pool.nat.rent(0))
    eventually(lambda: pool.step(0), "the first host trains")
    pool.nat.map_port(1, 41000, 30000)
    half_mapped = pool.start(1, f"{COMMAND} {MAPPED.format(pool.nat.hosts[1])}")
    unmapped = pool.start(2, COMMAND)
    stranger = pool.start(3, COMMAND, {"OUTLAST_TOKEN": "another"})
    assert [host.end() for host in (half_mapped, unmapped, stranger)] == [1, 1, 2]
    assert "port 30001 of 10.1.0.2" in wait_for_line(half_mapped, "can't reach this host at 198.18.0.2, TCP port 41005")
    assert "public_address" in wait_for_line(unmapped, "can't reach this host at 10.2.0.2")
    (line,) = stranger.output().splitlines()
    assert "another OUTLAST_TOKEN" in line
    step = pool.step(0)
    eventually(lambda: pool.step(0) > step, "the first host trains on")
    assert "warning:" not in first.output() and "g100" not in first.output()


def test_an_unreachable_first_host_is_told_through_the_store(pool: Pool) -> None:
    first = pool.start(0, f"{COMMAND} {MAPPED.format(pool.nat.hosts[0])}")
    eventually(lambda: pool.step(0), "the first host trains")
    second = pool.start(1, COMMAND, pool.nat.rent(1))
    assert "mapped to port 30001" in wait_for_line(second, "the lighthouse at 198.18.0.1:41005 has not responded")
    wait_for_line(first, "the host 198.18.0.2 can't reach this host at 198.18.0.1, TCP port 41005")
