"""A host that leaves a bucket's pool on SIGTERM waits only for what no other host can do, and says what is lost.

The grace period exceeds the tests' timeout, so a host that waits for its end fails a test.
"""

import os
import signal
import sys
import time
from pathlib import Path

import pytest
from runs import TIMEOUT_S, Event, Shell, alive, children, command_line, eventually

from outlast.core.events import last_commit, read_events
from outlast.errors import EXIT_STOPPED, EXIT_UNSAVED
from outlast.launch.helpers.lighthouse import free_port
from outlast.utils.host.sockets import accepts_connections

pytestmark = pytest.mark.timing

SCRIPT = """
import os, time, torch, outlast
from outlast.core.replication.transfer import client

def pause(name):
    while os.path.exists(name):
        print("paused", flush=True)
        time.sleep(0.5)

receive = client._Download._get_into
client._Download._get_into = lambda *args: (pause("in-heal"), receive(*args))
pause("at-start")
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("alone", model, optimizer, steps=10**6, microbatches=3, checkpoint_every=10**5) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.1)
            pause("in-step")
            microbatch.backward(model(torch.randn(4, 8)).square().mean(), 1)
        optimizer.step()
        optimizer.zero_grad()
"""
FLAGS = (
    "--groups 1 --page off --with-others --fault_tolerance.interface=lo --checkpoint.store s3://bucket/run "
    f"--checkpoint.stop_grace_s {4 * TIMEOUT_S} --checkpoint.interval_s 0"
)


class Pool:
    """An S3 server on loopback, and the hosts that meet in it."""

    def __init__(self, directory: Path) -> None:
        (directory / "train.py").write_text(SCRIPT)
        port = free_port()
        url, self.directory = f"http://127.0.0.1:{port}", directory
        self.env = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "OUTLAST_TOKEN"), "secret")
        self.env |= {"AWS_ENDPOINT_URL": url, "AWS_DEFAULT_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true"}
        command = f"{sys.executable} -m moto.server -H 127.0.0.1 -p {port}"
        self.server = Shell(directory / "s3.out", command, directory, self.env, anew=True)
        eventually(lambda: accepts_connections(("127.0.0.1", port), 1), "the S3 server listens")
        s3fs = pytest.importorskip("s3fs", reason="s3fs isn't installed")
        self.fs = s3fs.S3FileSystem(key="secret", secret="secret", endpoint_url=url, use_listings_cache=False)
        self.fs.mkdir("bucket")

    def stored_step(self) -> int:
        manifests = self.fs.glob("bucket/run/checkpoints/step-*/manifest*")
        return max((int(Path(name).parent.name.removeprefix("step-")) for name in manifests), default=0)


class Host(Shell):
    """A launcher with its own disk, whose script pauses wherever `pauses` names a place."""

    def __init__(self, pool: Pool, name: str, *pauses: str) -> None:
        self.disk = pool.directory / name
        self.disk.mkdir()
        for place in pauses:
            (self.disk / place).touch()
        super().__init__(pool.directory / f"{name}.out", f"outlast launch ../train.py {FLAGS}", self.disk, pool.env)

    def events(self, kind: str) -> list[Event]:
        return [e for log in self.disk.glob("runs/*/events") for e in read_events(log.parent) if e["kind"] == kind]

    @property
    def step(self) -> int:
        return last_commit(next(self.disk.glob("runs/*/events")).parent)

    def trains(self) -> "Host":
        since = time.time()
        eventually(lambda: sum(e["t"] > since for e in self.events("commit")) > 3, f"commits; see {self.out}")
        return self

    def says(self, text: str) -> "Host":
        eventually(lambda: text in self.output(), f"{text!r} in {self.out}")
        return self

    def terminate(self) -> "Host":
        os.kill(self.pid, signal.SIGTERM)
        return self.says("SIGTERM")

    def leaves(self) -> None:
        assert self.end() == EXIT_STOPPED, self.output()
        assert " lost" not in self.output().replace("time lost to failures", ""), self.output()

    def crash_during_stop(self) -> "Host":
        (self.disk / "in-step").touch()
        self.says("paused").terminate()
        os.kill(self.events("spawn")[-1]["pid"], signal.SIGKILL)
        return self


@pytest.fixture
def pool(tmp_path: Path) -> Pool:
    return Pool(tmp_path)


def test_only_the_last_host_waits_for_an_unreachable_bucket(pool: Pool) -> None:
    leader = Host(pool, "a").trains()
    last, follower = Host(pool, "b"), Host(pool, "c")
    last.trains(), follower.trains()
    os.kill(pool.server.pid, signal.SIGSTOP)
    follower.trains()  # meanwhile, it reads the last answers; after its stop, they would show that the bucket is alive
    follower.terminate().leaves()
    assert not [e for e in follower.events("checkpoint") if e["action"] == "save"]
    leader.terminate().leaves()
    assert leader.output().count("but not in s3://bucket/run") == 1, leader.output()
    assert "other groups continue with its state" in leader.output()

    last.terminate()  # it has no lighthouse, so it was never named the leader
    eventually(lambda: [e for e in last.events("checkpoint") if e["action"] == "save"], "it writes a checkpoint")
    os.kill(pool.server.pid, signal.SIGCONT)
    last.leaves()
    assert pool.stored_step() == last.step


def test_hosts_that_stop_together_store_the_last_step(pool: Pool) -> None:
    hosts = [Host(pool, "a").trains(), Host(pool, "b").trains()]
    for host in hosts:
        os.kill(host.pid, signal.SIGTERM)
    for host in hosts:
        host.leaves()
        assert "warning" not in host.output() and "but not in" not in host.output(), host.output()
    assert pool.stored_step() == max(host.step for host in hosts)


def test_a_follower_saves_if_the_leaders_host_is_lost_as_it_stops(pool: Pool) -> None:
    leader, follower = Host(pool, "a").trains(), Host(pool, "b").trains()
    os.kill(leader.pid, signal.SIGKILL)
    follower.terminate().leaves()
    assert pool.stored_step() == follower.step


def test_a_crash_during_a_stop_loses_steps_only_without_a_peer(pool: Pool) -> None:
    last, other = Host(pool, "a").trains(), Host(pool, "b").trains()
    other.crash_during_stop().leaves()
    assert last.trains().crash_during_stop().end() == EXIT_UNSAVED, last.output()
    assert f"steps 1-{last.step} are not stored" in last.output()


def test_a_host_that_is_starting_or_healing_leaves_at_once(pool: Pool) -> None:
    donor = Host(pool, "a").trains()
    starting, healing = Host(pool, "b", "at-start"), Host(pool, "c", "in-heal")
    starting.says("paused").terminate().leaves()
    healing.says("paused").terminate().says("stopping after this step")
    (healing.disk / "in-heal").unlink()
    healing.leaves()
    assert not healing.events("heal") and not healing.events("commit")
    donor.trains()


def test_a_stop_does_not_wait_for_a_bucket_that_has_never_answered(pool: Pool) -> None:
    os.kill(pool.server.pid, signal.SIGSTOP)
    host = Host(pool, "a")
    eventually(lambda: [*host.disk.glob("runs/*/users/*")], "the launcher has its run directory")
    host.terminate().leaves()


def test_the_imports_end_with_a_stop(pool: Pool) -> None:
    host = Host(pool, "a", "at-start")
    (fork_server,) = eventually(
        lambda: [pid for pid in children(host.pid) if "outlast.launch.replicas.forkserver" in command_line(pid)],
        "it starts",
    )
    host.terminate().leaves()
    eventually(lambda: not alive(fork_server), "the fork server exits")


def test_a_lone_host_saves_its_first_step(pool: Pool) -> None:
    """No peer has verified that step, as one would before a group with peers writes a checkpoint."""
    host = Host(pool, "a", "in-step").says("paused").terminate().says("stopping after this step")
    (host.disk / "in-step").unlink()
    host.leaves()
    assert pool.stored_step() == host.step == 1
