"""The remote checkpoint store: uploads are atomic, and a fresh host resumes from the newest checkpoint."""

# ruff: noqa: F811 (tests take the imported fixtures as parameters)

import threading
import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fsspec.implementations.local import LocalFileSystem
from remote_stores import (
    SECRET,
    address,  # noqa: F401
    bucket,  # noqa: F401
    make_store_sync,
    server,  # noqa: F401
    store_config,
    write_checkpoint,
)
from tiny_runs import events_of, tiny_config, tiny_trainer

from outlast.config import kept_toml
from outlast.core.checkpoint.sync import store_sync
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client import remote_fs, retries
from outlast.core.store.client.remote_fs import RemoteFS, describe_error
from outlast.errors import ConfigError, DataError, StorageError, UserError
from outlast.trainer.config import Config, Data
from outlast.trainer.corpus import open_corpus, prepare


def stop_at(config: Config, step: int) -> None:
    """Train up to a step, then stop gracefully."""
    trainer = tiny_trainer(config)
    trainer.begin()
    while trainer.step < step:
        trainer.train_step()
    trainer._outlast_engine.stop.requested = True
    trainer.finish()


# --- Atomicity -------------------------------------------------------------------------------------


def download_newest(address: str, run_dir: Path) -> int | None:
    """Download into an empty run directory, and return the step of the newest intact checkpoint."""
    make_store_sync(store_config(run_dir, address)).download(lambda metadata, where: None)
    return checkpoint_files.newest_step(run_dir)


@pytest.mark.parametrize("first_file", ["complete", "altered"])
def test_a_repeated_download_keeps_the_files_that_are_intact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first_file: str
):
    (source := tmp_path / "checkpoints" / "source").mkdir(parents=True)
    for name in "state.json", "first", "second":
        (source / name).write_text(f'{{"name": "{name}"}}')
    checkpoint_files.install(
        source, tmp_path, 4, {p.name: checkpoint_files.manifest_entry(p) for p in source.iterdir()}
    )
    CheckpointStore(address := str(tmp_path / "store")).send(checkpoint_files.checkpoint_path(tmp_path, 4), 4)
    get_files, requested = RemoteFS.get_files, list[str]()

    def fail_once(self: RemoteFS, files: dict[str, Path], *on_done: Any) -> None:
        for name, file in files.items():
            requested.append(file.name)
            if file.name == "second" and requested.count("second") == 1:
                file.write_text("half")
                if first_file == "altered":
                    file.with_name("first").write_text('{"name": "FIRST"}')
                raise ConnectionResetError
            get_files(self, {name: file}, *on_done)

    monkeypatch.setattr(RemoteFS, "get_files", fail_once)
    with pytest.raises(ConnectionResetError):
        CheckpointStore(address).fetch(tmp_path / "run", 4, lambda _: None)
    assert not checkpoint_files.checkpoint_steps(tmp_path / "run")
    assert CheckpointStore(address).fetch(tmp_path / "run", 4, lambda _: None) == []
    assert (requested.count("first"), requested.count("second")) == (1 if first_file == "complete" else 2, 2)
    assert [path.name for path in (tmp_path / "run" / "checkpoints").iterdir()] == ["step-00000004"]


def test_checkpoint_stays_on_disk_until_it_is_uploaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A store that can't keep up receives only some checkpoints, but each of those is complete."""
    proceed, begun, send = threading.Event(), threading.Event(), CheckpointStore.send

    def slowly(self: CheckpointStore, folder: Path, step: int) -> int:
        begun.set()
        assert proceed.wait(60)
        return send(self, folder, step)

    monkeypatch.setattr(CheckpointStore, "send", slowly)
    config = store_config(tmp_path / "run", str(tmp_path / "store"), keep_latest_k=1)
    trainer = tiny_trainer(config)
    trainer.begin()
    while trainer.more():
        trainer.train_step()
        if trainer.step == 3:
            assert begun.wait(60)
    assert checkpoint_files.checkpoint_steps(tmp_path / "run") == [6, 2]
    proceed.set()
    trainer.finish()
    assert [e["step"] for e in events_of(config, "checkpoint") if e["action"] == "store"] == [2, 6]
    assert CheckpointStore(config.checkpoint.store).valid_steps() == [6]


# --- Store failures --------------------------------------------------------------------------------


def test_only_a_group_without_other_sources_waits_for_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Otherwise the run would restart from step 0 although the store has its checkpoints."""
    place, waits = tmp_path / "store", list[float]()

    def find(*_: Any, **__: Any) -> None:
        raise OSError("the network is unreachable")

    monkeypatch.setattr(LocalFileSystem, "find", find)
    monkeypatch.setattr(retries, "time", SimpleNamespace(sleep=waits.append))  # other threads sleep too
    with pytest.raises(StorageError, match="store can't be read, and there is no checkpoint on disk"):
        tiny_trainer(store_config(tmp_path / "run", str(place))).begin()
    assert waits == [*store_sync.TRIES_S]
    make_store_sync(store_config(tmp_path / "run", str(place))).download(
        lambda metadata, where: None, has_live_peers=lambda: True
    )
    write_checkpoint(tmp_path / "run", 2)
    make_store_sync(store_config(tmp_path / "run", str(place))).download(lambda metadata, where: None)
    assert waits == [*store_sync.TRIES_S]


def test_stalled_call_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    over = threading.Event()
    monkeypatch.setattr(remote_fs, "STALLED_S", 0.1)
    monkeypatch.setattr(LocalFileSystem, "find", lambda *_, **__: over.wait(60))
    with pytest.raises(TimeoutError, match="transfer stalled"):
        CheckpointStore(str(tmp_path)).steps()
    over.set()


def test_store_of_another_run_is_rejected_before_any_download(tmp_path: Path):
    address = str(tmp_path / "store")
    stop_at(store_config(tmp_path / "first", address), 2)
    other = replace(store_config(tmp_path / "other", address), optimizer=replace(Config().optimizer, lr=1.0))
    with pytest.raises(UserError, match=r"step-00000002 was trained with optimizer.lr = .* another checkpoint.store"):
        tiny_trainer(other).begin()
    assert not checkpoint_files.checkpoint_steps(tmp_path / "other")


# --- Corpora ---------------------------------------------------------------------------------------


def test_missing_or_incomplete_remote_corpus_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("OUTLAST_CACHE", str(tmp_path / "cache"))
    address = f"memory://{tmp_path}"
    with pytest.raises(DataError, match="not found; create it with `outlast prepare --out memory://"):
        open_corpus(Data(path=address))
    (tmp_path / "text.txt").write_text("some words " * 99)
    prepare([tmp_path / "text.txt"], address)
    RemoteFS(address).put(tmp_path / "text.txt", "tokens.bin")
    with pytest.raises(DataError, match=r"corpus memory://.* is incomplete or corrupt: .*tokens.bin") as e:
        open_corpus(Data(path=address))
    assert f"--out {address} " in str(e.value) and "corpora" not in str(e.value)


# --- Addresses -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "why"),
    [
        (f"s3://user:{SECRET}@bucket/mine", "contains a user name, password or signature"),
        (f"az://mine/here?sig={SECRET}", "contains a user name, password or signature"),
        ("s3:/bucket/mine", "two slashes, like s3://bucket/mine"),
        ("s4://bucket/mine", "expected a directory or a URL like s3://"),
        ("oci://bucket/mine", "needs a driver that isn't installed"),
    ],
)
def test_unusable_url_is_rejected(tmp_path: Path, given: str, why: str):
    with pytest.raises(ConfigError, match=why) as raised:
        store_config(tmp_path, given)
    assert SECRET not in str(raised.value)
    with pytest.raises(ConfigError, match=why):
        tiny_config(tmp_path, data={"path": given})


def test_store_without_checkpointing_is_rejected(tmp_path: Path):
    with pytest.raises(ConfigError, match=r"checkpoint.store is set, but checkpoint.enable is false"):
        store_config(tmp_path, "s3://bucket/mine", enable=False)


def test_missing_bucket_is_rejected_immediately(bucket: str, tmp_path: Path):
    with pytest.raises(UserError, match=r'checkpoint.store = "s3://other/mine" can.t be read: .*does not exist'):
        tiny_trainer(store_config(tmp_path, bucket.replace("bucket", "other") + "/mine")).begin()


def test_error_messages_omit_url_signatures():
    assert describe_error(OSError(f"PUT https://there/mine?sig={SECRET} refused")) == "PUT https://there/mine refused"


def test_stored_config_has_an_absolute_store_path():
    given = {path: replace(Config(), checkpoint=replace(Config().checkpoint, store=path)) for path in ("a/b", "s3://a")}
    kept = {path: tomllib.loads(kept_toml(config))["checkpoint"]["store"] for path, config in given.items()}
    assert kept == {"a/b": str(Path("a/b").absolute()), "s3://a": "s3://a"}
