"""Fetching a payload from peers' memory is authenticated and atomic, and survives faulty donors.

`test_faults.py` covers real groups that heal while their peers train.
"""

import contextlib
import dataclasses
import hashlib
import hmac
import http.client
import math
import pickle
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from outlast.replication.transfer.client import ChunkScheduler, Donor, FetchedPayload, TransferError, _Download, fetch
from outlast.replication.transfer.server import CHUNK, Payload, PayloadServer, pack
from outlast.replication.transfer.snapshot_cache import state_name

TOKEN = "the job's token"
NAME = state_name(7, "0123456789abcdef")


def make_state(seed: int) -> dict[str, Tensor]:
    """Return a state of a little more than three chunks."""
    return {
        "model.w": torch.arange(seed, seed + 6_200_000, dtype=torch.float32).view(-1, 62),
        "model.none": torch.zeros(0, 5),  # an empty shard of a small tensor
        "optimizer.w.step": torch.tensor(float(seed)),
        "optimizer.w.exp_avg": torch.full((300, 1000), float(seed)),
    }


@contextlib.contextmanager
def donor(token: str = TOKEN, seed: int = 1) -> Iterator[PayloadServer]:
    """Serve a state."""
    server = PayloadServer("127.0.0.1", token, 30.0)
    server.payloads[NAME] = pack(NAME, make_state(seed), {"step": 7})
    try:
        yield server
    finally:
        server.close(1.0)


def fetch_from(*addresses: str, token: str = TOKEN, io_s: float = 30.0) -> FetchedPayload:
    """Fetch the state from donors at these addresses, which are named a, b and so on."""
    donors = [Donor(name, address, token) for name, address in zip("abcd", addresses, strict=False)]
    return fetch(donors, NAME, io_s=io_s, stall_s=60.0)


def is_state(fetched: FetchedPayload, seed: int = 1) -> bool:
    """Return whether the payload is exactly the state for `seed`."""
    expected = make_state(seed)
    return fetched.tensors.keys() == expected.keys() and all(
        fetched.tensors[name].equal(t) for name, t in expected.items()
    )


def status(port: int, path: str, headers: dict[str, str]) -> int:
    """Return the HTTP status of a GET to the payload server."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        body = answer.read()
        assert answer.status != 403 or len(body) < 1000
        return answer.status
    finally:
        connection.close()


def proof(token: str, nonce: str, path: str) -> dict[str, str]:
    """Return the headers with which a client proves that it knows the token."""
    digest = hmac.new(token.encode(), f"{nonce}\n{path}".encode(), hashlib.sha256).hexdigest()
    return {"X-Nonce": nonce, "X-Proof": digest}


def test_the_payload_server_requires_the_token() -> None:
    with donor() as server:
        for what in ("manifest", "0", "3", "4", "x", ""):
            path = f"/{NAME}/{what}"
            knows = proof(TOKEN, "n", path)
            for wrong in (
                {},
                proof("", "n", path),
                proof("another token", "n", path),
                proof(TOKEN, "n", path + "/"),  # a proof of another request
                {**knows, "X-Nonce": "m"},
                {"X-Nonce": "n", "X-Proof": ""},
                {"X-Nonce": "n", "X-Proof": "\xff" * 64},
            ):
                assert status(server.port, path, wrong) == 403
            assert status(server.port, path, knows) == (200 if what in ("manifest", "0", "3") else 404)
        assert status(server.port, "/", {}) == status(server.port, "/state/8/x/manifest", {}) == 403
        fetched = fetch_from(server.address)
        assert fetched.metadata == {"step": 7} and is_state(fetched)


class Bomb:
    """A pickle that creates a file if it is ever loaded."""

    def __init__(self, mark: Path) -> None:
        self.mark = mark

    def __reduce__(self) -> tuple[Any, ...]:
        return (Path.touch, (self.mark,))


@dataclasses.dataclass(frozen=True)
class Forged(Payload):
    """A payload with a forged manifest."""

    forged: bytes = b""

    @property
    def manifest(self) -> bytes:
        """The forged manifest."""
        return self.forged


@pytest.mark.full
def test_a_malicious_payload_is_neither_executed_nor_accepted(tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    trap = pickle.dumps(Bomb(mark))
    with donor() as server:
        genuine = server.payloads[NAME]

        class Impostor(BaseHTTPRequestHandler):
            """Speaks the protocol, has seen a genuine manifest and its proof, and doesn't know the token."""

            protocol_version = "HTTP/1.1"

            def log_message(self, format: str, *args: Any) -> None: ...

            def do_GET(self) -> None:
                body = trap if not self.path.endswith("manifest") else manifest
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.send_header("X-Proof", proof(TOKEN, "another nonce", genuine.manifest.decode())["X-Proof"])
                self.end_headers()
                self.wfile.write(body)

        impostor = ThreadingHTTPServer(("127.0.0.1", 0), Impostor)
        threading.Thread(target=impostor.serve_forever, args=(0.05,), daemon=True).start()
        try:
            for manifest in (genuine.manifest, trap, b"", b"{}"):  # noqa: B007
                with pytest.raises(TransferError, match="the peer doesn't know the job's token"):
                    fetch_from(f"127.0.0.1:{impostor.server_port}")
        finally:
            impostor.shutdown()
            impostor.server_close()

        # A donor that knows the token, but whose chunk doesn't match its manifest.
        for at in (0, CHUNK, len(genuine.body) - len(trap)):
            server.payloads[NAME] = corrupted(genuine, at, trap)
            with pytest.raises(TransferError, match=f"chunk {at // CHUNK} of the peer's state is corrupt"):
                fetch_from(server.address)
        server.payloads[NAME] = corrupted(genuine, len(genuine.body) - 1, bytes([genuine.body[-1] ^ 1]))  # one bit
        with pytest.raises(TransferError, match="chunk 3 of the peer's state is corrupt"):
            fetch_from(server.address)
        server.payloads[NAME] = with_body(genuine, genuine.body[:-1])
        with pytest.raises(TransferError, match=r"chunk 3 of the peer's state has \d+ bytes: expected"):
            fetch_from(server.address)

        # A donor whose manifest is a pickle, or belongs to another model or commit.
        older = genuine.manifest.replace(b"state/7", b"state/6")
        assert older != genuine.manifest
        parts = {field.name: getattr(genuine, field.name) for field in dataclasses.fields(genuine)}
        for manifest in (trap, b"", b"[]", b"{}", b'{"tensors": [], "hashes": []}', genuine.manifest[:-1], older):
            server.payloads[NAME] = Forged(**parts, forged=manifest)
            with pytest.raises(TransferError):
                fetch_from(server.address)
        huge = {"name": "w", "dtype": "torch.uint8", "shape": [2**60], "bytes": 2**60}
        for tensor, expected in (
            (huge, "this machine has"),
            (huge | {"bytes": 8}, "don't agree"),
            (huge | {"shape": [-2, -4], "bytes": 8}, "don't agree"),
            (huge | {"dtype": "torch.load"}, "is not a dtype"),
        ):
            server.payloads[NAME] = dataclasses.replace(genuine, tensors=[tensor])
            with pytest.raises(TransferError, match=expected):
                fetch_from(server.address)
        server.payloads[NAME] = genuine
        with pytest.raises(TransferError, match="403"):
            fetch_from(server.address, token="another token")
        assert is_state(fetch_from(server.address)), "the next donor's state is taken"
    assert not mark.exists()


def corrupted(genuine: Payload, at: int, by: bytes) -> Payload:
    """Return a copy of the payload with some bytes replaced."""
    body = bytearray(genuine.body)
    body[at : at + len(by)] = by
    return with_body(genuine, memoryview(body))


def with_body(genuine: Payload, body: memoryview) -> Payload:
    """Return a payload with another body, but the genuine one's hashes."""
    payload = dataclasses.replace(genuine, body=body)
    vars(payload)["hashes"] = genuine.hashes
    return payload


def test_a_client_outlasts_its_timeout_while_the_donor_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is hashed until a client asks, and then a large payload may take longer than a silent donor is given."""
    monkeypatch.setattr("outlast.replication.transfer.server._HASH_WAIT_S", 0.01)
    with donor() as server:
        payload = server.payloads[NAME]
        assert "hashes" not in vars(payload)
        hashes, slow = payload.hashes.result(), Future[list[str]]()
        vars(payload)["hashes"] = slow
        threading.Timer(1.5, slow.set_result, [hashes]).start()
        assert is_state(fetch([Donor("g0", server.address, TOKEN)], NAME, io_s=1.0, stall_s=60.0))


def test_a_download_ends_when_its_silent_donor_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel of a frozen host still accepts connections."""
    monkeypatch.setattr("outlast.replication.transfer.client._DONORS_GONE_WAIT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen, pytest.raises(TransferError, match="no data received"):
        donors = [Donor("g0", f"127.0.0.1:{frozen.getsockname()[1]}", TOKEN)]
        fetch(donors, NAME, io_s=1000.0, stall_s=1000.0, has_left=lambda name: name == "g0")


def test_a_donor_that_dies_midway_leaves_nothing_behind() -> None:
    with donor() as server, donor() as other:
        size = len(server.payloads[NAME].body)
        for cut_after in (0, 10, 300, 2000, size // 2, size - 1):
            with relay(server.port, cut_after) as port, pytest.raises(TransferError):
                fetch_from(f"127.0.0.1:{port}")
        with relay(server.port, size // 2, hang=True) as port, pytest.raises(TransferError, match="timed out"):
            fetch_from(f"127.0.0.1:{port}", io_s=0.5)
        with relay(server.port, size // 2) as port:
            fetched = fetch_from(f"127.0.0.1:{port}", other.address)
        assert is_state(fetched) and fetched.donors["b"] >= size // 2 - CHUNK, "another sends the rest"


def test_a_donor_that_stops_lets_readers_finish() -> None:
    """The donor must outlast the pauses between a client's chunk requests."""
    with donor() as server:
        path, stop = f"/{NAME}/0", threading.Thread(target=server.close, args=(60.0, 30.0))
        assert status(server.port, path, proof(TOKEN, "n", path)) == 200
        stop.start()
        for _ in range(3):
            time.sleep(0.1)
            assert status(server.port, path, proof(TOKEN, "n", path)) == 200
        while stop.is_alive():
            server.last_request_at = -math.inf  # the pause is over
            stop.join(0.1)
        with pytest.raises(OSError, match="refused"):
            status(server.port, path, {})


@pytest.mark.full
def test_other_donors_take_over_from_a_corrupt_or_slow_one() -> None:
    with donor() as honest, donor() as liar, donor(seed=3) as elsewhere:
        genuine = liar.payloads[NAME]
        for at in (0, CHUNK, len(genuine.body) - 1):
            liar.payloads[NAME] = corrupted(genuine, at, bytes([genuine.body[at] ^ 1]))
            assert is_state(fetch_from(liar.address, honest.address))
        with relay(honest.port, 100_000, hang=True, hang_s=0.4) as port:  # silent, but within the timeout
            assert is_state(fetch_from(f"127.0.0.1:{port}", honest.address))
        # Two different states are never mixed, whichever comes first. Identical chunks may come from either.
        fetched = fetch_from(honest.address, elsewhere.address)
        assert is_state(fetched, 1) or is_state(fetched, 3)


def test_large_metadata_arrives_in_verified_chunks_with_its_own_donors_tensors() -> None:
    with donor() as one, donor(seed=3) as other:
        logs = {seed: {"log": str(seed) * (CHUNK + seed), "seed": seed} for seed in (1, 3)}
        for server, seed in ((one, 1), (other, 3)):
            server.payloads[NAME] = dataclasses.replace(server.payloads[NAME], metadata=logs[seed])
            assert len(server.payloads[NAME].manifest) < 1000
        fetched = fetch_from(one.address, other.address)
        assert fetched.metadata in logs.values() and is_state(fetched, fetched.metadata["seed"])
        assert sum(fetched.donors.values()) >= fetched.num_bytes > 4 * CHUNK

        payload = one.payloads[NAME]
        large = payload.large_metadata
        assert large
        vars(payload)["large_metadata"] = with_body(large, memoryview(bytes(len(large.body))))
        with pytest.raises(TransferError, match="is corrupt"):
            fetch_from(one.address)
        for text in (b"[]", b"{", b"\xff", b"[" * 100_000):
            vars(payload)["large_metadata"] = pack(large.name, {"json": torch.tensor([*text], dtype=torch.uint8)}, {})
            with pytest.raises(TransferError, match="malformed metadata"):
                fetch_from(one.address)


def test_a_complete_download_stays_complete() -> None:
    """Even if a connection to its donor then fails, and another donor offers a different state."""
    download = _Download(NAME, 30.0, 30.0, 60.0, lambda: None)
    with donor() as one, donor(seed=3) as other, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        unreachable = f"127.0.0.1:{refusing.getsockname()[1]}"
        for name, address in (("a", one.address), ("a", unreachable), ("b", other.address)):
            download.read(Donor(name, address, TOKEN))
        assert is_state(download.run([], lambda _: False))


@contextlib.contextmanager
def relay(target: int, cut_after: int, hang: bool = False, hang_s: float = 10.0) -> Iterator[int]:
    """Proxy a donor, and break or hang after `cut_after` bytes of its responses."""
    listener = socket.create_server(("127.0.0.1", 0))
    over = threading.Event()
    left, lock = cut_after, threading.Lock()

    def carry(reader: socket.socket) -> None:
        nonlocal left
        with reader, socket.create_connection(("127.0.0.1", target)) as to, contextlib.suppress(OSError):
            threading.Thread(target=pump, args=(reader, to), daemon=True).start()
            while left and (data := to.recv(min(left, 1 << 16))):
                with lock:
                    left -= (count := min(left, len(data)))
                reader.sendall(data[:count])
            if hang:
                over.wait(hang_s)
            for end in (reader, to):
                end.shutdown(socket.SHUT_RDWR)  # closing alone waits for the thread that reads from it

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=carry, args=(listener.accept()[0],), daemon=True).start()

    def pump(source: socket.socket, to: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                to.sendall(data)

    threading.Thread(target=accept, daemon=True).start()
    try:
        yield listener.getsockname()[1]
    finally:
        over.set()
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()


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
    server = PayloadServer("127.0.0.1", TOKEN, 1000.0)
    closing = threading.Thread(target=server.close, args=(1000.0, 0.2))
    closing.start()
    with pytest.raises(TransferError, match="has finished"):
        fetch([Donor("g0:a", server.address, TOKEN)], NAME, io_s=1000.0, stall_s=1000.0)
    closing.join(60.0)
    assert not closing.is_alive()


def test_equal_donors_share_the_work() -> None:
    same = Sender(1.0, 1000, frozenset(), ("same",) * 12)
    for count in (1, 2, 3, 4):
        _, took, sent = simulate({str(i): same for i in range(count)})
        assert took == pytest.approx(12 / count) and sent == 12
