"""Failure detection: silent, hung and dead groups are detected, and slow ones aren't mistaken for them."""

import math
import os
import re
import signal
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from forked import Forked, start_function
from runs import BaseLaunch, Launch, eventually, groups_of
from torch import Tensor
from torch._C._distributed_c10d import TCPStore

from outlast.config.timeouts import Timeouts
from outlast.gradients.accumulator import Wait
from outlast.replication.lighthouse.heartbeat import LATE, STOPPED, watchdog_action
from outlast.replication.transport.cross_group import CrossGroupTransport, TransportError
from outlast.replication.transport.process_groups import Nccl
from outlast.trainer.config import FaultTolerance
from outlast.utils.sockets import TrafficCounter, listen, serve_store

TIMEOUTS = Timeouts.from_config(FaultTolerance(detection=5))


@pytest.mark.parametrize(
    ("state", "late_s", "stuck_s", "away", "action", "reason"),
    [
        ("R", 0.0, 10.0, "", "beat", ""),
        ("S", 0.0, math.inf, "", "beat", ""),
        ("D", 0.0, 0.0, "", "beat", ""),
        ("S", 0.0, 10.0, "healing", "silent", "healing"),
        ("S", 0.1, 10.0, "", "silent", LATE),
        ("S", 0.1, 10.0, "healing", "silent", LATE),
        ("S", 10.1, 10.0, "", "kill", "the training process is stuck: it made no progress for 10 s more than expected"),
        ("S", 1e9, math.inf, "", "silent", LATE),
        ("T", 0.0, 10.0, "", "silent", STOPPED),
        ("t", 1e9, 10.0, "", "silent", STOPPED),  # a debugger may hold it indefinitely
    ],
)
def test_watchdog_action(state: str, late_s: float, stuck_s: float, away: str, action: str, reason: str) -> None:
    assert watchdog_action(state, late_s, stuck_s, away) == (action, reason)


def test_a_death_during_the_rendezvous_does_not_block_the_others() -> None:
    """Gloo keeps waiting for the dead member to connect, so the notification of its death must interrupt the wait."""
    store, finished = serve_store(listen("127.0.0.1")), threading.Event()
    # Without the interrupt, these timeouts would make it wait for 20 minutes.
    transport = CrossGroupTransport("g0:a", Timeouts.from_config(FaultTolerance(detection=300)))

    def notify() -> None:
        while not finished.wait(0.05):
            transport.interrupt(gone=True)

    notifier = threading.Thread(target=notify)
    notifier.start()
    with pytest.raises(TransportError, match="left during the rendezvous"):
        transport.connect(f"127.0.0.1:{store.port}", "first", 0, 2, set())
    finished.set()
    notifier.join()
    with pytest.raises(TransportError, match="g1: killed"):  # it died before the rendezvous
        transport.connect(f"127.0.0.1:{store.port}", "second", 0, 2, set(), lambda: "g1: killed")
    transport.cancel()


def test_a_death_in_the_middle_of_a_message_does_not_block_the_others() -> None:
    """Gloo doesn't notify a member that has sent part of a message."""
    store = serve_store(listen("127.0.0.1"))
    address = f"127.0.0.1:{store.port}"
    peer = start_function(stop_during_swap, address)
    transport, traffic = CrossGroupTransport("g0:a", TIMEOUTS), TrafficCounter()
    eventually(lambda: store.check(["here"]), "the peer is ready")
    transport.connect(address, "first", 0, 2, set())
    before = traffic.total()[0]
    wait, stat = begin_swap(transport), Path(f"/proc/{peer.pid}/stat")
    eventually(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", "the peer has started its swap")
    eventually(lambda: traffic.total()[0] - before > 1 << 14, "part of the message is sent")
    peer.kill()
    with pytest.raises(TransportError, match="was closed"):
        wait()
    transport.cancel()


class StuckNccl(Nccl):
    """Mimics NCCL after a member dies: pending operations complete only on abort, and without an error."""

    def _make(self, store: object, rank: int, size: int) -> Any:
        finished = threading.Event()
        works = (SimpleNamespace(wait=wait) for wait in (lambda limit: True, lambda limit: finished.wait()))
        return SimpleNamespace(
            eager_connect_single_device=lambda device: None, alltoall_base=lambda *_: next(works), abort=finished.set
        )


def nccl_transport_and_peer() -> tuple[CrossGroupTransport, TCPStore, Forked]:
    """Return an unconnected NCCL transport, the store, and a peer process that waits for the rendezvous."""
    store = serve_store(listen("127.0.0.1"))
    address = f"127.0.0.1:{store.port}"
    peer = start_function(connect_and_block, address)
    eventually(lambda: store.check(["here"]), "the peer is ready")
    return CrossGroupTransport("g0:a", TIMEOUTS, "nccl"), store, peer


def test_a_death_while_nccl_connects_does_not_block_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """NCCL connects in its first collective. Until it has connected, neither that call nor an abort returns."""
    transport, store, peer = nccl_transport_and_peer()
    given_up, aborted = threading.Event(), threading.Event()

    def send(*_: object) -> None:
        peer.kill()
        given_up.wait()
        raise RuntimeError("timed out")

    def abort() -> None:
        given_up.wait()
        aborted.set()

    backend = SimpleNamespace(eager_connect_single_device=lambda device: None, alltoall_base=send, abort=abort)
    monkeypatch.setattr(Nccl, "_make", lambda *_: backend)
    with pytest.raises(TransportError, match="was closed"):
        transport.connect(f"127.0.0.1:{store.port}", "first", 0, 2, set())
    transport.cancel()
    given_up.set()
    eventually(aborted.is_set, "the abandoned communicator is aborted")


def test_a_death_during_an_nccl_collective_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """NCCL alone would wait forever; the Gloo connections reveal the death."""
    monkeypatch.setattr("outlast.replication.transport.cross_group.Nccl", StuckNccl)
    transport, store, peer = nccl_transport_and_peer()
    transport.connect(f"127.0.0.1:{store.port}", "first", 0, 2, set())
    wait = begin_swap(transport)
    peer.kill()
    with pytest.raises(TransportError, match="was closed"):
        wait()
    transport.cancel()
    with pytest.raises(TransportError, match="was aborted"):  # another thread may be between two chunks
        begin_swap(transport)


def connect_and_block(address: str) -> None:
    """Connect as the peer, then block."""
    host, _, port = address.partition(":")
    TCPStore(host, int(port)).set("here", "")
    transport = CrossGroupTransport("g1:b", TIMEOUTS)
    transport.connect(address, "first", 1, 2, set())
    threading.Event().wait()


class LateCopies:
    """Mimics the asynchronous copies of GPU tensors to host memory, which may finish late."""

    def start_copies(self, tensors: Sequence[Tensor]) -> tuple[list[Tensor], Callable[[], None]]:
        copies = [torch.zeros_like(t) for t in tensors]

        def ready() -> None:
            for copy, t in zip(copies, tensors, strict=True):
                copy.copy_(t)

        return copies, ready

    def buffer_for(self, tensor: Tensor) -> Tensor:
        return torch.empty_like(tensor)


def test_nothing_is_sent_before_its_copy_finishes() -> None:
    store = serve_store(listen("127.0.0.1"))
    transports = [CrossGroupTransport(f"g{rank}:a", TIMEOUTS) for rank in range(2)]
    received = [[torch.zeros(3), torch.zeros(3)] for _ in transports]

    def connect_and_swap(rank: int) -> None:
        transport = transports[rank]
        transport._copies = LateCopies()  # pyright: ignore
        transport.connect(f"127.0.0.1:{store.port}", "first", rank, 2, set())
        transport.swap([torch.full((3,), 1.0 + rank)] * 2, received[rank], 20.0)()

    threads = [threading.Thread(target=connect_and_swap, args=(rank,)) for rank in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert received[0][1].eq(2).all() and received[1][0].eq(1).all()
    for transport in transports:
        transport.cancel()


def stop_during_swap(address: str) -> None:
    """Connect as the peer, start a swap, and stop this process."""
    host, _, port = address.partition(":")
    TCPStore(host, int(port)).set("here", "")
    transport = CrossGroupTransport("g1:b", TIMEOUTS)
    transport.connect(address, "first", 1, 2, set())
    begin_swap(transport)
    os.kill(os.getpid(), signal.SIGSTOP)


def begin_swap(transport: CrossGroupTransport) -> Wait:
    """Start a 64 MB swap with the peer."""
    return transport.swap(
        [torch.zeros(1 << 23, dtype=torch.int64)] * 2, [torch.zeros(1 << 23, dtype=torch.int64)] * 2, 20.0
    )


HANG_TIMING: dict[str, Any] = {"training__min_unit_ms": 80, "fault_tolerance__process_group_timeout_ms": 5000}


@pytest.mark.timing  # g1 counts as hung only while the others advance, so the run can't be held
def test_a_hung_group_is_restarted_while_the_others_train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hung group's other threads keep running."""
    monkeypatch.setenv("STRUCK", str(tmp_path))
    monkeypatch.setenv("MOMENTS", "1:9:microbatch:1e6")
    run = Launch(tmp_path / "run", 3, training__steps=40, **HANG_TIMING)
    run.same_bits(training__steps=40)
    assert_only_the_hung_group_was_restarted(run)


def assert_only_the_hung_group_was_restarted(run: BaseLaunch) -> None:
    """Check a finished run of three groups, in which g1 hung in step 9."""
    events = run.events()
    commits = [e for e in events if e["kind"] == "commit"]
    (died,) = (e for e in events if e["kind"] == "died" and e["code"])
    assert (died["group"], died["code"]) == (1, -signal.SIGKILL)
    assert re.search(
        r"\[g1\] outlast: watchdog: a microbatch has run for .* took over its work, so .* killed as hung", run.output()
    )
    causes = {e["cause"] for e in events if e["kind"] == "retry" and e["step"] == 9 and e["group"] != 1}
    assert f"g1: {LATE}" in causes
    alone = [e for e in commits if groups_of(e) == {0, 2}]
    assert alone[0]["step"] == 9 and alone[0]["t"] < died["t"], "the others continued before it was killed"
    assert any(e["group"] == 1 and e["t"] > died["t"] for e in commits), "it rejoined"
