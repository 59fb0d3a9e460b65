"""The remote checkpoint store: uploads are atomic, and a fresh host resumes from the newest checkpoint."""

# ruff: noqa: F811 (tests take the imported fixtures as parameters)

import random
import re
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cases import by_check
from remote_stores import (
    SECRET,
    address,  # noqa: F401
    bucket,  # noqa: F401
    server,  # noqa: F401
    store_config,
)
from runs import Process, TrainerLaunch, eventually, reference
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained

from outlast.core.checkpoint.sync import store_sync
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.errors import UnsavedError, UserError
from outlast.trainer.commands.sample import RunModel
from tests.unit.core.store.test_checkpoint_store import download_newest, stop_at


@pytest.fixture(scope="module")
def reference_digests(tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """Return the digests of an uninterrupted tiny run."""
    config = tiny_config(tmp_path_factory.mktemp("straight"))
    trained(config)
    return digests_of(config)


def test_fresh_host_resumes_from_the_store(
    address: str, tmp_path: Path, reference_digests: dict[int, str], monkeypatch: pytest.MonkeyPatch
):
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


def test_groups_lost_with_their_host_resume_on_another(tmp_path: Path):
    overrides: dict[str, Any] = {"checkpoint__store": tmp_path / "store", "checkpoint__interval": 5}
    lost = TrainerLaunch(tmp_path / "lost", 2, training__min_unit_ms=30, **overrides)
    eventually(lambda: any(e["action"] == "store" for e in lost.events("checkpoint")), "a checkpoint is in the store")
    lost.popen.kill()  # and its groups with it
    lost.end()
    run = TrainerLaunch(tmp_path / "elsewhere", 2, **overrides)
    assert run.end() == 0, run.output()
    assert min(e["step"] for e in run.events("commit")) > 5
    assert run.events("digest")[-1]["sha256"] == reference().final_digest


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
            eventually(
                lambda: (
                    trainer._outlast_engine.checkpoints.maybe_save(3, True, trainer._outlast_engine.checkpoint_state)
                    or failures()
                ),
                "an upload failed",
            )
    with pytest.raises(
        UnsavedError,
        match=r"the checkpoint of step 6 is in .*run, but not in .*store.* repeat the command on this disk",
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


def wait_for_uploads(writer: Process, count: int) -> None:
    """Wait until a `checkpoint_uploader` has completed `count` uploads and begun the next one."""
    eventually(lambda: writer.output().count("uploading") > count or writer.popen.poll() is not None, "an upload")
    assert writer.popen.poll() is None, writer.output()


def completed_uploads(writer: Process) -> dict[int, float]:
    """Return step -> seconds for each upload that a `checkpoint_uploader` has completed."""
    return {int(step): float(seconds) for step, seconds in re.findall(r"uploaded (\d+) (\S+)\n", writer.output())}


def test_writer_killed_at_random_times_leaves_a_complete_checkpoint(bucket: str, tmp_path: Path):
    """Writers are killed in turn in their second upload, and in their first, which cleans up after the last writer."""
    address, moments, newest, upload_s = f"{bucket}/killed", random.Random(22), 0, 0.0
    num_kills = by_check(3, full=50)
    for number in range(num_kills):
        writer = Process(tmp_path / f"{number}.out", tmp_path / f"run{number}", address, module="checkpoint_uploader")
        wait_for_uploads(writer, 0 if number % 2 else 1)
        upload_s = max(completed_uploads(writer).values(), default=upload_s)
        time.sleep(moments.random() * upload_s)
        writer.popen.kill()
        assert writer.end() == -signal.SIGKILL, writer.output()
        found = download_newest(address, tmp_path / f"after{number}") or 0
        assert found >= max([newest, *completed_uploads(writer)])
        newest = found
    assert newest >= num_kills / 2


def test_temporary_server_outage_loses_nothing(
    bucket: str, server: Any, tmp_path: Path, reference_digests: dict[int, str], monkeypatch: pytest.MonkeyPatch
):
    """The server returns only after several uploads have failed at the end of the run."""
    import s3fs

    assert sum(store_sync.TRIES_S) > 60, "the real delays outlast an outage of a minute"
    monkeypatch.setattr(store_sync, "TRIES_S", (0.1,) * 1000)
    monkeypatch.setattr(s3fs.S3FileSystem, "retries", 1)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    s3fs.S3FileSystem.clear_instance_cache()  # a client reads the variable when it is created
    config = store_config(tmp_path / "run", f"{bucket}/gone")
    trainer = tiny_trainer(config)
    trainer.begin()
    trainer.train_step()
    server.stop()
    while trainer.more():
        trainer.train_step()

    def count_failures() -> int:
        return sum(e["action"] == "fail" for e in events_of(config, "checkpoint"))

    def restart_server(num_failures: int) -> None:
        try:
            eventually(lambda: count_failures() >= num_failures, "the last upload is retried")
        finally:
            server.start()

    with ThreadPoolExecutor(1) as pool:
        restart = pool.submit(restart_server, count_failures() + 3)
        trainer.finish()
        restart.result()
    s3fs.S3FileSystem.clear_instance_cache()
    assert digests_of(config) == reference_digests
    assert {e["action"] for e in events_of(config, "checkpoint")} == {"save", "fail", "store", "store_recovered"}
    assert CheckpointStore(config.checkpoint.store).valid_steps() == [6, 4]
