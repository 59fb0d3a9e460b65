"""The object-store driver layer, against directories and an S3 server on loopback."""

import errno
import itertools
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from outlast.config.store_urls import check_store
from outlast.core.store.client import remote_fs as remote_module
from outlast.core.store.client.driver_isolation import allowing_drivers
from outlast.core.store.client.remote_fs import RemoteFS, is_permanent
from outlast.errors import ConfigError


class S3Server:
    """Serve moto's S3 behind a hook through which a test can change requests and responses."""

    def __init__(self) -> None:
        from moto.server import create_backend_app

        self.moto = create_backend_app("s3")
        self.hook: Callable[[Any], Any] = lambda request: None
        self._lock = threading.Lock()

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Any:
        from werkzeug import Request

        if response := self.hook(Request(environ, populate_request=False)):
            return response(environ, start_response)
        with self._lock:  # unlike S3, moto checks a condition and writes in two steps
            return self.moto(environ, start_response)


def s3_error(status: int, code: str) -> Any:
    """Return an error response in S3's format."""
    from werkzeug import Response

    return Response(f"<Error><Code>{code}</Code><Message>{code}</Message></Error>", status)


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    """Start a server with the empty bucket `remote`, and point the driver at it, which runs in this process."""
    s3fs = pytest.importorskip("s3fs", reason="s3fs isn't installed")
    pytest.importorskip("moto.server", reason="moto isn't installed")
    from werkzeug.serving import make_server

    app = S3Server()
    server = make_server("127.0.0.1", 0, app, threaded=True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.port}")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    s3fs.S3FileSystem.clear_instance_cache()
    fs = fsspec.filesystem("s3")
    fs.makedirs("remote", exist_ok=True)
    for path in fs.find("remote"):
        fs.rm_file(path)
    with allowing_drivers():
        yield app
    s3fs.S3FileSystem.clear_instance_cache()
    server.shutdown()


def assert_one_winner(address: str, num_writers: int = 4) -> None:
    """Race writers for one file; exactly one must win, and the others must read its complete data."""
    start = threading.Barrier(num_writers, timeout=60)

    def claim(number: int) -> tuple[bool, bytes, bytes]:
        remote, data = RemoteFS(address), bytes([number]) * 200_000
        start.wait()
        return remote.create("run/owner", data), data, remote.read("run/owner")

    with ThreadPoolExecutor(num_writers) as pool:
        results = list(pool.map(claim, range(num_writers)))
    (winner,) = [data for won, data, _ in results if won]
    assert all(read == winner for _, _, read in results)
    assert RemoteFS(address).files() == {"run/owner": len(winner)}


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_one_of_concurrent_creates_wins_in_a_directory(tmp_path: Path, scheme: str):
    for attempt in range(20):
        assert_one_winner(f"{scheme}{tmp_path}/{attempt}")


def test_create_works_in_a_directory_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def link(*_: Any) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(os, "link", link)
    remote = RemoteFS(str(tmp_path))
    assert [remote.create("owner", b"first"), remote.create("owner", b"second!")] == [True, False]
    assert remote.files() == {"owner": 5}


@pytest.mark.parametrize("reply", ["aws", "no condition in the error", "conflict"])
def test_one_of_concurrent_creates_wins_on_s3(s3: S3Server, reply: str):
    all_checked = threading.Barrier(4, timeout=60)

    def hold_writes(request: Any) -> Any:
        if request.method != "PUT":
            return None
        if all_checked.wait() == 0 or reply == "aws":
            return None
        return (
            s3_error(409, "ConditionalRequestConflict") if reply == "conflict" else s3_error(412, "PreconditionFailed")
        )

    def hook(request: Any) -> Any:
        response = hold_writes(request)
        if response:
            written.wait(60)
        return response

    written, moto = threading.Event(), s3.moto

    def record_write(environ: dict[str, Any], start_response: Any) -> Any:
        response = moto(environ, start_response)
        if environ["REQUEST_METHOD"] == "PUT":
            written.set()
        return response

    s3.hook, s3.moto = hook, record_write
    assert_one_winner("s3://remote/race")


@pytest.mark.parametrize("server", ["rejects", "ignores"])
def test_create_falls_back_without_conditional_writes(s3: S3Server, server: str):
    def hook(request: Any) -> Any:
        if request.environ.pop("HTTP_IF_NONE_MATCH", None) and server == "rejects":
            return s3_error(501, "NotImplemented")
        return None

    s3.hook = hook
    remote = RemoteFS("s3://remote/old")
    assert [remote.create("owner", b"first"), remote.create("owner", b"second")] == [True, False]
    assert remote.read("owner") == b"first"


def driver_error(**attributes: Any) -> Exception:
    """Return an error with the attributes that gcsfs (`code`) or Azure's SDK (`status_code`) set."""
    return type("DriverError", (Exception,), attributes)()


@pytest.mark.parametrize(
    ("error", "permanent"),
    [
        (ImportError("Install gcsfs"), True),
        (OSError("Forbidden: b/bucket/o\nno storage.objects.list access"), True),
        (driver_error(code=401), True),
        (driver_error(status_code=403), True),
        (driver_error(response=SimpleNamespace(status_code=403)), True),  # huggingface_hub
        (driver_error(code=503), False),
        (driver_error(status_code=None), False),
        (OSError(errno.EIO, "Input/output error"), False),
        (TimeoutError(), False),
    ],
)
def test_errors_of_other_drivers_are_classified(error: Exception, permanent: bool):
    assert is_permanent(error) == permanent


class OtherCloud(MemoryFileSystem):
    """A driver with the habits that gcsfs, adlfs and huggingface_hub have in their sources, and s3fs lacks."""

    protocol = "other"
    _strip_protocol = classmethod(lambda cls, path: "/" + path.removeprefix("other://").strip("/"))

    def __init__(self):
        super().__init__()
        self.listed_sizes, self.pending_copies = {}, []

    def find(self, path, **options):
        found = super().find(path, **options)
        self.listed_sizes |= {name: self.size(name) for name in found}
        return found

    def cat_file(self, path, start=None, end=None):
        data = super().cat_file(path)[: self.listed_sizes.get(path)]
        if not data and end:
            raise driver_error(status_code=416)
        return data[start:end]

    def cp_file(self, source, destination):
        self.pipe_file(destination, b"")
        self.pending_copies.append((source, destination))

    def rm_file(self, path):
        if not self.exists(path):
            raise driver_error(response=SimpleNamespace(status_code=404))
        super().rm_file(path)

    def invalidate_cache(self, path=None):
        self.listed_sizes.clear()
        while self.pending_copies:
            source, destination = self.pending_copies.pop()
            self.pipe_file(destination, self.cat_file(source))


@pytest.fixture
def other_cloud(tmp_path, monkeypatch):
    monkeypatch.setattr(RemoteFS, "_open", lambda _: (OtherCloud(), f"/{tmp_path.name}"))
    monkeypatch.setattr(remote_module, "COPY_POLL_S", 0.0)
    yield RemoteFS("other://")
    OtherCloud().rm(f"/{tmp_path.name}", recursive=True)


def test_a_file_that_has_grown_since_a_listing_is_read_whole(other_cloud):
    other_cloud.write("file", b"short")
    assert other_cloud.files() == {"file": 5}
    other_cloud.write("file", b"much longer")
    assert other_cloud.read("file") == b"much longer"


def test_an_empty_file_can_be_read_and_a_missing_one_removed(other_cloud):
    other_cloud.write("empty", b"")
    other_cloud.remove("missing")
    assert other_cloud.read("empty", 10) == b""


def test_a_copy_is_complete_when_the_call_returns(other_cloud):
    other_cloud.write("file", b"data")
    other_cloud.copy("file", "copy")
    assert not OtherCloud().pending_copies and other_cloud.read("copy") == b"data"


def test_rotated_credentials_are_picked_up(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    file = tmp_path / "credentials"

    def rotate(key: str) -> None:
        file.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = dummy\n")
        s3.hook = lambda r: None if f"={key}/" in r.headers["Authorization"] else s3_error(403, "InvalidAccessKeyId")

    rotate("dummy1")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    fsspec.get_filesystem_class("s3").clear_instance_cache()
    remote = RemoteFS("s3://remote/run")
    remote.write("file", b"data")
    rotate("dummy2")
    assert remote.read("file") == b"data"
    remote.put(file, "other")
    rotate("dummy3")
    remote.get("file", tmp_path / "down")
    assert (tmp_path / "down").read_bytes() == b"data"


@pytest.mark.parametrize("store", ["folder", "s3"])
def test_large_transfers_report_progress_in_small_steps(
    store: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    if store == "s3":
        request.getfixturevalue("s3")
    remote = RemoteFS("s3://remote/large" if store == "s3" else str(tmp_path / "store"))
    data, reports = os.urandom(2 * remote_module.CHUNK_BYTES + 1), [0]
    (tmp_path / "up").write_bytes(data)
    monkeypatch.setattr(remote_module._Progress, "_record", lambda _, size, value: reports.append(value))
    for transfer in (lambda: remote.put(tmp_path / "up", "a/file"), lambda: remote.get("a/file", tmp_path / "down")):
        reports[1:] = []
        transfer()
        assert reports[-1] == len(data)
        assert max(after - before for before, after in itertools.pairwise(reports)) <= remote_module.CHUNK_BYTES
    assert (tmp_path / "down").read_bytes() == data


def test_the_work_after_a_file_is_no_stall(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    watchdogs = list[remote_module._Progress]()
    errors = list[TimeoutError | None]()
    monkeypatch.setattr(remote_module, "_transfer_with_driver", lambda *args: watchdogs.append(args[-1]))

    def take_long(_: str) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(remote_module, "STALLED_S", 0.0)
            errors.append(watchdogs[0].check())

    RemoteFS(str(tmp_path)).put_files({"stored": tmp_path / "up"}, take_long)
    assert errors == [None]


def test_a_stalled_transfer_is_cancelled_when_it_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    os.mkfifo(tmp_path / "slow")
    monkeypatch.setattr(remote_module, "STALLED_S", 0.05)
    (tmp_path / "up").write_bytes(bytes(2 * remote_module.CHUNK_BYTES))
    with pytest.raises(TimeoutError, match="transfer stalled"):
        RemoteFS(str(tmp_path)).put(tmp_path / "up", "slow")
    assert 0 < len((tmp_path / "slow").read_bytes()) <= remote_module.CHUNK_BYTES


@pytest.mark.parametrize(
    ("address", "has_secret"),
    [
        ("abfs://runs@account.dfs.core.windows.net/mine", False),
        ("az://runs@account.blob.core.windows.net/mine", False),
        ("sftp://me@host/runs", False),
        ("abfs://runs:secret@account.dfs.core.windows.net/mine", True),
        ("abfs://runs@secret@account.dfs.core.windows.net/mine", True),
        ("abfs://runs@account.dfs.core.windows.net/mine?sig=secret", True),
        ("sftp://me:secret@host/runs", True),
        ("https://secret@host/runs", True),
    ],
)
def test_a_name_before_the_at_sign_is_not_a_secret(address: str, has_secret: bool, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda _: os.__spec__)  # as if the drivers were installed
    with pytest.raises(ConfigError, match="password or signature") if has_secret else nullcontext():
        check_store("checkpoint.store", address)


def test_only_the_scripts_own_files_appear_in_its_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    RemoteFS(str(tmp_path)).write("of_the_store", b"")
    fsspec.filesystem("file").pipe_file(str(tmp_path / "of_the_script"), b"")
    assert "of_the_store" not in caplog.text and "of_the_script" in caplog.text
