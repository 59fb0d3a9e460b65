"""On a fast link, a swap delivers its messages intact over several connections, and fails if any of them does."""

import os
import signal
from pathlib import Path

import pytest
from forked import start_function
from runs import eventually
from torch._C._distributed_c10d import TCPStore

from outlast.replication.transport.cross_group import CrossGroupTransport, TransportError
from outlast.replication.transport.process_groups import MIN_PIECE_BYTES as PIECE
from outlast.utils import sockets
from outlast.utils.sockets import _tcp_info, listen, serve_store, shut_down
from tests.unit.replication.transport.test_connections import TIMEOUTS, begin_swap
from tests.unit.replication.transport.test_connections import on_loopback as on_loopback


def stop_during_swap(port: int) -> None:
    """Connect as the peer, complete a swap, start another, and stop this process."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    TCPStore("127.0.0.1", port).set("here", "")
    transport = CrossGroupTransport("g1:b", TIMEOUTS)
    transport.connect(f"127.0.0.1:{port}", "first", 1, 2, set())
    begin_swap(transport, 8 * PIECE)()
    begin_swap(transport, 1 << 27)
    os.kill(os.getpid(), signal.SIGSTOP)


@pytest.mark.parametrize("fault", ["cut", "kill", "interrupt"])
def test_a_swap_fails_with_any_of_its_connections(fault: str) -> None:
    store = serve_store(listen("127.0.0.1"))
    peer = start_function(stop_during_swap, store.port)
    try:
        transport, stat = CrossGroupTransport("g0:a", TIMEOUTS), Path(f"/proc/{peer.pid}/stat")
        eventually(lambda: store.check(["here"]), "the peer is ready")
        transport.connect(f"127.0.0.1:{store.port}", "first", 0, 2, set())
        begin_swap(transport, 8 * PIECE)()
        connections = dict(transport._sockets)
        assert len(connections) == 8
        eventually(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", "the peer has started its swap")
        wait = begin_swap(transport, 1 << 27)
        eventually(lambda: all(_tcp_info(fd, "<I", 144)[0] for fd in connections), "all have unsent data")
        faults = {"cut": lambda: shut_down(dict([connections.popitem()])), "kill": peer.kill}
        faults.get(fault, transport.interrupt)()
        with pytest.raises(TransportError):
            wait()
        transport.cancel()
        assert not sockets.any_open(connections)
    finally:
        peer.kill()
