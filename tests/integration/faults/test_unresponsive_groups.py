"""A silent group may be dead, stopped, hung or just slow. An overloaded host must not lose any groups."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from hosts import Network
from runs import Launch, Shell, eventually

from outlast.replication.lighthouse import client as client_module
from outlast.replication.lighthouse import messages
from outlast.replication.lighthouse.client import LighthouseClient, LighthouseError
from outlast.replication.lighthouse.http2_frames import ACK, INITIAL_WINDOW, PING, SETTINGS, frame
from outlast.replication.lighthouse.job_state import STARVATION_FACTOR, JobState, PendingRequest
from outlast.replication.lighthouse.quorum import QuorumRules
from outlast.utils.process_state import CpuWaitTimer, is_stopped, pid_namespace_id, state

# Lighthouse decisions ------------------------------------------------------------------------------


def test_a_member_known_to_be_alive_is_kept_without_heartbeats() -> None:
    job, alive = JobState(QuorumRules(1, 60.0, 1.0)), {"slow"}
    for name in ("slow", "vanished"):
        job.heartbeat(name, 0.0)
    job.update(1.5, 0, alive.__contains__)
    assert list(job.last_seen) == ["slow"]
    assert list(job.departures) == [("vanished", "silent for 1 s", False, 0)]
    job.heartbeat("slow", 2.0)
    for tenth in range(30, 10 * STARVATION_FACTOR + 10):  # the limit counts from its last heartbeat
        job.update(tenth / 10, 0, alive.__contains__)
    assert list(job.last_seen) == ["slow"]
    job.update(2.0 + 2 * STARVATION_FACTOR, 0, alive.__contains__)
    assert not job.last_seen, "a member that never sends a heartbeat is dropped eventually"


def test_the_lighthouse_reports_missing_members_with_hosts_and_times() -> None:
    job = JobState(QuorumRules(2, 60.0, 5.0))
    for name, host in (("g0:a", "10.0.0.1"), ("g1:b", "10.0.0.2"), ("g2:c", "10.0.0.3"), ("g3:d", "")):
        job.heartbeat(name, 0.0, host)
    job.leave("g1:b", "killed by SIGKILL", gone=True)
    job.leave("g2:c", "healing", gone=False)
    assert job.wait_reason("g0:a", 3.0) == "", "it has no pending request"
    job.add_request(PendingRequest(messages.QuorumMember(replica_id="g0:a"), False, lambda _: None, 3.0))
    assert job.wait_reason("g0:a", 4.0) == (
        "too few groups: 1 ready, but 2 required (min_replicas); g3 isn't ready; g1 (10.0.0.2) has been away for 4 s: "
        "killed by SIGKILL; g2 (10.0.0.3) has been away for 4 s: healing"
    )
    job.heartbeat("g1:restarted", 4.0, "10.0.0.2")
    assert "g1 (10.0.0.2) isn't ready" in job.wait_reason("g0:a", 4.0)
    assert "SIGKILL" not in job.wait_reason("g0:a", 4.0)


# Process state from the kernel ---------------------------------------------------------------------


@pytest.mark.timing
def test_waiting_for_a_cpu_is_distinguished_from_sleeping() -> None:
    assert pid_namespace_id()
    loop = f"import os; os.sched_setaffinity(0, {{{min(os.sched_getaffinity(0))}}})\nwhile True: pass"
    processes = [subprocess.Popen([sys.executable, "-c", loop]) for _ in range(2)]  # two processes share one CPU
    busy = [process.pid for process in processes]
    try:
        me, other = CpuWaitTimer(os.getpid()), CpuWaitTimer(busy[0])
        other.start()
        eventually(lambda: other.seconds() > 0.1, "it has waited")
        me.start()
        time.sleep(0.05)
        assert me.seconds() < 0.05
        os.kill(busy[0], signal.SIGSTOP)
        eventually(lambda: is_stopped(busy[0]), "it is stopped")
        assert not is_stopped(busy[1])
    finally:
        for process in processes:
            process.kill()
            process.wait()
    assert state(busy[0]) == "", "there is no such process"


# A job ---------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.timing
def test_neither_a_late_heartbeat_nor_a_host_pause_counts_as_a_death(tmp_path: Path) -> None:
    """First the heartbeat process is stalled, as under load; then all processes are, as when a host is suspended."""
    run = Launch(tmp_path / "run", 3, training__steps=10_000, training__min_unit_ms=50)
    run.wait_step(5)
    trainer = run.pid_of(1)
    (heartbeat,) = (pid for pid in _children(trainer) if Path(f"/proc/{pid}/comm").read_text() == "outlast pulse\n")
    all_pids = [run.pid, *_descendants(run.pid)]
    for stalled, seconds in (([heartbeat], 2.0), (all_pids, 2.0)):
        since = time.time()
        for pid in stalled:
            os.kill(pid, signal.SIGSTOP)
        eventually(lambda since=since, seconds=seconds: time.time() > since + seconds, "four times `detection`")
        for pid in stalled:
            os.kill(pid, signal.SIGCONT)
        for group in range(3):
            run.wait_commits(group, 5, after=since + seconds)
    os.kill(run.pid, signal.SIGTERM)
    run.end_in_order(143)
    assert not run.events("retry", "heal")
    assert len(run.events("lighthouse")) == 1, "the lighthouse wasn't considered hung either"


def _children(pid: int) -> list[int]:
    found = list[int]()
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError):  # a thread that has just ended
            found += map(int, (task / "children").read_text().split())
    return found


def _descendants(pid: int) -> list[int]:
    return [found for child in _children(pid) for found in (child, *_descendants(child))]


# Remote hosts --------------------------------------------------------------------------------------

SENDS_ONE_HEARTBEAT = """
from outlast.replication.lighthouse.client import LighthouseClient
client = LighthouseClient("http://10.0.0.1:29510")
client.heartbeat("g1:slow", 5.0)
for _ in client.attend("g1:slow", ""): pass
"""
WATCHES = """
import threading, time
from outlast.replication.lighthouse.client import LighthouseClient
client = LighthouseClient("http://10.0.0.1:29510")
def hear():
    for name, reason, *_ in client.attend("g0:watches", ""): print(name, "left:", reason, flush=True)
threading.Thread(target=hear, daemon=True).start()
while True:
    client.heartbeat("g0:watches", 5.0)
    time.sleep(0.1)
    print(".", end="", flush=True)
"""


@pytest.mark.timing
@pytest.mark.full
def test_a_slow_remote_member_is_kept_while_its_host_responds(tmp_path: Path) -> None:
    with Network().made() as network:
        bind = "outlast lighthouse --bind 10.0.0.1:29510 --http none --heartbeat-timeout-ms 2000"
        lighthouse = Shell(tmp_path / "lighthouse.out", bind, tmp_path, machine=network.names[0])
        eventually(lambda: "listens on" in lighthouse.output(), "the lighthouse listens")
        started = list[Shell]()
        for side, code in enumerate((WATCHES, SENDS_ONE_HEARTBEAT)):
            (tmp_path / f"member{side}.py").write_text(code)
            line = f"python {tmp_path}/member{side}.py"
            started.append(Shell(tmp_path / f"{side}.out", line, tmp_path, machine=network.names[side]))
        watcher = started[0]
        eventually(lambda: watcher.output().count(".") > 30, "three seconds without a heartbeat")
        assert "left" not in watcher.output()
        network.plug("down")
        eventually(lambda: "g1:slow left: silent for" in watcher.output(), "its host is unreachable")


# A lighthouse that vanishes ------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.timing
def test_a_lighthouse_that_vanishes_during_a_long_call_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, gRPC sends only two keepalive pings without data."""
    monkeypatch.setattr(client_module, "KEEPALIVE_MS", 100)
    monkeypatch.setattr(client_module, "KEEPALIVE_TIMEOUT_MS", 300)
    pinged = threading.Event()

    def answer(listener: socket.socket) -> None:
        """Acknowledge five pings, then stop responding."""
        connection, _ = listener.accept()
        connection.sendall(frame(SETTINGS, 0, 0) + frame(SETTINGS, ACK, 0))
        data, pings = b"", 0
        while pings < 5 and (more := connection.recv(INITIAL_WINDOW)):
            data += more
            while (at := data.find(frame(PING, 0, 0, bytes(8))[:9])) >= 0 and len(data) >= at + 17:
                connection.sendall(frame(PING, ACK, 0, data[at + 9 : at + 17]))
                data, pings = data[at + 17 :], pings + 1
        pinged.set()
        finished.wait()
        connection.close()

    finished = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer, args=(listener,))
        thread.start()
        client = LighthouseClient(f"http://127.0.0.1:{listener.getsockname()[1]}")
        with pytest.raises(LighthouseError):
            next(client.attend("a", ""))
        assert pinged.is_set()
        client.close()
        finished.set()
        thread.join()
