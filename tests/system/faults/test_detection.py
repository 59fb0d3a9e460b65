"""Failure detection: silent, hung and dead groups are detected, and slow ones aren't mistaken for them."""

import math
import re
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from forked import Forked
from listeners import TIMEOUTS, address_at, address_of, connected, open_network, peer_process
from runs import BaseLaunch, Launch, eventually, groups_of
from torch import Tensor

from outlast.config.timeouts import Timeouts
from outlast.core.gradients.exchange.interface import Wait
from outlast.core.replication.lighthouse.heartbeat import watchdog_action
from outlast.core.replication.lighthouse.messages import LATE, STOPPED
from outlast.core.replication.transport.cross_group import CrossGroupTransport, TransportError
from outlast.core.replication.transport.process_groups import Nccl
from outlast.trainer.config import FaultTolerance
from outlast.utils.host.sockets import listen, serve_store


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
    """The dead member's host is silent, so the notification of its death must interrupt the wait."""
    network, silent, finished = open_network(), listen("127.0.0.1"), threading.Event()
    members = {"g0:a": address_of(network), "g1:b": address_at(silent)}
    # Without the interrupt, these timeouts would make it wait for 20 minutes.
    transport = CrossGroupTransport(network, Timeouts.from_config(FaultTolerance(detection=300)))

    def notify() -> None:
        while not finished.wait(0.05):
            transport.interrupt(gone=True)

    notifier = threading.Thread(target=notify)
    notifier.start()
    with pytest.raises(TransportError, match="left during the rendezvous"):
        transport.connect("first", 0, members)
    finished.set()
    notifier.join()
    with pytest.raises(TransportError, match="g1: killed"):  # it died before the rendezvous
        transport.connect("second", 0, members, missing=lambda: "g1: killed")
    silent.close()
    network.close()


class StuckNccl(Nccl):
    """Mimics NCCL after a member dies: pending operations complete only on abort, and without an error."""

    def _make(self, store: object, rank: int, size: int) -> Any:
        finished = threading.Event()
        works = (SimpleNamespace(wait=wait) for wait in (lambda limit: True, lambda limit: finished.wait()))
        return SimpleNamespace(
            eager_connect_single_device=lambda device: None, alltoall_base=lambda *_: next(works), abort=finished.set
        )


@pytest.fixture
def nccl(tmp_path: Path) -> Iterator[tuple[CrossGroupTransport, Callable[[], None], Forked]]:
    """An NCCL transport, the function that connects it, and a peer process that waits for the rendezvous."""
    store = serve_store(listen("127.0.0.1"))
    with closing(open_network()) as network:
        transport = CrossGroupTransport(network, TIMEOUTS, "nccl")
        with peer_process(network, block, tmp_path) as (peer, members):
            yield transport, partial(transport.connect, "first", 0, members, f"127.0.0.1:{store.port}"), peer


def test_a_death_while_nccl_connects_does_not_block_the_others(nccl: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """NCCL connects in its first collective. Until it has connected, neither that call nor an abort returns."""
    transport, connect, peer = nccl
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
        connect()
    transport.cancel()
    given_up.set()
    eventually(aborted.is_set, "the abandoned communicator is aborted")


def test_a_death_during_an_nccl_collective_is_detected(nccl: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """NCCL alone would wait forever; the TCP connections reveal the death."""
    monkeypatch.setattr("outlast.core.replication.transport.cross_group.Nccl", StuckNccl)
    transport, connect, peer = nccl
    connect()
    wait = begin_swap(transport)
    peer.kill()
    with pytest.raises(TransportError, match="was closed"):
        wait()
    transport.cancel()
    with pytest.raises(TransportError, match="was aborted"):  # another thread may be between two chunks
        begin_swap(transport)


def block(transport: CrossGroupTransport) -> None:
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
    received, waits = torch.zeros(2, 2, 3), []
    with connected(2) as transports:
        for rank, transport in enumerate(transports):
            transport._copies = LateCopies()  # pyright: ignore
            waits.append(transport.swap([torch.full((3,), 1.0 + rank)] * 2, list(received[rank]), 20.0))
        for wait in waits:
            wait()
    assert received[0][1].eq(2).all() and received[1][0].eq(1).all()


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
