"""`outlast launch --lighthouse`: hosts that share only a lighthouse train one run, each in its own run directory."""

from pathlib import Path

import pytest
from holds import Hold
from hosts import LIGHTHOUSE, Network
from runs import Shell, TrainerLaunch, reference, settings

from outlast.audit import audit
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port
from tests.system.launch.multinode.test_registration import STEPS, Hosts, kill


def groups(launch: TrainerLaunch) -> set[int]:
    """Return the launcher's groups that have committed a step."""
    return {e["group"] for e in launch.events("commit")}


def test_restarted_host_keeps_its_group_numbers(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, holds=[Hold(1, groups=2), Hold(STEPS - 2, groups=3)])
    first = hosts.launch("first")
    first.wait_step(1)
    second = hosts.launch("second", held=True)
    second.wait_step(3)
    assert [e for e in second.events("commit") if len(e["by"]) == 2], "both hosts train"
    kill(first)
    before = second.step()
    second.wait_step(before + 1)
    hosts.lighthouse.popen.kill()
    hosts.start_lighthouse()
    restarted = hosts.launch("first")
    second.wait_step(before + 3)
    third = hosts.launch("third")
    second.release()
    hosts.assert_matches_reference(second, restarted, third)
    assert [groups(launch) for launch in (restarted, second)] == [{0}, {REPLICA_IDS_PER_LAUNCHER}]
    assert groups(third) <= {2 * REPLICA_IDS_PER_LAUNCHER}


def test_hosts_find_each_other_over_the_network(tmp_path: Path) -> None:
    """Use the documented command, which gives neither a host address nor a run directory."""
    args = " ".join(settings(training__steps=STEPS, training__min_unit_ms=60, fault_tolerance__min_replica_size=2))
    with Network().made() as network:
        Shell(tmp_path / "lighthouse.out", LIGHTHOUSE, tmp_path, machine=network.names[0], anew=True)
        launches: list[Shell] = []
        for name in network.names:
            (tmp_path / name).mkdir()
            line = f"OUTLAST_TOKEN=secret outlast launch --lighthouse 10.0.0.1:29510 --groups 1 {args}"
            launches.append(Shell(tmp_path / f"{name}.out", line, tmp_path / name, machine=name))
        assert [launch.end() for launch in launches] == [0, 0], "".join(launch.output() for launch in launches)
        events = [read_events(tmp_path / name / "runs" / "run") for name in network.names]
    assert all(any(e["kind"] == "commit" for e in host_events) for host_events in events)
    verdict = audit([e for host_events in events for e in host_events])
    assert verdict.broken == () and verdict.final_digest == reference(1, training__steps=STEPS).final_digest


def test_joining_host_heals_from_peers_while_the_store_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("s3fs", reason="s3fs isn't installed")
    hosts = Hosts(tmp_path, training__steps=100_000, training__min_unit_ms=100)
    first = hosts.launch("first")
    first.wait_step(2)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_port()}")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION"):
        monkeypatch.setenv(name, "any")
    second = hosts.launch("second", checkpoint__store="s3://bucket/mine")
    second.wait_commits(REPLICA_IDS_PER_LAUNCHER)
    assert "s3://bucket/mine can't be read; recovering the state from other groups: " in second.output()
    assert second.events("heal")
