"""`outlast launch --lighthouse --bucket`: sites that accept no connections train one run through a bucket."""

import ipaddress
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from runs import Process, corpus, end_all, eventually, groups_of, settings

from bench.common import emulated_wan, netns
from outlast.audit import audit_command
from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port
from outlast.tools.dashboard.run_model import RunFollower

OUTAGE_S = 30
DILOCO = {"fault_tolerance__semi_sync_method": "diloco", "fault_tolerance__codec": "int4"}


def test_a_site_joins_without_a_config(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    port, bucket, env = free_port(), tmp_path / "bucket", {"OUTLAST_TOKEN": "secret"}
    flags = [f"--bind=127.0.0.1:{port}", "--heartbeat-timeout-ms=2000", "--http=none", "--state=none", "--private"]
    join = ["launch", f"--lighthouse=127.0.0.1:{port}", f"--bucket={bucket}"]
    both = {"fault_tolerance__group_size": 2, "fault_tolerance__min_replica_size": 2, "fault_tolerance__sync_steps": 2}
    try:
        Process(tmp_path / "lighthouse.out", "lighthouse", *flags, env=env)
        run = settings(**DILOCO, **both, training__steps=4, training__global_batch_size=2)
        first = Process(tmp_path / "a.out", *join, f"--run-dir={tmp_path / 'a'}", *run, env=env)
        eventually((bucket / "settings").exists, "the first site shares its settings")
        second = Process(tmp_path / "b.out", *join, f"--run-dir={tmp_path / 'b'}", env=env)
        assert [first.end(), second.end()] == [0, 0], first.output() + second.output()
    finally:
        end_all()
    assert f"to verify: outlast audit {bucket}" in second.output()
    assert {frozenset(groups_of(e)) for e in read_events(bucket) if e["kind"] == "commit"} == {frozenset({0, 100})}
    shown = RunFollower(tmp_path / "a").state
    eventually(lambda: len(shown.launchers.launches) == 2 and shown.end, "the dashboard shows both sites' ends")
    assert audit_command([str(bucket)]) == 0
    assert audit_command([str(tmp_path / "a"), "--with", str(tmp_path / "b")]) == 0
    capsys.readouterr()
    assert audit_command([str(tmp_path / "a")]) == 1
    assert "audit the run's bucket" in capsys.readouterr().out


@pytest.fixture
def net(tmp_path: Path) -> Iterator[emulated_wan.Internet]:
    """Yield three sites with links of 10 Mbit/s, and a corpus in their bucket. `S3_COMMAND` selects another server."""
    pytest.importorskip("s3fs", reason="s3fs isn't installed")
    try:
        with emulated_wan.internet(tmp_path, s3_command=os.environ.get("S3_COMMAND", emulated_wan.MOTO)) as net:
            text = corpus().with_name("text.txt")
            net.run(net.hub, *emulated_wan.OUTLAST, "prepare", f"--out={emulated_wan.BUCKET}/corpus", str(text))
            yield net
    except netns.NamespaceError as e:
        pytest.skip(str(e))


def run_settings(**overrides: Any) -> list[str]:
    """Return the first site's flags."""
    defaults = {
        "data__path": f"{emulated_wan.BUCKET}/corpus",
        "training__global_batch_size": 3,
        "training__min_unit_ms": 100,
    }
    defaults |= {"fault_tolerance__group_size": 3, "fault_tolerance__sync_steps": 4}
    return settings(**defaults | overrides)


def wait_for_round(net: emulated_wan.Internet, site: int, groups: int) -> dict[str, Any]:
    """Wait until a site commits another round of so many groups, and return that commit."""
    since = time.time()

    def commits() -> list[dict[str, Any]]:
        for other in range(len(net.sites)):
            assert not net.events(other, "died") and not net.events(other, "end"), net.output(other)
        return [e for e in net.events(site, "commit") if e["t"] > since and len(e["by"]) == groups]

    emulated_wan.wait_until(commits, f"site {site} commits a round of {groups} groups; see {net.directory}")
    return commits()[0]


def audit_bucket(net: emulated_wan.Internet) -> dict[str, Any]:
    """Return the report of `outlast audit` on the bucket, which must pass."""
    return json.loads(net.run(net.hub, *emulated_wan.OUTLAST, "audit", emulated_wan.BUCKET, "--json").stdout)


def is_loopback(listener: str) -> bool:
    return ipaddress.ip_address(listener.rpartition(":")[0].strip("[]").replace("*", "::")).is_loopback


@pytest.mark.timing  # the faults must fit into the run, and a site that is dropped briefly loses inner steps
def test_three_sites_survive_a_kill_a_late_join_and_an_outage_of_the_store(net: emulated_wan.Internet) -> None:
    steps = 320
    first = net.launch(0, *run_settings(**DILOCO, training__steps=steps, checkpoint__interval=20))
    emulated_wan.wait_until(lambda: net.events(0, "launch"), "the first site has started")
    doomed = net.launch(1)
    wait_for_round(net, 0, groups=2)
    emulated_wan.wait_until(lambda: any(e["action"] == "store" for e in net.events(0, "checkpoint")), "an upload")
    late = net.launch(2, "--ranks-per-group=1")
    wait_for_round(net, 2, groups=3)
    assert any(e["action"] == "fetch" for e in net.events(2, "checkpoint")), "it starts from the newest checkpoint"
    assert net.events(2, "heal")[0]["replayed"], "and catches up from the log"
    for namespace in net.sites:
        assert all(map(is_loopback, net.listeners(namespace))), net.listeners(namespace)
    assert f"{emulated_wan.HUB}:29511" not in net.listeners(net.hub) and "127.0.0.1:29511" in net.listeners(net.hub)

    for verdict in ("reject with tcp reset", "drop"):  # the server is down, and then its host is
        with net.blocked(f"tcp dport {emulated_wan.S3_PORT} {verdict}"):
            time.sleep(OUTAGE_S / 2)
    recovered_at = time.time()
    wait_for_round(net, 0, groups=3)
    during = [e for e in net.events(0, "commit") if recovered_at - OUTAGE_S + 5 < e["t"] < recovered_at - 1]
    assert len(during) <= 1, "at most one round slips through between the two halves of the outage"
    wait_for_round(net, 0, groups=3)

    doomed.kill()  # the launcher takes its group with it, and the site never returns
    wait_for_round(net, 0, groups=2)
    emulated_wan.wait_until(lambda: len(net.events(0, "commit")) > 100, "100 rounds are committed")
    kept = {name.split("/")[1][:8] for name in net.objects() if name.startswith("rounds/0")}
    assert len(kept) < 70, "old rounds are deleted during the run"
    exit_codes = [first.wait(emulated_wan.TIMEOUT_S), late.wait(emulated_wan.TIMEOUT_S)]
    assert exit_codes == [0, 0], net.output(0) + net.output(2)

    report = audit_bucket(net)
    assert report["finished"] and report["broken"] == []  # the killed site may have uploaded no event
    others = [word for site in (1, 2) for word in ("--with", str(net.run_dir(site)))]
    complete = json.loads(
        net.run(net.hub, *emulated_wan.OUTLAST, "audit", str(net.run_dir(0)), *others, "--json").stdout
    )
    assert complete["final_digest"] == report["final_digest"] and complete["notes"] == []
    assert complete["broken"] == [] and (complete["groups"], complete["lives"]) == (3, 3)
    for site in (0, 2):  # neither the outage nor the kill has cost them an inner step
        name = next(f"g{e['group']}:{e['life']}" for e in net.events(site, "start"))
        trained = sum(e["tokens"] for e in net.events(site, "unit"))
        assert trained == sum(e["weights"].get(name, 0) for e in net.events(site, "commit"))
    assert complete["redone_units"] <= 4, "only the killed site's last round is lost"

    objects = net.objects()
    assert len([name for name in objects if name.startswith("rounds/log/")]) <= 3
    assert len([name for name in objects if name.startswith("rounds/")]) < 30
    assert len({name.split("/")[1] for name in objects if name.startswith("checkpoints/")}) <= 3

    assert [net.unsolicited(site) for site in range(3)] == [0, 0, 0], "nothing has tried to connect to a site"
    for site, namespace in enumerate(net.sites):  # and it would have failed
        address = f"10.77.{site}.2"
        net.start("listener", namespace, sys.executable, "-m", "http.server", "--bind", address, "8000")
        emulated_wan.wait_until(lambda: f"{address}:8000" in net.listeners(namespace), "it listens")  # noqa: B023
        dial = f"import socket; socket.create_connection(('{address}', 8000), 1)"
        assert "timed out" in net.run(net.hub, sys.executable, "-c", dial, check=False).stderr
        assert net.unsolicited(site) > 0


@pytest.mark.timing  # a heartbeat that a busy machine delays causes a retry too
def test_sites_outlast_a_saturated_uplink_and_a_gateway_that_forgets_connections(net: emulated_wan.Internet) -> None:
    """Each round uploads 15 MB, which takes more than twice the heartbeat timeout. The second site has two ranks."""
    model = {"model__dim": 256, "model__ffn_dim": 4608, "training__global_batch_size": 4, "checkpoint__interval": 1000}
    both = {"fault_tolerance__group_size": 2, "fault_tolerance__min_replica_size": 2}
    net.launch(0, *run_settings(**model, **both, fault_tolerance__semi_sync_method="diloco", training__steps=1000))
    emulated_wan.wait_until(lambda: net.events(0, "launch"), "the first site has started")
    net.launch(1, "--ranks-per-group=2")
    assert wait_for_round(net, 0, groups=2)["sent_bytes"] > 14e6
    assert net.events(0, "retry") == net.events(1, "retry") == []
    assert all(map(is_loopback, net.listeners(net.sites[1]))), net.listeners(net.sites[1])

    connections = netns.configure(f"ip netns exec {net.sites[1]} ss -Htn dport = :29510").splitlines()
    ports = ",".join(line.split()[3].rpartition(":")[2] for line in connections)
    with net.blocked(f"ip saddr 10.77.1.2 tcp dport 29510 tcp sport {{ {ports} }} drop"):
        wait_for_round(net, 1, groups=2)
    assert len(net.events(1, "start")) == 1, "it has reconnected without a restart"
