"""A silent group may be dead, stopped, hung or just slow. An overloaded host must not lose any groups."""

import contextlib
import os
import signal
import socket
import threading
import time
from pathlib import Path

import pytest
from hosts import Network
from http2_frames import ACK, INITIAL_WINDOW, PING, SETTINGS, frame
from runs import Launch, Shell, eventually

from outlast.core.replication.lighthouse import client as client_module
from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError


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


SENDS_ONE_HEARTBEAT = """
from outlast.core.replication.lighthouse.client import LighthouseClient
client = LighthouseClient("http://10.0.0.1:29510")
client.heartbeat("g1:slow", 5.0)
for _ in client.attend("g1:slow", ""): pass
"""
WATCHES = """
import threading, time
from outlast.core.replication.lighthouse.client import LighthouseClient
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
