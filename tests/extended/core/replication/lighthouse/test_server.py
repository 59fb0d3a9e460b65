"""The lighthouse server as members, launchers and torchft clients see it."""

import contextlib
import os
import random
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from forked import Forked
from http2_frames import (
    DATA,
    frame,
)
from lighthouse_helpers import HELLO, request

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError
from outlast.errors import ConfigError
from outlast.launch.helpers.lighthouse import choose_address
from tests.system.core.replication.lighthouse.test_server import Make, Members, Server, eventually, members, page
from tests.system.core.replication.lighthouse.test_server import job as job
from tests.system.core.replication.lighthouse.test_server import server as server


def test_a_restart_does_not_split_the_job_and_quorum_ids_increase(tmp_path: Path, job: Make) -> None:
    server = Server(tmp_path, bind=f"127.0.0.1:{choose_address('').port}")  # a port that stays free across restarts
    peers = job("restarts", server.url)
    peers.meet("a", "b", "c")
    peers.silence("c")
    peers.client.leave("c", "benched", gone=True, timeout_s=5.0)
    before = peers.meet("a", "b")
    peers.beating.clear()
    eventually(lambda: b'["a", "b"]' in (tmp_path / "state.db-wal").read_bytes())  # written asynchronously
    server.end(signal.SIGKILL)
    server = Server(tmp_path, bind=server.url.removeprefix("http://"))
    eventually(lambda: _beats(peers, "a"))
    first = peers.ask_first("a")  # b counts as alive although it hasn't reconnected
    second = peers.ask("b")
    quorum = first.result()
    assert members(quorum) == members(second.result()) == ["a", "b"]
    assert quorum.quorum_id == before.quorum_id, "the same members"
    with pytest.raises(LighthouseError, match="benched"):
        peers.client.heartbeat("c", 5.0)

    server.end(signal.SIGKILL)
    (tmp_path / "state.db-wal").unlink()
    (tmp_path / "state.db").write_bytes(b"not a database" * 1000)
    server = Server(tmp_path, bind=server.url.removeprefix("http://"))
    assert any("state.db is damaged" in line for line in server.output), server.output
    eventually(lambda: _beats(peers, "a"))
    assert peers.meet("a", "b").quorum_id > quorum.quorum_id
    assert server.end(signal.SIGINT) == 0


def test_a_lighthouse_without_state_waits_before_the_first_quorum(tmp_path: Path, job: Make) -> None:
    server = Server(tmp_path)
    peers = job("new", server.url)
    first = peers.ask_first("a")  # b takes a moment to reconnect
    assert members(peers.ask("b").result()) == members(first.result()) == ["a", "b"]
    assert server.end() == 0


def _beats(job: Members, name: str) -> bool:
    try:
        job.client.heartbeat(name, 1.0)
    except LighthouseError:
        return False
    return True


# Malformed and abusive clients ---------------------------------------------------------------------


def memory_mb(server: Server) -> float:
    """Return the lighthouse's resident memory."""
    return float(page(server, "/metrics").split("\nprocess_resident_memory_bytes ")[1].split()[0]) / 2**20


def test_malformed_traffic_uses_bounded_memory_and_does_not_disturb_members(server: Server, job: Make) -> None:
    peers = job("undisturbed")
    quorum = peers.meet("a", "b")
    before = memory_mb(server)
    address = server.url.removeprefix("http://").split(":")
    draw = random.Random(0)
    valid = HELLO + request(messages.QUORUM, messages.QuorumRequest(requester={"replica_id": "x"}).SerializeToString())
    part = frame(DATA, 0, 1, bytes(16384))
    with contextlib.ExitStack() as stack:

        def connect(data: bytes) -> socket.socket:
            sock = stack.enter_context(socket.create_connection((address[0], int(address[1])), 30))
            with contextlib.suppress(ConnectionError):  # the server has closed the connection
                sock.sendall(data)
            return sock

        for number in range(1000):
            connect(HELLO if number % 2 else b"")
        for _ in range(300):
            data = bytearray(valid)
            for _ in range(draw.randrange(1, 6)):
                data[draw.randrange(len(data))] = draw.randrange(256)
            connect(bytes(data[: draw.randrange(len(data) + 1)]))
            connect(HELLO + draw.randbytes(200))
        for _ in range(50):  # bodies that never end: 150 MB
            connect(HELLO + request(messages.QUORUM, b"", end=0) + part * 190)
        assert peers.meet("a", "b").quorum_id == quorum.quorum_id, "no member was lost"
        assert memory_mb(server) - before < 150
    assert peers.meet("a", "b").quorum_id == quorum.quorum_id


@pytest.mark.timing  # the first request must arrive within 1 s of the lighthouse's start
def test_each_launcher_gets_its_own_replica_ids(tmp_path: Path, job: Make) -> None:
    """This also holds after a restart of the lighthouse, with or without its state file."""

    def numbers(server: Server, *launches: str, previous: int = -1) -> list[int]:
        client = LighthouseClient(server.url, "job")
        with ThreadPoolExecutor(8) as pool:
            return [*pool.map(lambda launch: client.reserve_ids(launch, previous, timeout_s=5.0), launches)]

    quick = "--heartbeat-timeout-ms=1000"
    server = Server(tmp_path, quick)
    listening = "the lighthouse has just started and is discovering live members"
    with pytest.raises(LighthouseError, match=listening):
        numbers(server, "a")
    assert numbers(server, "a", previous=0) == [0], "it keeps its earlier block"
    names = [f"launch {n}" for n in range(8)]

    def answered(server: Server, *launches: str) -> list[int]:
        with contextlib.suppress(LighthouseError):
            return numbers(server, *launches)
        return []

    eventually(lambda: bool(answered(server, "a", *names)))
    first = numbers(server, "a", *names)
    assert sorted(first) == [REPLICA_IDS_PER_LAUNCHER * n for n in range(9)]
    eventually(lambda: all(name.encode() in (tmp_path / "state.db-wal").read_bytes() for name in names))
    server.end(signal.SIGKILL)
    again = Server(tmp_path, quick)
    assert numbers(again, "a", *names) == first
    again.end()
    again.state.unlink()
    forgetful = Server(tmp_path, quick)
    assert numbers(forgetful, "a", previous=300) == [300]
    living = job("job", forgetful.url)
    living.beating.add("g812:life")
    eventually(lambda: bool(answered(forgetful, "b")))
    assert numbers(forgetful, "b", "c") == [900, 1000]
    assert numbers(forgetful, "d", previous=300) == [1100]
    forgetful.end()


def test_torchfts_default_address_also_accepts_ipv4(tmp_path: Path, job: Make) -> None:
    server = Server(tmp_path, bind="[::]:0")
    assert any(
        "without TLS, anyone who can read this network's traffic can join any job" in line for line in server.output
    )
    peers, lost = (job("any", server.url.replace("[::]", "127.0.0.1")) for _ in range(2))
    peers.meet("a", "b")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        lost.attend("b", f"127.0.0.1:{listener.getsockname()[1]}")
        listener.accept()[0].close()  # the lighthouse has probed the port
        page(server, "/")  # and has recorded the result
    lost.client.close()
    eventually(lambda: "nothing listens on port" in page(server, "/"))
    assert server.end() == 0


def test_tls_with_a_required_token(tmp_path: Path, job: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ours", "other"):
        words = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={name} "
        words += f"-addext subjectAltName=IP:127.0.0.1 -keyout {tmp_path}/{name}.key -out {tmp_path}/{name}.pem"
        subprocess.run(words.split(), check=True, capture_output=True)
    tls = ("--tls-cert", f"{tmp_path}/ours.pem", "--tls-key", f"{tmp_path}/ours.key")
    server = Server(tmp_path, "--require-token", *tls)
    assert server.url.startswith("https://")
    monkeypatch.setenv("OUTLAST_LIGHTHOUSE_CA", f"{tmp_path}/ours.pem")
    job("tls", server.url).meet("a", "b")
    with pytest.raises(LighthouseError, match="set OUTLAST_TOKEN"):
        job("", server.url).client.heartbeat("a", 5.0)

    def refusal(token: str, url: str, ca: str = "ours.pem") -> str:
        monkeypatch.setenv("OUTLAST_LIGHTHOUSE_CA", f"{tmp_path}/{ca}")
        with pytest.raises(ConfigError) as refused:
            LighthouseClient(url, token).check(5.0)
        return str(refused.value)

    LighthouseClient(server.url, "tls").check(5.0)
    assert "set OUTLAST_TOKEN" in refusal("", server.url)
    assert "set OUTLAST_LIGHTHOUSE_CA" in refusal("tls", server.url, "other.pem")
    assert "no certificate found" in refusal("tls", server.url, "ours.key")
    assert "doesn't match this address" in refusal("tls", server.url.replace("127.0.0.1", "localhost"))
    assert "isn't a lighthouse" in refusal("tls", server.page)
    assert server.end() == 0


# torchft -------------------------------------------------------------------------------------------


MANAGER = """
import sys, time
from datetime import timedelta
from torchft.coordination import ManagerClient, ManagerServer
name, url, soon = sys.argv[1], sys.argv[2], timedelta(seconds=30)
server = ManagerServer(name, url, "127.0.0.1", "127.0.0.1:0", "store", 1, timedelta(seconds=0.1), soon, 0)
client = ManagerClient(server.address(), soon)
for step in range(10**5):
    time.sleep(0.01)
    quorum = client._quorum(0, step, "", False, timeout=soon, commit_failures=0, init_sync=True)
    print(quorum.quorum_id, *quorum.replica_ids, flush=True)
"""


def test_torchft_managers_continue_when_one_is_killed(server: Server, tmp_path: Path) -> None:
    """Uses the server and client on which torchft's `Manager` is built."""
    pytest.importorskip("torchft.coordination")
    (tmp_path / "manager.py").write_text(MANAGER)
    outs = [tmp_path / name for name in ("m0", "m1")]
    managers = [Forked([f"{tmp_path}/manager.py", o.name, server.url], o, None, os.environ) for o in outs]

    def quorum() -> list[str]:
        """Return the last quorum that m0 was in."""
        lines = [line.split() for line in outs[0].read_text().splitlines()[:-1]]
        return next((words for words in reversed(lines) if words[1:2] == ["m0"]), [])

    try:
        eventually(lambda: quorum()[1:] == ["m0", "m1"])
        together = quorum()
        managers[1].kill()
        eventually(lambda: quorum()[1:] == ["m0"])
        assert int(quorum()[0]) > int(together[0])
    finally:
        for manager in managers:
            manager.kill()
