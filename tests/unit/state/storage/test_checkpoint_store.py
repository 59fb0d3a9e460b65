"""The remote checkpoint store: uploads are atomic, and a fresh host resumes from the newest checkpoint."""

# ruff: noqa: F811 (tests take the imported fixtures as parameters)

import random
import shutil
import subprocess
import sys
import threading
import time
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fsspec.implementations.local import LocalFileSystem
from paths import SUPPORT
from remote_stores import (
    SECRET,
    address,  # noqa: F401
    bucket,  # noqa: F401
    make_store_sync,
    server,  # noqa: F401
    store_config,
    upload_all,
    write_checkpoint,
)
from runs import Launch, eventually, reference
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained

from outlast.audit import audit, audit_command
from outlast.audit.report import load_run_events as events_of_run
from outlast.config import is_folder, kept_toml
from outlast.errors import ConfigError, DataError, StorageError, UnsavedError, UserError
from outlast.state.checkpoint import store_sync
from outlast.state.storage import checkpoint_files, event_sync, remote_fs
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.remote_fs import RemoteFS, describe_error
from outlast.trainer.config import Config, Data
from outlast.trainer.corpus import open_corpus, prepare


@pytest.fixture(scope="module")
def reference_digests(tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """Return the digests of an uninterrupted tiny run."""
    config = tiny_config(tmp_path_factory.mktemp("straight"))
    trained(config)
    return digests_of(config)


def stop_at(config: Config, step: int) -> None:
    """Train up to a step, then stop gracefully."""
    trainer = tiny_trainer(config)
    trainer.begin()
    while trainer.step < step:
        trainer.train_step()
    trainer.stopping = True
    trainer.finish()


@pytest.mark.full
def test_fresh_host_resumes_from_the_store(
    address: str, tmp_path: Path, reference_digests: dict[int, str], monkeypatch: pytest.MonkeyPatch
):
    from outlast.trainer.commands.sample import RunModel  # imports torch, which the killed writers below don't need

    stop_at(store_config(tmp_path / "first", address), 3)
    assert CheckpointStore(address).valid_steps() == [3, 2]
    config = store_config(tmp_path / "second", address)
    trained(config)
    begun = events_of(config, "start")[0]["step"]
    assert begun == 3
    assert digests_of(config) == {step: digest for step, digest in reference_digests.items() if step > 3}
    assert CheckpointStore(address).valid_steps() == [6, 4], "older ones are removed as on disk"
    assert CheckpointStore(address).steps().keys() == {6, 4}
    monkeypatch.setenv("OUTLAST_CACHE", str(tmp_path / "cache"))
    models = [RunModel(address), RunModel(address), RunModel(address, step=4)]
    assert [model.step for model in models] == [6, 6, 4]
    with pytest.raises(UserError, match="has no intact checkpoint of step 5; available steps: 4, 6"):
        RunModel(address, step=5)
    again = store_config(tmp_path / "third", address)
    trained(again)
    assert not events_of(again, "commit")
    done = checkpoint_files.done_marker(tmp_path / "third")
    assert done and done["digest"] == reference_digests[6]
    for file in (f for run in ("first", "second", "third") for f in (tmp_path / run).rglob("*") if f.is_file()):
        assert SECRET.encode() not in file.read_bytes()


@pytest.mark.full
def test_groups_lost_with_their_host_resume_on_another(tmp_path: Path):
    overrides: dict[str, Any] = {"checkpoint__store": tmp_path / "store", "checkpoint__interval": 5}
    lost = Launch(tmp_path / "lost", 2, training__min_unit_ms=30, **overrides)
    eventually(lambda: any(e["action"] == "store" for e in lost.events("checkpoint")), "a checkpoint is in the store")
    lost.popen.kill()  # and its groups with it
    lost.end()
    run = Launch(tmp_path / "elsewhere", 2, **overrides)
    assert run.end() == 0, run.output()
    assert min(e["step"] for e in run.events("commit")) > 5
    assert run.events("digest")[-1]["sha256"] == reference().final_digest


# --- Atomicity -------------------------------------------------------------------------------------


def download_newest(address: str, run_dir: Path) -> int | None:
    """Download into an empty run directory, and return the step of the newest intact checkpoint."""
    make_store_sync(store_config(run_dir, address)).download(lambda metadata, where: None)
    return checkpoint_files.newest_step(run_dir)


class KilledError(Exception):
    """The writer was killed."""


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


@pytest.mark.variations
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


@pytest.mark.variations
@pytest.mark.parametrize("content", [b"[" * 100_000, b'{"files": {}}'], ids=["nested", "no files"])
def test_damaged_manifest_is_skipped_with_a_notice(address: str, tmp_path: Path, content: bytes):
    for step in (2, 4):
        write_checkpoint(tmp_path / "run", step)
    upload_all(make_store_sync(store_config(tmp_path / "run", address)))
    RemoteFS(address).write("checkpoints/step-00000004/manifest.json", content)
    emitted: list[tuple[Any, ...]] = []
    make_store_sync(store_config(tmp_path / "other", address), emitted).download(lambda metadata, where: None)
    assert [(action, step) for action, step, _ in emitted] == [("skip", 4), ("fetch", 2)]
    assert "manifest.json is damaged" in emitted[0][2]["why"]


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


# --- Events ----------------------------------------------------------------------------------------


@pytest.mark.variations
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


@pytest.mark.variations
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


# --- Store failures --------------------------------------------------------------------------------


@pytest.mark.full
def test_temporary_store_outage_loses_nothing(
    tmp_path: Path, reference_digests: dict[int, str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(store_sync, "TRIES_S", (0.0,) * 6)
    place = tmp_path / "store"
    config = store_config(tmp_path / "run", str(place))
    trainer = tiny_trainer(config)
    trainer.begin()
    shutil.rmtree(place)
    place.write_text("no directory can be made here")

    def failures() -> list[dict[str, Any]]:
        return [e for e in events_of(config, "checkpoint") if e["action"] == "fail"]

    while trainer.more():
        trainer.train_step()
        if trainer.step == 3:
            eventually(lambda: trainer.keeper.maybe_save(3, True, trainer.generation) or failures(), "an upload failed")
    with pytest.raises(
        UnsavedError, match=r"the checkpoint of step 6 is in .*run, but not in .*store.* restart the run"
    ):
        trainer.finish()
    assert digests_of(config) == reference_digests, "the outage didn't stop training"
    assert checkpoint_files.done_marker(tmp_path / "run") is None
    assert failures()[0]["path"] == str(place) and all(e["store"] for e in failures())
    place.unlink()
    trainer.finish()
    assert events_of(config, "checkpoint")[-1]["action"] == "store_recovered"
    shutil.rmtree(place)
    checkpoint_files.unmark_done(tmp_path / "run")
    trained(config)
    assert checkpoint_files.done_marker(tmp_path / "run")
    assert CheckpointStore(str(place)).valid_steps() == [6, 4]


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


def test_only_a_group_without_other_sources_waits_for_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Otherwise the run would restart from step 0 although the store has its checkpoints."""
    place, waits = tmp_path / "store", list[float]()

    def find(*_: Any, **__: Any) -> None:
        raise OSError("the network is unreachable")

    monkeypatch.setattr(LocalFileSystem, "find", find)
    monkeypatch.setattr(time, "sleep", waits.append)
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


# --- Long tests against an S3 server ---------------------------------------------------------------

UPLOADER_SCRIPT = """
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[3])
from remote_stores import make_store_sync, store_config, upload_all, write_checkpoint
run_dir = Path(sys.argv[1])
sync = make_store_sync(store_config(run_dir, sys.argv[2], keep_latest_k=1))
for step in range(max([0, *sync.store.valid_steps()]) + 1, 10**6):
    write_checkpoint(run_dir, step)
    print(step, flush=True)
    upload_all(sync)
"""


@pytest.mark.full
def test_writer_killed_at_50_random_times_leaves_a_complete_checkpoint(bucket: str, tmp_path: Path):
    address, moments, newest = f"{bucket}/killed", random.Random(22), 0
    for number in range(50):
        args = [sys.executable, "-c", UPLOADER_SCRIPT, str(tmp_path / f"run{number}"), address, str(SUPPORT)]
        with subprocess.Popen(args, stdout=subprocess.PIPE) as writer:
            assert writer.stdout and writer.stdout.readline()
            time.sleep(moments.random() / 2)
            writer.kill()
        found = download_newest(address, tmp_path / f"after{number}") or 0
        assert found >= newest
        newest = found
    assert newest > 5, "the writers made progress; how much depends on the machine"


@pytest.mark.full
def test_temporary_server_outage_loses_nothing(
    bucket: str, server: Any, tmp_path: Path, reference_digests: dict[int, str]
):
    config = store_config(tmp_path / "run", f"{bucket}/gone")
    trainer = tiny_trainer(config)
    trainer.begin()
    trainer.train_step()
    server.stop()
    while trainer.more():
        trainer.train_step()
    ending = threading.Timer(60, server.start)
    ending.start()
    trainer.finish()
    ending.join()
    assert digests_of(config) == reference_digests
    assert {e["action"] for e in events_of(config, "checkpoint")} == {"save", "fail", "store", "store_recovered"}
    assert CheckpointStore(config.checkpoint.store).valid_steps() == [6, 4]
