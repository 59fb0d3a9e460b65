"""`outlast launch --with-others --checkpoint.store`: hosts that share only a bucket train one run."""

import contextlib
import json
import os
import signal
import sys
import time

import pytest
from forked import EXACT, Forked
from hosts import Cluster
from runs import Shell, children, eventually
from s3_hosts import STORE, S3Hosts

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.launch.multinode.election import UNRESPONSIVE_S
from tests.system.launch.multinode.test_store_discovery import SCRIPT

OUTAGE_S = 30


class Hosts(S3Hosts):
    def launch(self, name, host, flags="--groups 1 --with-others"):
        """Start the launcher on a new disk."""
        (disk := self.directory / name).mkdir()
        line = f"outlast launch ../train.py --checkpoint.store {STORE} {' '.join(EXACT)} {flags}"
        return Shell(self.directory / f"{name}.out", line, disk, self.env, self.cluster.names[host])

    def events(self, name, kind):
        logs = (self.directory / name).glob("runs/bucket-run-*/events")
        return [e for log in logs for e in read_events(log.parent) if e["kind"] == kind]

    def wait_for_commit(self, name, groups):
        since = time.time()
        found = lambda: [e for e in self.events(name, "commit") if e["t"] > since and len(e["by"]) == groups]  # noqa: E731
        return eventually(found, f"{name} commits a step with {groups} groups; see {self.directory}")[0]

    def finish(self, launches):
        """Let the run end, and check it against a single process."""
        (self.directory / "slow").unlink()
        codes, output = [each.end() for each in launches], "".join(each.output() for each in launches)
        assert codes == [0] * len(launches) and output.count("saving the model") == 1, output
        assert Forked(["train.py"], self.directory / "alone.out", None, os.environ, self.directory).wait(120) == 0
        report = json.loads(self.run(sys.executable, "-m", "outlast.cli", "audit", STORE, "--json"))
        assert report["final_digest"] == checkpoint_files.done_marker(self.directory / "alone")["digest"]


@pytest.fixture
def hosts(tmp_path):
    pytest.importorskip("s3fs", reason="s3fs isn't installed")
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "slow").touch()
    with Cluster(4).made() as cluster:
        yield Hosts(cluster, tmp_path)


@pytest.mark.timing
def test_a_run_survives_the_lighthouses_host_all_hosts_and_an_outage_of_the_bucket(hosts):
    launches = {name: hosts.launch(name, host) for host, name in enumerate("abc")}
    hosts.wait_for_commit("a", groups=3)
    (first,) = (name for name in launches if hosts.events(name, "lighthouse"))
    hosts.cluster.plug("abc".index(first), "down")
    os.kill(launches.pop(first).pid, signal.SIGKILL)
    survivor = next(iter(launches))
    step = hosts.wait_for_commit(survivor, groups=2)["step"]

    def stored():
        return [e["step"] for name in launches for e in hosts.events(name, "checkpoint") if e["action"] == "store"]

    eventually(lambda: max(stored(), default=0) > step, "a later checkpoint is uploaded")
    for each in launches.values():
        os.kill(each.pid, signal.SIGKILL)
    hosts.cluster.plug("abc".index(first), "up")
    replacements = [hosts.launch(name, host) for host, name in enumerate("def")]
    assert hosts.wait_for_commit("d", groups=3)["step"] > max(stored())

    hosts.cluster.plug(hosts.server, "down")
    until = time.time() + OUTAGE_S
    while time.time() < until:
        hosts.wait_for_commit("d", groups=3)
    hosts.cluster.plug(hosts.server, "up")
    hosts.finish(replacements)


@pytest.mark.timing
def test_a_host_that_reaches_only_the_bucket_waits_instead_of_training_alone(hosts):
    first = hosts.launch("a", 0)
    hosts.wait_for_commit("a", groups=1)
    second = hosts.launch("b", 1)
    hosts.wait_for_commit("b", groups=2)
    route = ["ip", "-n", hosts.cluster.names[1], "route"]
    hosts.run(*route, "add", "blackhole", hosts.cluster.hosts[0])
    eventually(lambda: "this host waits" in second.output(), "the second host warns of the partition")
    hosts.wait_for_commit("a", groups=1)
    hosts.run(*route, "del", "blackhole", hosts.cluster.hosts[0])
    hosts.wait_for_commit("b", groups=2)
    assert not hosts.events("b", "lighthouse") and all(len(e["by"]) == 2 for e in hosts.events("b", "commit"))
    hosts.finish([first, second])


@pytest.mark.timing
def test_a_host_that_has_lost_its_link_and_its_bucket_rejoins(hosts):
    first = hosts.launch("a", 0)
    hosts.wait_for_commit("a", groups=1)
    second = hosts.launch("b", 1)
    hosts.wait_for_commit("b", groups=2)
    hosts.cluster.plug(1, "down")
    until = time.time() + OUTAGE_S
    while time.time() < until:
        hosts.wait_for_commit("a", groups=1)
    hosts.cluster.plug(1, "up")
    hosts.wait_for_commit("b", groups=2)
    hosts.finish([first, second])


@contextlib.contextmanager
def frozen(pid):
    """Stop a process and its descendants. Their kernel still accepts connections."""
    pids = [pid]
    try:
        for each in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(each, signal.SIGSTOP)
            pids += children(each)
        yield
    finally:
        for each in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(each, signal.SIGCONT)


@pytest.mark.timing
def test_a_frozen_lighthouse_is_restarted_and_a_frozen_host_is_replaced(hosts):
    first = hosts.launch("a", 0)
    hosts.wait_for_commit("a", groups=1)
    second = hosts.launch("b", 1)
    hosts.wait_for_commit("b", groups=2)
    with frozen(hosts.events("a", "lighthouse")[-1]["pid"]):
        eventually(lambda: "killing and restarting it" in first.output(), "the launcher restarts its lighthouse")
    hosts.wait_for_commit("b", groups=2)
    with frozen(first.pid):  # like a host that is starved of CPU
        time.sleep(UNRESPONSIVE_S + 2)
    hosts.wait_for_commit("b", groups=2)
    assert not hosts.events("b", "lighthouse")
    with frozen(first.pid):
        hosts.wait_for_commit("b", groups=1)
    hosts.wait_for_commit("a", groups=2)
    assert len(hosts.events("b", "lighthouse")) == 1
    assert any(
        "the lighthouse moved" in log.read_text() for log in hosts.directory.glob("a/runs/*/logs/lighthouse.log")
    )
    assert "network partition" not in first.output() + second.output()
    hosts.finish([first, second])


@pytest.mark.timing
def test_a_group_that_spans_hosts_needs_only_the_bucket(hosts):
    flags = "--nodes-per-group 2 --ranks-per-group 2 --groups 1"
    launches = {name: hosts.launch(name, host, flags) for host, name in enumerate("abc")}

    def events(kind):
        return [(name, e) for name in launches for e in hosts.events(name, kind)]

    def stored():
        return max((e["step"] for _, e in events("checkpoint") if e["action"] == "store"), default=0)

    def first_commit(since):
        found = eventually(lambda: [pair for pair in events("commit") if pair[1]["t"] > since], "a step is committed")
        return min(found, key=lambda pair: pair[1]["t"])

    step = eventually(stored, "a checkpoint is uploaded")
    first, _ = first_commit(0)
    hosts.cluster.plug("abc".index(first), "down")  # rank 0's, with the only local checkpoint
    os.kill(launches.pop(first).pid, signal.SIGKILL)
    assert first_commit(time.time())[1]["step"] > step, "the spare has taken over"

    hosts.cluster.plug(hosts.server, "down")
    until = time.time() + OUTAGE_S
    while time.time() < until:
        step = first_commit(time.time())[1]["step"]
    hosts.cluster.plug(hosts.server, "up")
    eventually(lambda: stored() > step, "a later checkpoint is uploaded")
    for each in launches.values():
        os.kill(each.pid, signal.SIGKILL)
    hosts.cluster.plug("abc".index(first), "up")
    launches = {name: hosts.launch(name, host, flags) for host, name in enumerate("def")}
    assert first_commit(0)[1]["step"] > step
    hosts.finish([*launches.values()])
    assert not [*hosts.directory.glob("*/runs/*/.received*")]
