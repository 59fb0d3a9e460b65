"""`outlast launch --with-others --checkpoint.store`: hosts that share only a bucket train one run."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from cases import in_release
from forked import outlast
from fsspec import AbstractFileSystem
from fsspec.implementations.memory import MemoryFileSystem
from huggingface_hub import HfFileSystem
from remote_stores import bucket, server  # noqa: F401 (fixtures)
from runs import eventually
from threaded_lighthouse import ThreadedLighthouse

from outlast.core.store.client.remote_fs import RemoteFS
from outlast.errors import ConfigError
from outlast.launch.multinode.discovery import Discovery
from outlast.launch.multinode.shared_files import StoreFiles

SCRIPT = """
import os, pathlib, time, torch, torch.distributed.fsdp, outlast

torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
if int(os.environ.get("WORLD_SIZE", 1)) > 1:
    torch.distributed.fsdp.fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters())
with outlast.run("alone", model, optimizer, steps=400, microbatches=3, checkpoint_every=5) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.3 * pathlib.Path("../slow").exists())
            microbatch.backward(model(torch.randn(4, 8)).square().mean(), 1)
        optimizer.step()
        optimizer.zero_grad()
if run.is_leader:
    print("saving the model")
"""


def test_concurrent_launchers_get_their_own_numbers_and_one_lighthouse(bucket, monkeypatch, tmp_path):  # noqa: F811
    monkeypatch.setenv("OUTLAST_TOKEN", "secret")
    files = StoreFiles(f"{bucket}/elected", tmp_path)
    with ThreadedLighthouse(files.open(), files.run_id) as lighthouse, ThreadPoolExecutor(4) as pool:

        def start(_):
            discovery = Discovery(StoreFiles(f"{bucket}/elected", tmp_path), "127.0.0.1", lambda _: lighthouse.endpoint)
            discovery.watch(lambda _: None)
            return discovery

        launches = [*pool.map(start, range(4))]
        try:
            eventually(lambda: all(each.lighthouse for each in launches), "a lighthouse is elected")
            assert sorted(each.first for each in launches) == [0, 100, 200, 300]
            assert sorted(each.serving for each in launches) == [0, 0, 0, 1]
            monkeypatch.setenv("OUTLAST_TOKEN", "another")
            with pytest.raises(ConfigError, match="another OUTLAST_TOKEN"):
                start(0)
        finally:
            for each in launches:
                each.close()


@pytest.mark.parametrize("reaction", ["ignores", "rejects"])
def test_a_store_without_conditional_writes_is_rejected(bucket, monkeypatch, tmp_path, reaction):  # noqa: F811
    from moto.s3.responses import S3Response

    put = S3Response.put_object

    def put_without_condition(self):
        if reaction == "rejects" and "If-None-Match" in self.headers:  # as Backblaze B2 is reported to
            return 501, {}, "<Error><Code>NotImplemented</Code><Message>not implemented</Message></Error>"
        self.headers = type(self.headers)({k: v for k, v in self.headers.items() if k.lower() != "if-none-match"})
        return put(self)

    monkeypatch.setattr(S3Response, "put_object", put_without_condition)
    monkeypatch.setenv("OUTLAST_TOKEN", "secret")
    with pytest.raises(ConfigError, match=r"has no conditional writes.*omit --with-others"):
        StoreFiles(f"{bucket}/unconditional", tmp_path).open()


@pytest.mark.parametrize("missing", [("link", "replace"), ("link",), ("replace",), ()])
def test_a_directory_needs_links_and_renames_which_mounted_buckets_lack(tmp_path, monkeypatch, missing):
    def unsupported(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    for name in missing:
        monkeypatch.setattr(os, name, unsupported)
    assert RemoteFS(str(tmp_path)).has_conditional_writes() == (not missing)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("driver", ["inherits_pipe_file", "caches_reads", "memory"])
def test_a_driver_that_imitates_conditions_or_returns_old_contents_is_rejected(tmp_path, monkeypatch, driver):
    if driver == "inherits_pipe_file":
        assert HfFileSystem.pipe_file is AbstractFileSystem.pipe_file
        monkeypatch.delattr(MemoryFileSystem, "pipe_file")
    elif driver == "caches_reads":
        monkeypatch.setattr(MemoryFileSystem, "cat_file", lambda *_, **__: b"first")
    assert RemoteFS(f"memory://{tmp_path}").has_conditional_writes() == (driver == "memory")


@pytest.mark.parametrize(
    ("flags", "token", "message"),
    [
        (["--checkpoint.store=store"], "", "OUTLAST_TOKEN is not set"),
        *in_release(
            ([], "secret", "give the same --checkpoint.store"),
            (["--nodes-per-group=2"], "secret", "give the same --checkpoint.store"),
        ),
    ],
)
def test_mistakes_are_rejected_in_one_line(tmp_path, flags, token, message):
    (tmp_path / "train.py").write_text(SCRIPT)
    done = outlast("launch", "train.py", "--with-others", *flags, cwd=tmp_path, OUTLAST_TOKEN=token)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2 and message in line
