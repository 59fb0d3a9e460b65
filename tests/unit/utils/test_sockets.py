"""Inspecting sockets by descriptor, and listening on given ports."""

import fcntl
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from outlast.errors import ConfigError
from outlast.utils import sockets

INSPECTIONS: dict[str, Callable[[dict[int, str]], object]] = {
    "has_peer": lambda found: [sockets.has_peer(fd, set()) for fd in found],
    "shut_down": sockets.shut_down,
    "hosts_sending_data": lambda found: sockets.hosts_sending_data(found, 1.0),
    "count_unanswered": lambda found: sockets.count_unanswered(found, 1.0),
    "delivery_rate": sockets.delivery_rate,
}


@pytest.mark.parametrize("name", INSPECTIONS)
def test_a_file_that_took_a_closed_sockets_descriptor_is_unlocked_when_closed(tmp_path: Path, name: str) -> None:
    with socket.socket() as closed, (tmp_path / "lock").open("w") as file:
        snapshot = {closed.fileno(): sockets.open_sockets()[closed.fileno()]}
        fcntl.flock(file, fcntl.LOCK_EX)
        os.dup2(file.fileno(), closed.fileno())
        INSPECTIONS[name](snapshot)
    with (tmp_path / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_listen_skips_ports_in_use_and_names_the_setting_if_none_is_free() -> None:
    with sockets.listen("127.0.0.1") as used:
        with sockets.listen("127.0.0.1") as released:
            ports = [used.getsockname()[1], released.getsockname()[1]]
        with sockets.listen("127.0.0.1", ports) as found, pytest.raises(ConfigError, match="port_range"):
            assert found.getsockname()[1] == ports[1]
            sockets.listen("127.0.0.1", ports)


def test_shut_down_ends_a_connection_but_spares_a_socket_that_reused_a_descriptor() -> None:
    (first, first_peer), (second, second_peer) = socket.socketpair(), socket.socketpair()
    with first, first_peer, second, second_peer:
        before = sockets.open_sockets()
        sockets.shut_down({first.fileno(): before[first.fileno()], second.fileno(): "socket:[0]"})
        second.sendall(b"open")
        assert (first_peer.recv(4), second_peer.recv(4)) == (b"", b"open")
        assert sockets.open_sockets().keys() == before.keys()


def test_a_connection_has_a_delivery_rate_only_once_it_has_carried_data() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        found = {client.fileno(): sockets.open_sockets()[client.fileno()]}
        with server.accept()[0] as peer:

            def exchange() -> None:
                for sender, receiver in ((client, peer), (peer, client)):  # the reply carries the acknowledgement
                    sender.sendall(bytes(1024))
                    receiver.recv(1024, socket.MSG_WAITALL)

            exchange()
            assert sockets.delivery_rate(found) == 0
            for _ in range(100):
                exchange()
            assert sockets.delivery_rate(found) > 0
