"""A swap with another process fails at once if that process, or any connection to it, is lost in mid-message."""

import os
import signal
import threading
from contextlib import closing
from pathlib import Path

import pytest
from listeners import TIMEOUTS, connect_all, connected, open_network, peer_process, treat_loopback_as_a_network
from runs import eventually

from outlast.core.network import tcp_info
from outlast.core.network.connections import shut_down
from outlast.core.replication.transport.cross_group import CrossGroupTransport
from outlast.core.replication.transport.errors import TransportError
from outlast.utils.processes.process_state import is_stopped
from tests.unit.core.replication.transport.test_connections import STRIPE, begin_swap, outgoing


def stop_during_swap(transport: CrossGroupTransport) -> None:
    begin_swap(transport, 8 * STRIPE)()
    begin_swap(transport, 1 << 27)
    os.kill(os.getpid(), signal.SIGSTOP)


@pytest.mark.parametrize(("fault", "is_remote"), [("cut", True), ("kill", True), ("interrupt", True), ("kill", False)])
def test_a_swap_fails_with_any_of_its_connections(
    fault: str, is_remote: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.core.replication.transport.packing.should_pack", lambda *_: False)  # it sends zeros
    if is_remote:
        treat_loopback_as_a_network(monkeypatch)
    with closing(open_network()) as network, closing(CrossGroupTransport(network, TIMEOUTS)) as transport:
        with peer_process(network, stop_during_swap, tmp_path, is_remote) as (peer, members):
            transport.connect("first", 0, members)
            begin_swap(transport, 8 * STRIPE)()
            connections = outgoing(transport)
            assert len(connections) == (8 if is_remote else 1)
            eventually(lambda: is_stopped(peer.pid), "the peer has started its swap")
            wait = begin_swap(transport, 1 << 27)
            eventually(lambda: all(tcp_info._read(each, "<I", 144)[0] for each in connections), "all have unsent data")
            {"cut": lambda: shut_down(connections[-1]), "kill": peer.kill, "interrupt": transport.interrupt}[fault]()
            with pytest.raises(TransportError, match="was aborted" if fault == "interrupt" else "was closed"):
                wait()
            eventually(lambda: all(each.fileno() == -1 for each in connections), "all are closed")


def test_threads_and_connections_end_with_their_process_group() -> None:
    before = set(threading.enumerate())
    with connected(3) as transports:
        first = [each for transport in transports for each in outgoing(transport)]
        for attempt in range(3):
            connect_all(transports, str(attempt))
            for wait in [begin_swap(transport, 8) for transport in transports]:
                wait()
        eventually(lambda: all(each.fileno() == -1 for each in first), "the first connections are closed")
    eventually(lambda: set(threading.enumerate()) <= before, "all threads have ended")


def test_peers_that_are_sending_are_known_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both have the same address, as they would behind NAT."""
    treat_loopback_as_a_network(monkeypatch)
    with connected(3) as (own, sender, _):
        eventually(lambda: begin_swap(sender, 8) and own.sending(0.3) == ["g1:a"], "only one peer is sending")
