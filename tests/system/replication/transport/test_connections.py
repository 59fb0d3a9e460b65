"""On a fast link, a swap delivers its messages intact over several connections, and fails if any of them does."""

import socket

import pytest
import torch
from runs import eventually

from outlast.replication.transport.cross_group import TransportError
from outlast.replication.transport.process_groups import MIN_PIECE_BYTES as PIECE
from outlast.utils import sockets
from outlast.utils.sockets import listen
from tests.unit.replication.transport.test_connections import FAST, NEVER_S, SLOW, connected, noise
from tests.unit.replication.transport.test_connections import on_loopback as on_loopback


@pytest.mark.parametrize(("receiver_rate", "room"), [(SLOW, 4 * PIECE), (FAST, 4 * PIECE + 64)])
def test_pieces_never_land_in_a_buffer_that_is_split_differently(receiver_rate: int, room: int) -> None:
    with connected(2) as (sender, receiver):
        sender.adapt_to([FAST])
        receiver.adapt_to([receiver_rate])
        nothing, buffer = torch.zeros(0, dtype=torch.uint8), torch.zeros(room, dtype=torch.uint8)
        sender.swap([noise(4 * PIECE, 0)] * 2, [nothing] * 2, NEVER_S)
        with pytest.raises(TransportError):
            receiver.swap([nothing] * 2, [buffer] * 2, 0.3)()
        assert not buffer.any()


def test_a_peer_is_sending_if_any_of_its_connections_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """Four connections lead to one host, and one has recent data."""
    monkeypatch.setattr(sockets, "is_loopback", lambda host: False)
    with listen("127.0.0.1") as server:
        pairs = [(socket.create_connection(server.getsockname()), server.accept()[0]) for _ in range(4)]
    own = {near.fileno(): "" for near, _ in pairs}
    eventually(lambda: not sockets.hosts_sending_data(own, 0.3, per_peer=4), "all are silent")

    def is_sending(per_peer: int) -> bool:
        pairs[0][1].send(b"x")
        return bool(sockets.hosts_sending_data(own, 0.3, per_peer))

    eventually(lambda: is_sending(4), "the only peer is sending")
    assert not is_sending(2), "one of two peers is silent"
    for pair in pairs:
        for end in pair:
            end.close()
