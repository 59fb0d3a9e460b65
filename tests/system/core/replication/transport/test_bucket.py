"""The bucket transport: verified objects, collectives, outages, and the log of rounds."""

import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from remote_stores import address, bucket, server  # noqa: F401
from runs import eventually

from outlast.core.replication.transport.bucket_store import ROOT, BucketStore, RejectedObjectError
from outlast.core.replication.transport.errors import TransportError
from outlast.core.store.client.remote_fs import RemoteFS
from tests.unit.core.replication.transport.test_bucket import never, open_store

DAMAGE: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda data: b"",
    "truncated": lambda data: data[:-1],
    "oversized": lambda data: data + bytes(100_000),
    "altered": lambda data: data[:-2] + bytes([data[-2] ^ 1]) + data[-1:],
}


def test_a_damaged_object_is_rejected(address: str) -> None:  # noqa: F811
    store, files = open_store(address), RemoteFS(address)
    part = store.put_part("a", b"some bytes", never)
    store.put_message("a/message", {"step": 12}, never)
    assert store.get_part(part, never) == b"some bytes" and store.get_message("a/message", never) == {"step": 12}
    with pytest.raises(RejectedObjectError, match="another OUTLAST_TOKEN"):
        open_store(address, "other").get_message("a/message", never)
    files.write(f"{ROOT}/a/renamed", files.read(f"{ROOT}/a/message"))
    with pytest.raises(RejectedObjectError):
        store.get_message("a/renamed", never)
    for name, read in ((part.name, lambda: store.get_part(part, never)), ("a/message", None)):
        original = files.read(f"{ROOT}/{name}")
        for damage in DAMAGE.values():
            files.write(f"{ROOT}/{name}", damage(original))
            before = store.traffic()[1]
            with pytest.raises(RejectedObjectError, match=name):
                read() if read else store.get_message(name, never)
            assert not read or store.traffic()[1] - before <= part.size + 1


def test_an_outage_delays_an_upload_for_a_limited_time(tmp_path: Path) -> None:
    (obstacle := tmp_path / ROOT).touch()
    with pytest.raises(TransportError, match="has been unavailable") as error:
        BucketStore(str(tmp_path), "", 0.05, lambda _: None).put_message("a/b", 1, never)
    assert error.value.unreachable, "so that the others continue without this group if only its access is broken"

    store = open_store(tmp_path, lines=(lines := []))
    (upload := threading.Thread(target=store.put_message, args=("a/b", 1, never))).start()
    eventually(lambda: lines, "a warning")
    obstacle.unlink()
    upload.join()
    assert store.get_message("a/b", never) == 1
    assert len(lines) == 2 and ROOT in lines[0] and lines[1] == ""


def test_a_store_that_does_not_answer_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.core.replication.transport.bucket_store.SILENCE_S", 0.0)
    answer = threading.Event()
    monkeypatch.setattr("fsspec.implementations.local.LocalFileSystem.rm_file", lambda *_: answer.wait(60))
    store = open_store(tmp_path, lines=(lines := []))
    (request := threading.Thread(target=store.remove, args=("a/b", never))).start()
    eventually(lambda: lines, "a warning")
    store.names("a", never)
    assert len(lines) == 1 and "no answer" in lines[0], "another request's success doesn't end the outage"
    answer.set()
    request.join()
    assert lines[1:] == [""]
