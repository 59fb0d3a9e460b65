"""A run isn't disturbed by whatever else connects to its ranks' ports."""

import random
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
from runs import Launch, name_of

from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import PROBE, Dialer
from outlast.core.network.keys import JobKey
from tests.system.core.network.test_listener import WAIT_S, client_hello


def listener_of(run: Launch, group: int) -> tuple[str, int]:
    """Return the address of the only port of a group's process that answers to its name."""
    dialer, found = Dialer(JobKey.from_token(run.job()["token"])), []
    name = name_of(next(event for event in run.events("commit") if event["group"] == group))
    for each in psutil.Process(run.pid_of(group)).net_connections("tcp"):
        if each.status == psutil.CONN_LISTEN:
            with suppress(OSError), dialer.connect(Endpoint(tuple(each.laddr)), name, PROBE, 5.0):
                found.append(tuple(each.laddr))
    (address,) = found
    return address


def test_groups_train_and_heal_beside_idle_slow_and_malformed_connections(tmp_path: Path) -> None:
    run = Launch(tmp_path / "run", 2, held=True, fault_tolerance__detection=5)
    run.wait_commits(0)
    run.wait_commits(1)
    address, hello, rng = listener_of(run, 0), client_hello(), random.Random(0)
    openings = [b"", hello[:7], hello, b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x03\xff\xff", rng.randbytes(1 << 20)]
    with ExitStack() as stack:
        retries = run.events("retry")
        for _ in range(3):
            for opening in openings * 20:
                with suppress(ConnectionError):
                    stack.enter_context(socket.create_connection(address, WAIT_S)).sendall(opening)
            run.wait_step(run.step() + 1)
        assert run.events("retry") == retries
        run.wait_back(1, run.kill(1))
        run.same_bits()
    assert run.events("heal") and "Traceback" not in run.output()
