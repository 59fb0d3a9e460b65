"""The remote checkpoint store: uploads are atomic, and a fresh host resumes from the newest checkpoint."""

# ruff: noqa: F811 (tests take the imported fixtures as parameters)

import random
from pathlib import Path
from typing import Any

import pytest
from cases import in_release
from fsspec.implementations.local import LocalFileSystem
from remote_stores import (
    address,  # noqa: F401
    bucket,  # noqa: F401
    make_store_sync,
    server,  # noqa: F401
    store_config,
    upload_all,
    write_checkpoint,
)
from runs import eventually
from tiny_runs import trained

from outlast.audit import audit, audit_command
from outlast.audit.event_source import fetch_event_files, stream_events
from outlast.config import is_folder
from outlast.core.checkpoint.sync import store_sync
from outlast.core.run_dir import checkpoint_files
from outlast.core.store import event_sync
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.errors import DataError, StorageError, UserError
from outlast.trainer.config import Data
from outlast.trainer.corpus import open_corpus, prepare
from tests.unit.core.store.test_checkpoint_store import download_newest, stop_at

# --- Atomicity -------------------------------------------------------------------------------------


class KilledError(Exception):
    """The writer was killed."""


def events_of_run(run: str) -> list[dict]:
    return sorted(stream_events(run, fetch_event_files(run)), key=lambda e: e["t"])


def test_writer_killed_at_any_operation_leaves_a_complete_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """For each n, kill the writer in its n-th store operation, leaving a file half written."""
    run_dir = tmp_path / "run"
    for step in (2, 4):
        write_checkpoint(run_dir, step)
    moments, left = 0, 0
    alive = LocalFileSystem.put_file, LocalFileSystem.rm_file

    def put_file(fs: LocalFileSystem, here: str, there: str, **others: Any) -> None:
        nonlocal left
        left -= 1
        if left <= 0:
            if left == 0:
                Path(there).parent.mkdir(parents=True, exist_ok=True)
                Path(there).write_bytes(Path(here).read_bytes()[:-9])
            raise KilledError
        alive[0](fs, here, there, **others)

    def rm_file(fs: LocalFileSystem, path: str) -> None:
        nonlocal left
        left -= 1
        if left <= 0:
            raise KilledError
        alive[1](fs, path)

    while left <= 0:
        moments += 1
        address, left = str(tmp_path / f"store{moments}"), 99
        config = store_config(run_dir, address, keep_latest_k=1)
        monkeypatch.setattr(LocalFileSystem, "put_file", put_file)
        monkeypatch.setattr(LocalFileSystem, "rm_file", rm_file)
        CheckpointStore(address).send(checkpoint_files.checkpoint_path(run_dir, 2), 2)
        left = moments
        writer = make_store_sync(config)
        writer.schedule_upload()
        eventually(lambda writer=writer: not writer.poll() or writer.error, "the writer died or finished")
        monkeypatch.undo()
        assert download_newest(address, tmp_path / f"after{moments}") in (2, 4)
        upload_all(make_store_sync(config))  # the next writer
        assert CheckpointStore(address).valid_steps() == [4] and CheckpointStore(address).steps().keys() == {4}
        assert download_newest(address, tmp_path / f"finally{moments}") == 4
    assert moments > 4


def test_two_groups_can_upload_one_step_concurrently(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Both may write the final checkpoint of a run, and in semi-synchronous mode their contents differ."""
    runs = tmp_path / "first", tmp_path / "second"
    for run_dir, seed in zip(runs, (1, 2), strict=True):
        write_checkpoint(run_dir, 4, seed)
    put, between = RemoteFS.put_files, [runs[1]]

    def interrupted(self: RemoteFS, files: dict[str, Path]) -> None:
        put(self, files)
        if between and any("tensors" in name for name in files):
            CheckpointStore(address).send(checkpoint_files.checkpoint_path(between.pop(), 4), 4)

    monkeypatch.setattr(RemoteFS, "put_files", interrupted)
    CheckpointStore(address).send(checkpoint_files.checkpoint_path(runs[0], 4), 4)
    assert not between and download_newest(address, tmp_path / "third") == 4


def test_corrupt_checkpoint_is_skipped_and_replaced(address: str, tmp_path: Path):
    run_dir = tmp_path / "run"
    for step in (2, 4):
        write_checkpoint(run_dir, step)
    upload_all(make_store_sync(store_config(run_dir, address)))
    (tmp_path / "other bytes").write_bytes(bytes(999))
    stored_name = next(name for name in RemoteFS(address).files() if "step-00000004" in name and "tensors" in name)
    RemoteFS(address).put(tmp_path / "other bytes", stored_name)
    emitted: list[tuple[Any, ...]] = []
    other = make_store_sync(store_config(tmp_path / "other", address), emitted)
    other.download(lambda metadata, where: None)
    assert checkpoint_files.checkpoint_steps(tmp_path / "other") == [2]
    assert [(action, step) for action, step, _ in emitted] == [("skip", 4), ("fetch", 2)]
    assert "checkpoints/step-00000004/tensors is corrupt" in emitted[0][2]["why"]
    write_checkpoint(tmp_path / "other", 4)
    upload_all(other)
    assert download_newest(address, tmp_path / "third") == 4


@pytest.mark.parametrize(
    "content", [pytest.param(b"[" * 100_000, id="nested"), *in_release(pytest.param(b'{"files": {}}', id="no files"))]
)
def test_damaged_manifest_is_skipped_with_a_notice(address: str, tmp_path: Path, content: bytes):
    for step in (2, 4):
        write_checkpoint(tmp_path / "run", step)
    upload_all(make_store_sync(store_config(tmp_path / "run", address)))
    RemoteFS(address).write("checkpoints/step-00000004/manifest.json", content)
    emitted: list[tuple[Any, ...]] = []
    make_store_sync(store_config(tmp_path / "other", address), emitted).download(lambda metadata, where: None)
    assert [(action, step) for action, step, _ in emitted] == [("skip", 4), ("fetch", 2)]
    assert "manifest.json is damaged" in emitted[0][2]["why"]


# --- Events ----------------------------------------------------------------------------------------


def test_run_can_be_audited_from_its_store(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("OUTLAST_CACHE", str(tmp_path / "cache"))
    config = store_config(tmp_path / "run", address)
    stop_at(config, 3)
    assert audit(events_of_run(address)).committed_steps == 3
    trained(config)
    verdict = audit(events_of_run(address))
    assert verdict.finished and not verdict.broken
    assert audit_command([address, str(tmp_path / "run")]) == 0
    with pytest.raises(UserError, match="no such directory" if is_folder(address) else "no events found"):
        events_of_run(f"{address}/other")


def test_growing_event_files_are_uploaded_incrementally(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Each chunk ends after a complete line; an incomplete line waits for the next upload."""
    monkeypatch.setattr(event_sync, "PART", 500)
    (tmp_path / "run" / "events").mkdir(parents=True)
    file, rng = tmp_path / "run" / "events" / "g0.life.jsonl", random.Random(1)
    for _ in range(9):
        with file.open("a") as f:
            f.writelines("x" * rng.randrange(300) + "\n" for _ in range(rng.randrange(5)))
            f.write("half a")
        event_sync.upload_events(tmp_path / "run", address)
        event_sync.download_events(address, tmp_path / "other")
        chunks = sorted((tmp_path / "other" / "events").iterdir())
        assert all(part.stat().st_size <= 500 for part in chunks)
        complete_lines = file.read_text()[: file.read_text().rfind("\n") + 1]
        assert "".join(part.read_text() for part in chunks) == complete_lines


# --- Corpora ---------------------------------------------------------------------------------------


def test_remote_corpus_is_downloaded_once(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    if is_folder(address):
        pytest.skip("a local corpus is read in place")
    monkeypatch.setenv("OUTLAST_CACHE", str(tmp_path / "cache"))
    (tmp_path / "text.txt").write_text("some words " * 99)
    made = prepare([tmp_path / "text.txt"], address)
    assert prepare([tmp_path / "text.txt"], address).hash == made.hash
    corpus = open_corpus(Data(path=address))
    assert corpus.hash == made.hash and corpus.decode(corpus.read(0, 10)) == "some words"
    (tmp_path / "text.txt").write_text("other words " * 99)
    with pytest.raises(DataError, match="a different corpus already exists"):
        prepare([tmp_path / "text.txt"], address)

    def unreachable(*_: Any) -> bytes:
        raise OSError("the network is unreachable")

    monkeypatch.setattr(RemoteFS, "get", unreachable)
    assert open_corpus(Data(path=address)).path == corpus.path
    monkeypatch.setattr(RemoteFS, "read", unreachable)
    assert open_corpus(Data(path=address)).path == corpus.path, "a restarted group doesn't need the bucket"
    with pytest.raises(StorageError, match="other can't be read: the network is unreachable"):
        open_corpus(Data(path=f"{address}/other"))


@pytest.mark.parametrize(("failures", "step"), [(2, 4), (99, 2)])
def test_a_failed_download_is_retried_before_an_older_checkpoint_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failures: int, step: int
):
    address, get_files, errors = str(tmp_path / "store"), RemoteFS.get_files, [ConnectionResetError()] * failures
    write_checkpoint(tmp_path / "other", 4)
    upload_all(make_store_sync(store_config(tmp_path / "other", address)))
    write_checkpoint(tmp_path / "run", 2)

    def fail_at_first(*args: Any) -> None:
        if errors:
            raise errors.pop()
        get_files(*args)

    monkeypatch.setattr(store_sync, "TRIES_S", (0.0,) * 6)
    monkeypatch.setattr(RemoteFS, "get_files", fail_at_first)
    assert download_newest(address, tmp_path / "run") == step
