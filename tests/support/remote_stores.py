"""Fixtures that provide remote checkpoint stores, and helpers that upload fake checkpoints to them."""

import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from runs import eventually
from tiny_runs import tiny_config

from outlast.core.checkpoint.sync.store_sync import StoreSync
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.client.driver_client import helper
from outlast.launch.helpers.lighthouse import free_port
from outlast.programs.engine_setup import describe_launcher
from outlast.trainer.config import Config
from outlast.utils.files.atomic_fs import staging_dir

SECRET = "nobody-may-read-this"


@pytest.fixture(params=["folder", "memory", "s3"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """Yield the address of an empty store."""
    match request.param:
        case "folder":
            yield str(tmp_path / "store")
        case "memory":
            yield f"memory://{tmp_path}"
        case _:
            yield f"{request.getfixturevalue('bucket')}/{tmp_path.name}"


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    """Run an S3 server on loopback, whose buckets survive a restart."""
    s3fs = pytest.importorskip("s3fs", reason="s3fs isn't installed")
    moto = pytest.importorskip("moto.server", reason="moto isn't installed")
    port = free_port()
    s3_server = moto.ThreadedMotoServer("127.0.0.1", port, verbose=False)
    with pytest.MonkeyPatch.context() as patch:
        s3_server.start()
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
        patch.setenv("AWS_ACCESS_KEY_ID", "user")
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        patch.setenv("AWS_DEFAULT_REGION", "us-east-1")
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        s3fs.S3FileSystem.clear_instance_cache()  # a cached client has the port of an earlier module's server
        yield s3_server
        helper.kill()
        s3_server.stop()


@pytest.fixture(scope="module")
def bucket(server: Any) -> str:
    """Return a bucket on the server, in which each test uses its own prefix."""
    import fsspec

    fsspec.filesystem("s3").makedirs("bucket", exist_ok=True)  # an earlier module's server may have created it
    return "s3://bucket"


def store_config(run_dir: Path, address: str, **checkpoint: Any) -> Config:
    """Return the config of a tiny run that uploads its checkpoints to a store."""
    return tiny_config(run_dir, checkpoint={"store": address, "keep_latest_k": 2, **checkpoint})


def write_checkpoint(run_dir: Path, step: int, seed: int = 0, **metadata: object) -> None:
    """Write a small fake checkpoint, without torch."""
    with staging_dir(checkpoint_files.checkpoint_path(run_dir, step)) as folder:
        (folder / "state.json").write_text(json.dumps({"trajectory": {}, "step": step, **metadata}))
        (folder / "tensors").write_bytes(random.Random(step + seed).randbytes(999))
        checkpoint_files.install(
            folder, run_dir, step, {path.name: checkpoint_files.manifest_entry(path) for path in folder.iterdir()}
        )


def make_store_sync(config: Config, emitted: list[tuple[Any, ...]] | None = None) -> StoreSync:
    """Return a store synchronizer without a trainer, which appends its events to a list."""
    emitted = [] if emitted is None else emitted
    return StoreSync(
        config, describe_launcher(), set(), lambda *args, **fields: emitted.append((*args, fields)), lambda text: None
    )


def upload_all(sync: StoreSync) -> None:
    """Upload until nothing is pending."""
    sync.schedule_upload()
    sync.expedite()
    eventually(lambda: not sync.poll(), "everything is uploaded")
