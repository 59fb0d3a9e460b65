"""Fetching a payload from peers' memory is authenticated and atomic, and survives faulty donors.

`test_faults.py` covers real groups that heal while their peers train.
"""

import dataclasses
import pickle
from pathlib import Path
from typing import Any

import pytest
from listeners import peer_at

from outlast.core.replication.transfer.client import TransferError
from outlast.core.replication.transfer.server import CHUNK, Payload, chunk_bytes
from tests.system.core.replication.test_transfer import relay
from tests.unit.core.replication.test_transfer import NAME, donor, fetch_from, is_state, port_of, with_body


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


def test_a_malicious_payload_is_neither_executed_nor_accepted(tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    trap = pickle.dumps(Bomb(mark))
    with donor() as server:
        genuine = server.payloads[NAME]
        size = chunk_bytes(len(genuine.body))
        last = (len(genuine.body) - 1) // size

        # A donor that knows the token, but whose chunk doesn't match its manifest.
        for at in (0, size, len(genuine.body) - len(trap)):
            server.payloads[NAME] = corrupted(genuine, at, trap)
            with pytest.raises(TransferError, match=f"chunk {at // size} of the peer's state is corrupt"):
                fetch_from(server)
        server.payloads[NAME] = corrupted(genuine, len(genuine.body) - 1, bytes([genuine.body[-1] ^ 1]))  # one bit
        with pytest.raises(TransferError, match=f"chunk {last} of the peer's state is corrupt"):
            fetch_from(server)
        server.payloads[NAME] = with_body(genuine, genuine.body[:-1])
        with pytest.raises(TransferError, match=rf"chunk {last} of the peer's state has \d+ bytes: expected"):
            fetch_from(server)

        # A donor whose manifest is a pickle, or belongs to another model or commit.
        older = genuine.manifest.replace(b"state/7", b"state/6")
        assert older != genuine.manifest
        parts = {field.name: getattr(genuine, field.name) for field in dataclasses.fields(genuine)}
        for manifest in (trap, b"", b"[]", b"{}", b'{"tensors": [], "hashes": []}', genuine.manifest[:-1], older):
            server.payloads[NAME] = Forged(**parts, forged=manifest)
            with pytest.raises(TransferError):
                fetch_from(server)
        huge = {"name": "w", "dtype": "torch.uint8", "shape": [2**60], "bytes": 2**60}
        for tensor, expected in (
            (huge, "this machine has"),
            (huge | {"bytes": 8}, "don't agree"),
            (huge | {"shape": [-2, -4], "bytes": 8}, "don't agree"),
            (huge | {"dtype": "torch.load"}, "is not a dtype"),
        ):
            server.payloads[NAME] = dataclasses.replace(genuine, tensors=[tensor])
            with pytest.raises(TransferError, match=expected):
                fetch_from(server)
        server.payloads[NAME] = genuine
        assert is_state(fetch_from(server)), "the next donor's state is taken"
    assert not mark.exists()


def corrupted(genuine: Payload, at: int, by: bytes) -> Payload:
    """Return a copy of the payload with some bytes replaced."""
    body = bytearray(genuine.body)
    body[at : at + len(by)] = by
    return with_body(genuine, memoryview(body))


def test_other_donors_take_over_from_a_corrupt_or_slow_one() -> None:
    with donor() as honest, donor("b") as liar, donor("c", seed=3) as elsewhere:
        genuine = liar.payloads[NAME]
        for at in (0, CHUNK, len(genuine.body) - 1):
            liar.payloads[NAME] = corrupted(genuine, at, bytes([genuine.body[at] ^ 1]))
            assert is_state(fetch_from(liar, honest))
        liar.payloads[NAME] = genuine
        with relay(port_of(liar), 100_000, hang=True, hang_s=0.4) as port:  # silent, but within the timeout
            assert is_state(fetch_from(peer_at(port, "b"), honest))
        # Two different states are never mixed, whichever comes first. Identical chunks may come from either.
        fetched = fetch_from(honest, elsewhere)
        assert is_state(fetched, 1) or is_state(fetched, 3)
