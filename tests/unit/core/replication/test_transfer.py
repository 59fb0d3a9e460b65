"""Fetching a payload from peers' memory is authenticated and atomic, and survives faulty donors.

`test_faults.py` covers real groups that heal while their peers train.
"""

import contextlib
import dataclasses
import http.client
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from listeners import open_network, peer_at
from torch import Tensor

from outlast.core.checkpoint.host_buffer import HostBuffer
from outlast.core.network.keys import JobKey
from outlast.core.replication.transfer.client import (
    ChunkScheduler,
    FetchedPayload,
    TransferError,
    _Download,
    fetch,
)
from outlast.core.replication.transfer.donor_connections import DonorConnection, IdleConnections
from outlast.core.replication.transfer.server import CHUNK, Payload, PayloadServer, _Request, pack
from outlast.core.replication.transfer.snapshot_cache import SnapshotCache, state_name, update_name
from outlast.core.replication.transport.rank_network import Peer

NAME = state_name(7, "0123456789abcdef")


def make_state(seed: int) -> dict[str, Tensor]:
    """Return a state of 26 MB, which has 16 chunks."""
    return {
        "model.w": torch.arange(seed, seed + 6_200_000, dtype=torch.float32).view(-1, 62),
        "model.none": torch.zeros(0, 5),  # an empty shard of a small tensor
        "optimizer.w.step": torch.tensor(float(seed)),
        "optimizer.w.exp_avg": torch.full((300, 1000), float(seed)),
    }


@contextlib.contextmanager
def donor(name: str = "a", seed: int = 1) -> Iterator[PayloadServer]:
    """Serve a state."""
    server = PayloadServer(open_network(name), 30.0)
    server.payloads[NAME] = pack(NAME, make_state(seed), {"step": 7})
    try:
        yield server
    finally:
        server.network.close()


def port_of(server: PayloadServer) -> int:
    return server.network.endpoint.private[1]


def peer_of(server: PayloadServer) -> Peer:
    return peer_at(port_of(server), server.network.name)


def fetch_from(*sources: PayloadServer | Peer, io_s: float = 30.0) -> FetchedPayload:
    donors = [source if isinstance(source, Peer) else peer_of(source) for source in sources]
    return fetch(donors, NAME, io_s=io_s, stall_s=60.0)


def is_state(fetched: FetchedPayload, seed: int = 1) -> bool:
    """Return whether the payload is exactly the state for `seed`."""
    expected = make_state(seed)
    return fetched.tensors.keys() == expected.keys() and all(
        fetched.tensors[name].equal(t) for name, t in expected.items()
    )


def status(server: PayloadServer, path: str) -> int:
    """Return the HTTP status of a GET to the payload server."""
    with contextlib.closing(DonorConnection(peer_of(server), 60.0)) as connection:
        connection.request("GET", path)
        answer = connection.getresponse()
        answer.read()
        return answer.status


def test_the_payload_server_requires_the_key_and_the_right_rank() -> None:
    with donor() as server:
        for what in ("manifest", "0", "15", "16", "x", ""):
            assert status(server, f"/{NAME}/{what}") == (200 if what in ("manifest", "0", "15") else 404)
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port_of(server), timeout=60)) as plain:
            plain.request("GET", f"/{NAME}/0")
            with pytest.raises((ConnectionError, http.client.BadStatusLine)):
                plain.getresponse()
        with pytest.raises(TransferError, match="another OUTLAST_TOKEN") as raised:
            fetch_from(peer_at(port_of(server), "a", JobKey(b"other")))
        assert raised.value.unreachable["a"].startswith(f"127.0.0.1:{port_of(server)} ")
        with pytest.raises(TransferError):
            fetch_from(dataclasses.replace(peer_of(server), rank=1))
        fetched = fetch_from(server)
        assert fetched.metadata == {"step": 7} and is_state(fetched)


def test_a_stop_ends_the_wait_for_a_payload_that_is_missing() -> None:
    def stop() -> None:
        raise TransferError("this group was asked to stop")

    with donor() as server, pytest.raises(TransferError, match=r"^this group was asked to stop$"):
        fetch([peer_of(server)], update_name(8, "a"), io_s=3600.0, stall_s=3600.0, progress=stop)


def test_a_request_is_held_until_its_payload_is_published(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("client", "server"):
        monkeypatch.setattr(f"outlast.core.replication.transfer.{module}.MAX_HOLD_S", 3600.0)
    statuses, respond = list[int](), _Request.respond

    def record(request: _Request, status: int, *args: Any) -> None:
        if request.server is server:  # an earlier test's may still be held
            statuses.append(status)
        respond(request, status, *args)

    with donor() as server:
        monkeypatch.setattr(_Request, "respond", record)
        update, created_at = pack("update", {"gradient": torch.ones(4)}, {}), server.last_request_at

        def publish_once_requested() -> None:
            if server.last_request_at > created_at:
                server.publish(update)

        fetch([peer_of(server)], "update", io_s=3600.0, stall_s=3600.0, progress=publish_once_requested)
    assert set(statuses) == {200}


@pytest.mark.parametrize(("is_remote", "expected"), [(True, 8), (False, 2)])
def test_an_update_uses_all_connections_and_the_next_one_reuses_them(
    is_remote: bool, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.core.replication.transfer.client.is_local", lambda sock: not is_remote)
    monkeypatch.setattr("outlast.core.replication.transfer.client.is_nearby", lambda sock: not is_remote)
    together, respond = threading.Barrier(expected, timeout=60), _Request.respond
    callers, paths = set[tuple[str, int]](), list[str]()

    def respond_together(request: _Request, *args: Any) -> None:
        if request.server is server:
            callers.add(request.client_address)
            paths.append(request.path)
            if request.path != "/update/manifest":
                together.wait()
        respond(request, *args)

    gradient = torch.arange(1_100_000.0)
    with donor() as server, contextlib.closing(IdleConnections()) as idle:
        monkeypatch.setattr(_Request, "respond", respond_together)
        server.publish(pack("update", {"gradient": gradient}, {}))
        server.payloads["update"].hashes.result()
        for _ in range(2):
            fetched = fetch([peer_of(server)], "update", io_s=60.0, stall_s=60.0, idle=idle)
            assert fetched.tensors["gradient"].equal(gradient)
    assert len(callers) == expected and paths.count("/update/manifest") == 2


def with_body(genuine: Payload, body: memoryview) -> Payload:
    """Return a payload with another body, but the genuine one's hashes."""
    payload = dataclasses.replace(genuine, body=body)
    vars(payload)["hashes"] = genuine.hashes
    return payload


def test_large_metadata_arrives_in_verified_chunks_with_its_own_donors_tensors() -> None:
    with donor() as one, donor("b", seed=3) as other:
        logs = {seed: {"log": str(seed) * (CHUNK + seed), "seed": seed} for seed in (1, 3)}
        for server, seed in ((one, 1), (other, 3)):
            server.payloads[NAME] = dataclasses.replace(server.payloads[NAME], metadata=logs[seed])
            assert len(server.payloads[NAME].manifest) < 2000
        fetched = fetch_from(one, other)
        assert fetched.metadata in logs.values() and is_state(fetched, fetched.metadata["seed"])
        assert sum(fetched.donors.values()) >= fetched.num_bytes > 4 * CHUNK

        payload = one.payloads[NAME]
        large = payload.large_metadata
        assert large
        vars(payload)["large_metadata"] = with_body(large, memoryview(bytes(len(large.body))))
        with pytest.raises(TransferError, match="is corrupt"):
            fetch_from(one)
        for text in (b"[]", b"{", b"\xff", b"[" * 100_000):
            vars(payload)["large_metadata"] = pack(large.name, {"json": torch.tensor([*text], dtype=torch.uint8)}, {})
            with pytest.raises(TransferError, match="malformed metadata"):
                fetch_from(one)


def test_a_complete_download_stays_complete() -> None:
    """Even if a connection to its donor then fails, and another donor offers a different state."""
    download = _Download(NAME, 30.0, 30.0, 60.0, lambda: None, IdleConnections())
    with donor() as one, donor("b", seed=3) as other, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        for peer in (peer_of(one), peer_at(refusing.getsockname()[1], "a"), peer_of(other)):
            download.read(peer)
        assert is_state(download.run([], lambda _: False))


# Chunk scheduling, with a simulated clock ----------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Sender:
    """A simulated donor: seconds per chunk, chunks until it dies, chunks that it corrupts, and its hashes."""

    pace: float
    dies_after: int
    lies: frozenset[int]
    hashes: tuple[str, ...]


@st.composite
def senders(draw: st.DrawFn) -> dict[str, Sender]:
    """Draw one reliable donor among arbitrary others."""
    chunks = draw(st.integers(1, 8))
    same = ("same",) * chunks
    odd = tuple(draw(st.sampled_from(["same", "other"])) for _ in range(chunks))
    good = Sender(draw(st.sampled_from([0.1, 1.0, 5.0])), 1000, frozenset(), draw(st.sampled_from([same, odd])))
    some = st.builds(
        Sender,
        st.sampled_from([0.1, 1.0, 30.0, 1e6]),
        st.sampled_from([0, 1, 3, 1000]),
        st.frozensets(st.integers(0, chunks - 1), max_size=2),
        st.sampled_from([same, odd]),
    )
    others = draw(st.lists(some, max_size=4))
    place = draw(st.integers(0, len(others)))
    return {str(i): sender for i, sender in enumerate([*others[:place], good, *others[place:]])} | {"good": good}


SILENCE_S = 40.0
"""The timeout after which a silent connection is dropped."""


def simulate(donors_by_name: dict[str, Sender]) -> tuple[ChunkScheduler, float, int]:
    """Simulate a download, and return the scheduler, the duration and the number of chunks sent."""
    scheduler, now, sent = ChunkScheduler(), 0.0, 0
    scheduler.offers |= {name: sender.hashes for name, sender in donors_by_name.items()}
    in_flight: dict[str, tuple[float, int]] = {}
    count = dict.fromkeys(donors_by_name, 0)
    while not scheduler.is_complete:
        assert scheduler.offers, "no donor is left"
        for name, sender in donors_by_name.items():
            if name in in_flight or name not in scheduler.offers or (chunk := scheduler.next(name, now)) is None:
                continue
            assert sender.hashes[chunk] == scheduler.wanted[chunk] != scheduler.received.get(chunk)
            in_flight[name] = (now + min(sender.pace, SILENCE_S), chunk)
        now = min([now + 0.1, *(end for end, _ in in_flight.values())])
        for name, (end, chunk) in list(in_flight.items()):
            if end > now:
                continue
            del in_flight[name]
            count[name] += 1
            sent += 1
            if (
                chunk in donors_by_name[name].lies
                or count[name] > donors_by_name[name].dies_after
                or donors_by_name[name].pace > SILENCE_S
            ):
                scheduler.remove_donor(name)
            else:
                scheduler.on_received(name, chunk, donors_by_name[name].hashes[chunk], now)
    return scheduler, now, sent


@given(senders())
def test_one_good_donor_suffices_and_bad_ones_barely_delay_it(donors_by_name: dict[str, Sender]) -> None:
    scheduler, took, _ = simulate(donors_by_name)
    good = donors_by_name["good"]
    assert scheduler.received == dict(enumerate(scheduler.wanted))
    assert scheduler.wanted in [donors_by_name[name].hashes for name in scheduler.offers]
    if all(sender.hashes == good.hashes for sender in donors_by_name.values()):
        # Alone it needs one pace per chunk. It takes over a slow donor's chunk after two.
        assert took <= (len(good.hashes) + 4) * max(good.pace, 0.25) + 1


def test_a_closing_donor_and_a_client_waiting_for_a_missing_state_do_not_deadlock() -> None:
    """The donor finished before it learned of the client, whose retries must not keep it open."""
    server = PayloadServer(open_network(), 1000.0)
    closing = threading.Thread(target=server.drain, args=(1000.0, 0.2))
    closing.start()
    with pytest.raises(TransferError, match="has finished"):
        fetch([peer_of(server)], NAME, io_s=1000.0, stall_s=1000.0)
    closing.join(60.0)
    assert not closing.is_alive()
    server.network.close()


def test_a_joiner_does_not_wait_for_an_update_that_the_donor_has_evicted() -> None:
    with donor() as server:
        cache = SnapshotCache(server, HostBuffer(torch.device("cpu")), 30.0, HostBuffer(torch.device("cpu")))
        for step in range(2):
            cache.stage({"gradient": torch.ones(4)})
            cache.add_update(step, "a", {})
        assert fetch([peer_of(server)], update_name(1, "a"), io_s=30.0, stall_s=30.0).num_bytes == 16
        with pytest.raises(TransferError, match="no longer keeps that update"):
            fetch([peer_of(server)], update_name(0, "a"), io_s=30.0, stall_s=30.0)


def test_equal_donors_share_the_work() -> None:
    same = Sender(1.0, 1000, frozenset(), ("same",) * 12)
    for count in (1, 2, 3, 4):
        _, took, sent = simulate({str(i): same for i in range(count)})
        assert took == pytest.approx(12 / count) and sent == 12
