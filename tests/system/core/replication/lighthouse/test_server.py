"""The lighthouse server as members, launchers and torchft clients see it."""

import contextlib
import errno
import fcntl
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from h2.connection import H2Connection
from h2.events import TrailersReceived
from http2_frames import (
    DATA,
    frame,
    message,
)
from lighthouse_helpers import HELLO, request

from outlast.cli import main
from outlast.core.network.keys import job_key
from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError
from outlast.core.replication.lighthouse.membership import MembershipWatcher
from outlast.core.replication.lighthouse.persistence import StateStore
from outlast.errors import ConfigError
from outlast.launch.helpers.lighthouse import choose_address

CHILD = """
import runpy
from outlast.utils.processes.parent_death import die_with_parent

die_with_parent({parent})
runpy.run_module("outlast.cli", run_name="__main__")
"""
"""Runs the command line. A `preexec_fn` would run Python in a fork of gRPC's threads, which can crash."""


class Server:
    """`outlast lighthouse` in a subprocess."""

    def __init__(self, directory: Path, *args: str, bind: str = "127.0.0.1:0") -> None:
        self.state = directory / "state.db"
        options = ["--bind", bind, "--http=127.0.0.1:0", "--state", str(self.state)]
        command = [sys.executable, "-c", CHILD.format(parent=os.getpid()), "lighthouse", *options]
        self.process = subprocess.Popen(
            [*command, "--heartbeat_timeout_ms=3000", *args], stderr=subprocess.PIPE, text=True
        )
        self.output: list[str] = []
        assert self.process.stderr
        for line in self.process.stderr:
            self.output.append(line.strip())
            if found := re.search(r"listens on (https?://\S+)", line):
                self.url = found[1]
            if found := re.search(r"status on (\S+)", line):
                self.page = found[1]
                break
        else:
            pytest.fail("\n".join(self.output))

    def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send a signal and return the exit code."""
        self.process.send_signal(number)
        assert self.process.stderr
        self.output += [line.strip() for line in self.process.stderr]
        return self.process.wait(30)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A lighthouse that all tests share. Each test uses its own job."""
    server = Server(tmp_path_factory.mktemp("lighthouse"))
    yield server
    assert server.end() == 0, server.output
    assert all(line.startswith("outlast lighthouse: ") for line in server.output), server.output


class Members:
    """The members of one job. A thread sends heartbeats for those in `beating`."""

    def __init__(self, url: str, token: str) -> None:
        self.client, self.beating, self.pool = LighthouseClient(url, token), set[str](), ThreadPoolExecutor(16)
        self._end, self._rounds = threading.Event(), 0
        self.pool.submit(self._beat)

    def _beat(self) -> None:
        while not self._end.wait(0.1):
            self._rounds += 1
            for name in list(self.beating):
                try:
                    self.client.heartbeat(name, 1.0)
                except LighthouseError:
                    continue  # the member or the lighthouse is gone

    def ask(self, name: str, **more: Any) -> "Future[Any]":
        """Request a quorum for a member, and keep sending its heartbeats."""
        self.beating.add(name)
        return self.pool.submit(self.client.quorum, messages.QuorumMember(replica_id=name, **more), 30.0)

    def ask_first(self, name: str) -> "Future[Any]":
        """Return a request that is known to be pending at the lighthouse, because it replaced an earlier one."""
        calls = [self.ask(name), self.ask(name)]
        replaced = next(as_completed(calls))
        assert "replaced it with a newer request" in str(replaced.exception())
        return next(call for call in calls if call is not replaced)

    def silence(self, name: str) -> None:
        """Stop a member's heartbeats."""
        self.beating.discard(name)
        before = self._rounds
        eventually(lambda: self._rounds > before)  # a heartbeat that was in flight has now arrived

    def meet(self, *names: str) -> Any:
        """Form a quorum of these members. The last one may be new."""
        for name in names:
            self.client.heartbeat(name, 5.0)
        answers = [self.ask_first(names[-1])]  # first, or the others might form a quorum without it
        answers += [self.ask(name) for name in names[:-1]]
        quorums = [a.result() for a in answers]
        assert all(q == quorums[0] for q in quorums) and members(quorums[0]) == sorted(names)
        return quorums[0]

    def attend(self, name: str, probe: str = "") -> "Future[list[tuple[str, str, bool]]]":
        """Open an Attend stream, and return a future of the next two departures as (name, reason, permanent)."""
        departures, is_connected = self.client.attend(name, probe), threading.Event()

        def listen() -> list[tuple[str, str, bool]]:
            others = (n[:3] for n in departures if n[0] != "early" or is_connected.set())
            return [next(others), next(others)]

        future = self.pool.submit(listen)
        while not is_connected.wait(0.05):
            self.client.heartbeat("early", 5.0)
            self.client.leave("early", "", gone=False, timeout_s=5.0)
        return future

    def close(self) -> None:
        """End all calls and threads."""
        self._end.set()
        self.client.close()
        self.pool.shutdown()


@pytest.fixture
def job(server: Server) -> Iterator[Callable[..., Members]]:
    """Return a factory that creates a job from its token."""
    with contextlib.ExitStack() as stack:

        def make(token: str, url: str = server.url) -> Members:
            created = Members(url, token)
            stack.callback(created.close)
            return created

        yield make


Make = Callable[..., Members]


def members(quorum: Any) -> list[str]:
    """Return the names in a quorum."""
    return [m.replica_id for m in quorum.participants]


def eventually(condition: Callable[[], bool]) -> None:
    """Wait until the condition holds."""
    until = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.02)


def test_members_form_a_quorum_and_their_data_arrives_intact(job: Make) -> None:
    group = job("whole")
    first = group.meet("a", "b")
    again = group.meet("a", "b")
    assert again.quorum_id == first.quorum_id and again.created.ToNanoseconds() > first.created.ToNanoseconds()
    data = "1234567 " * 5000  # large enough to be compressed
    fields = {"address": "x", "store_address": "y", "step": 7, "world_size": 2, "data": data, "commit_failures": 1}
    answers = [group.ask("a", **fields), group.ask("b")]
    quorum = answers[0].result()
    assert quorum.participants[0] == messages.QuorumMember(replica_id="a", **fields)
    assert quorum.quorum_id > first.quorum_id, "it rises when a member reports failures"
    assert answers[1].result() == quorum


def test_a_departed_member_is_not_awaited_and_a_permanent_departure_is_final(job: Make) -> None:
    peers = job("leaving")
    peers.meet("a", "b", "c")
    departures = peers.attend("a")
    peers.silence("c")
    assert peers.client.leave("c", "healing", gone=False, timeout_s=5.0)
    peers.meet("a", "b")
    peers.meet("a", "b", "c")
    waits = peers.ask("c")
    assert peers.client.leave("c", "killed by SIGKILL", gone=True, timeout_s=5.0)
    with pytest.raises(LighthouseError, match=r"c has left permanently\W+killed by SIGKILL"):
        waits.result()
    with pytest.raises(LighthouseError, match=r"c has left permanently \(killed by SIGKILL\) and can't rejoin"):
        peers.client.heartbeat("c", 5.0)
    peers.client.leave("c", "again", gone=True, timeout_s=5.0)
    peers.meet("a", "b")
    assert departures.result() == [("c", "healing", False), ("c", "killed by SIGKILL", True)]


def test_an_overdue_member_learns_the_step_of_its_live_peers(job: Make) -> None:
    client = job("overdue").client

    def advance(step: int) -> None:
        client.quorum(messages.QuorumMember(replica_id="b", step=step), 20.0)

    assert client.report_overdue("a", "late", 20.0) == (None, False)
    for step in (0, 9, 4):  # the last one is a rollback
        advance(step)
        assert client.report_overdue("a", "late", 20.0) == (step, False)
    assert client.report_overdue("b", "late", 20.0) == (None, False), "a member is not its own peer"
    assert client.report_overdue("a", "late", 20.0) == (None, False), "the peer is overdue too"
    assert client.report_overdue("a", messages.COMPILING, 20.0) == (None, True)
    assert client.report_overdue("b", "late", 20.0) == (None, False), "another group's compilation excuses nothing"


def test_a_dead_process_is_gone_at_once_and_a_lost_connection_is_not(server: Server, job: Make) -> None:
    peers, lost = job("deaths"), job("deaths")
    peers.meet("a", "b", "c")
    code = (
        "import sys, socket, threading\nfrom outlast.core.replication.lighthouse.client import LighthouseClient\n"
        "s = socket.create_server(('127.0.0.1', 0))\n"
        "threading.Thread(target=lambda: s.accept() and print('up', flush=True), daemon=True).start()\n"
        "for _ in LighthouseClient(sys.argv[1], 'deaths').attend('b', f'127.0.0.1:{s.getsockname()[1]}'): pass"
    )
    with subprocess.Popen([sys.executable, "-c", code, server.url], stdout=subprocess.PIPE, text=True) as b:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            lost.attend("c", f"127.0.0.1:{listener.getsockname()[1]}")
            assert b.stdout and b.stdout.readline()
            page(server, "/")  # by now the lighthouse knows that b listens
            departures = peers.attend("a")
            lost.client.close()
            b.kill()
            eventually(lambda: "nothing listens on port" in page(server, "/"))
            peers.meet("a", "c")  # although heartbeats for b still arrive
            peers.silence("c")
            (name, reason, gone), silent = departures.result()
    assert name == "b" and gone and "nothing listens on port" in reason
    assert silent == ("c", "silent for 3 s", False)


@pytest.mark.parametrize("returns", [True, False])
def test_a_member_whose_network_was_reset_holds_up_no_all_reduce_and_may_return(
    server: Server, job: Make, returns: bool
) -> None:
    peers, lost = job(f"reset {returns}"), job(f"reset {returns}")
    peers.meet("a", "b")
    departures = peers.attend("a")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        lost.attend("b", f"127.0.0.1:{listener.getsockname()[1]}")
        listener.accept()[0].close()  # the lighthouse has probed the port
        page(server, "/")  # and has recorded the result
    lost.client.close()
    assert [(name, gone) for name, _, gone in departures.result(30)] == [("b", True), ("b", False)]
    if returns:
        name, reason, gone, _ = next(peers.client.attend("b", "", ["a"]))
        assert name == "b" and not gone and "nothing listens on port" in reason, "it ends its own all-reduce too"
        peers.meet("a", "b")
    else:
        assert members(peers.ask("a").result()) == ["a"]


def test_jobs_are_isolated_and_torchft_clients_form_their_own_quorum(server: Server, job: Make) -> None:
    one, other = job("one"), job("other")
    torchft = pytest.importorskip("torchft.coordination")
    torchft_side = {name: torchft.LighthouseClient(server.url, timedelta(seconds=10)) for name in "ab"}
    for name, client in torchft_side.items():
        client.heartbeat(name)
    ask = timedelta(seconds=20)
    answers = [
        one.pool.submit(client.quorum, name, ask, "address", "store", 3, 1, False, {"k": 1})
        for name, client in torchft_side.items()
    ]
    one.meet("a", "x")
    other.meet("a", "b")
    quorum = answers[0].result()
    assert [(m.replica_id, m.step, m.data) for m in quorum.participants] == [("a", 3, {"k": 1}), ("b", 3, {"k": 1})]
    assert answers[1].result().quorum_id == quorum.quorum_id


def test_departures_from_before_a_quorum_are_ignored(server: Server, job: Make) -> None:
    peers = job("old news")
    peers.meet("a", "b")
    watcher = MembershipWatcher(LighthouseClient(server.url, "old news"), "a", "", 0.1, lambda gone: None)

    def is_connected() -> bool:
        peers.client.heartbeat("c", 5.0)
        peers.client.leave("c", "early", gone=False, timeout_s=5.0)
        return watcher.missing(["c"], 0.1) != ""

    eventually(is_connected)
    peers.client.leave("b", "healing", gone=False, timeout_s=5.0)
    assert watcher.missing(["a", "b"], 10.0) == "b: healing"
    created = peers.meet("a", "b").created
    watcher.on_quorum(created.seconds * 10**9 + created.nanos, {})
    assert watcher.missing(["a", "b"]) == ""
    peers.client.leave("b", "it is stopped", gone=False, timeout_s=5.0)
    assert watcher.missing(["a", "b"], 10.0) == "b: it is stopped"
    watcher.close()


def test_simultaneous_departures_are_announced_together(server: Server) -> None:
    key, names = job_key("together"), ["a", "b", "c"]
    data = HELLO + request(messages.ATTEND, messages.AttendRequest(replica_id="x").SerializeToString(), job=key)
    for number, name in enumerate(names):
        heartbeat, leave = (
            messages.HeartbeatRequest(replica_id=name),
            messages.LeaveRequest(replica_id=name, reason="switch"),
        )
        data += request(messages.HEARTBEAT, heartbeat.SerializeToString(), 4 * number + 3, job=key)
        data += request(messages.LEAVE, leave.SerializeToString(), 4 * number + 5, job=key)
    departures = b"".join(message(messages.Departure(replica_id=n, reason="switch").SerializeToString()) for n in names)
    host, _, port = server.url.removeprefix("http://").partition(":")
    with socket.create_connection((host, int(port)), 10) as s:
        s.sendall(data)
        received = b""
        while frame(DATA, 0, 1, departures) not in received:
            received += s.recv(4096)


# Malformed and abusive clients ---------------------------------------------------------------------


def page(server: Server, path: str) -> str:
    """Fetch a page from the status server."""
    with urllib.request.urlopen(server.page + path, timeout=30) as answer:
        return answer.read().decode()


def test_an_oversized_request_is_rejected_before_it_is_complete(server: Server) -> None:
    host, _, port = server.url.removeprefix("http://").partition(":")
    with socket.create_connection((host, int(port)), 30) as s:
        s.sendall(HELLO + request(messages.QUORUM, b"", end=0) + frame(DATA, 0, 1, bytes(16384)) * 257)
        client, received = H2Connection(), []
        client.send_headers(1, [(":method", "POST"), (":scheme", "http"), (":authority", "a"), (":path", "/")])
        while not (trailers := [dict(event.headers) for event in received if isinstance(event, TrailersReceived)]):
            received = client.receive_data(s.recv(4096) or pytest.fail("the connection was closed"))
    assert b"exceeds the lighthouse's limit of 4 MiB" in trailers[0][b"grpc-message"]


def test_messages_of_nearly_the_maximum_size_arrive_intact(job: Make) -> None:
    """Together they exceed the flow-control windows in both directions."""
    client, data = job("large").client, random.Random(0).randbytes(2_000_000).hex()
    for _ in range(4):
        assert client.quorum(messages.QuorumMember(replica_id="a", data=data), 60.0).participants[0].data == data


@pytest.mark.parametrize(
    ("member", "expected"),
    [
        (messages.QuorumMember(replica_id=""), "replica_id has 0 characters: expected 1 to 256"),
        (messages.QuorumMember(replica_id="x" * 257), "replica_id has 257 characters"),
    ],
)
def test_an_invalid_request_is_rejected_with_a_reason(server: Server, job: Make, member: Any, expected: str) -> None:
    with pytest.raises(LighthouseError, match=expected):
        job("wrong").client.quorum(member, 5.0)


def test_the_status_shows_missing_members_and_no_job_key(server: Server, job: Make) -> None:
    peers = job("shown")
    quorum = peers.meet("a", "b")
    peers.client.leave("z", "killed", gone=True, timeout_s=5.0)
    answer = peers.ask("a")
    eventually(lambda: "missing: b" in page(server, "/"))
    (shown,) = [j for j in json.loads(page(server, "/"))["jobs"].values() if j["gone"] == {"z": "killed"}]
    assert shown["decision"] == "1 of 2 live groups are ready, but a majority is required; missing: b"
    assert shown["last_quorum"] == {"id": quorum.quorum_id, "members": ["a", "b"]}
    assert shown["members"]["a"]["asks_since"] and not shown["members"]["b"]["asks_since"]
    assert job_key("shown") not in page(server, "/") + page(server, "/metrics")
    assert re.search(r'outlast_lighthouse_members\{job="[0-9a-f]{8}"\} 2\n', page(server, "/metrics"))
    assert page(server, "/healthz") == "ok\n"
    peers.ask("b").result()
    answer.result()


def test_every_metric_has_a_valid_prometheus_name(server: Server) -> None:
    samples = [line for line in page(server, "/metrics").splitlines() if not line.startswith("#")]
    assert not [line for line in samples if not re.fullmatch(r'[a-z_]+(\{job="[^"]+"\})? [\d.e-]+', line)]
    assert {"outlast_lighthouse_connections", "outlast_lighthouse_refused_total"} <= {s.split()[0] for s in samples}


def test_two_lighthouses_cannot_share_a_state_file(server: Server, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["lighthouse", "--bind=127.0.0.1:0", f"--state={server.state}"]) == 1
    assert "state.db: stop it, or pass a different --bind or --state" in capsys.readouterr().err


def test_missing_lock_support_is_not_mistaken_for_another_lighthouse(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "lockf", refuse)
    warnings: list[str] = []
    StateStore(server.state, warnings.append).close()  # SQLite reports both cases as "locked"
    assert "its file system doesn't support locks (No locks available); put --state on another" in warnings[0]


def test_a_private_lighthouse_admits_only_its_own_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OUTLAST_TOKEN", raising=False)
    assert main(["lighthouse", "--private"]) == 2
    monkeypatch.setenv("OUTLAST_TOKEN", "ours")
    server = Server(tmp_path, "--private")
    LighthouseClient(server.url, "ours").check(5.0)
    for token, message_part in (("other", "has another token"), ("", "a token is required")):
        with pytest.raises(ConfigError, match=message_part):
            LighthouseClient(server.url, token).check(5.0)
    assert server.end() == 0


def test_a_member_that_reconnects_learns_who_has_left_its_quorum(job: Make) -> None:
    peers = job("reconnecting")
    quorum = peers.meet("a", "b")
    peers.silence("b")
    peers.client.leave("b", "killed", gone=True, timeout_s=5.0)
    departure = peers.pool.submit(next, peers.client.attend("a", "")).result(30)
    assert departure == ("b", "killed", True, quorum.created.ToNanoseconds())


def test_an_all_reduce_is_interrupted_for_a_peer_from_another_lighthouse(
    server: Server, job: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    job("moved").ask("a").result(30)
    is_interrupted, is_in_all_reduce, attend = threading.Event(), threading.Event(), LighthouseClient.attend

    def attend_frozen_lighthouse(*_: object) -> None:
        is_in_all_reduce.wait(30)
        monkeypatch.setattr(LighthouseClient, "attend", attend)
        raise LighthouseError("the lighthouse has moved")

    monkeypatch.setattr(LighthouseClient, "attend", attend_frozen_lighthouse)
    watcher = MembershipWatcher(LighthouseClient(server.url, "moved"), "a", "", 0.1, lambda gone: is_interrupted.set())
    watcher.on_quorum(1, {"frozen": "127.0.0.1:1"})
    assert watcher.missing(["a", "frozen"]) == ""
    is_in_all_reduce.set()
    assert is_interrupted.wait(30)
    assert watcher.missing(["a", "frozen"]) == "frozen: it has left"
    watcher.close()


# torchft -------------------------------------------------------------------------------------------


def test_launch_uses_an_existing_lighthouse(server: Server) -> None:
    torchft_side = pytest.importorskip("torchft.coordination").LighthouseServer("127.0.0.1:0", 1)
    port = torchft_side.address().rpartition(":")[2]
    for url in (server.url, f"http://127.0.0.1:{port}"):
        assert not choose_address(url).is_managed
    with pytest.raises(ConfigError, match="the server doesn't use TLS; use http://"):
        choose_address(server.url.replace("http", "https"))
    torchft_side.shutdown()
    eventually(lambda: socket.socket().connect_ex(("127.0.0.1", int(port))) != 0)  # it closes with a delay
    with pytest.raises(ConfigError, match="no lighthouse responds there; start one, or use http://"):
        choose_address(f"https://127.0.0.1:{port}")
