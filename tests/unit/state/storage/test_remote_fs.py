"""The object-store driver layer, against directories and an S3 server on loopback."""

import errno
import itertools
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import fsspec
import pytest
from runs import Launch, end_all, eventually

from outlast.audit import audit
from outlast.config.store_urls import check_store
from outlast.errors import ConfigError
from outlast.state.storage import remote_fs as remote_module
from outlast.state.storage import s3_transfer
from outlast.state.storage.remote_fs import RemoteFS, describe_error, is_permanent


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
    """Start a server with the empty bucket `remote`, and point the driver at it."""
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


@pytest.mark.variations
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


@pytest.mark.variations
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


@pytest.mark.variations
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


@pytest.mark.full
def test_s3_errors_are_classified(s3: S3Server, monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(FileNotFoundError) as missing:
        RemoteFS("s3://no-such-bucket/run").create("owner", b"")
    assert is_permanent(missing.value)
    for status, code, permanent in [
        (403, "AccessDenied", True),
        (401, "Unauthorized", True),
        (400, "ExpiredToken", True),
        (400, "InvalidToken", True),
        (409, "OperationAborted", False),
    ]:
        s3.hook = lambda _, status=status, code=code: s3_error(status, code)
        with pytest.raises(OSError, match=code) as caught:
            RemoteFS("s3://remote/run").files()
        assert is_permanent(caught.value) == permanent == ("credentials" in describe_error(caught.value))


@pytest.mark.full
def test_an_earlier_listing_hides_no_object(s3: S3Server):
    remote = RemoteFS("s3://remote/run")
    remote.write("log/a", b"a")
    remote.files()
    fsspec.filesystem("s3", skip_instance_cache=True).pipe_file("remote/run/log/b", b"b")
    assert remote.read("log/b") == b"b"


@pytest.mark.full
def test_create_names_expired_credentials(s3: S3Server):
    s3.hook = lambda _: s3_error(400, "ExpiredToken")
    with pytest.raises(PermissionError, match="ExpiredToken"):
        RemoteFS("s3://remote/run").create("owner", b"first")


@pytest.mark.full
def test_a_create_that_is_throttled_by_another_write_has_lost(s3: S3Server):
    other = fsspec.filesystem("s3", skip_instance_cache=True)

    def hook(request: Any) -> Any:
        if "If-None-Match" not in request.headers:
            return None
        s3.hook = lambda _: None
        other.pipe_file("remote/run/owner", b"first")
        return s3_error(429, "TooManyRequests")

    s3.hook = hook
    assert not RemoteFS("s3://remote/run").create("owner", b"second")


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
        (driver_error(code=503), False),
        (driver_error(status_code=None), False),
        (OSError(errno.EIO, "Input/output error"), False),
        (TimeoutError(), False),
    ],
)
def test_errors_of_other_drivers_are_classified(error: Exception, permanent: bool):
    assert is_permanent(error) == permanent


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


@pytest.mark.full
def test_a_run_writes_each_record_once_and_outlasts_expired_credentials(s3: S3Server, tmp_path: Path):
    records, expired = list[str](), threading.Event()

    def hook(request: Any) -> Any:
        if expired.is_set():
            return s3_error(400, "ExpiredToken")
        if request.method == "PUT" and "/rounds/log/" in request.path:
            records.append(request.path)
        return None

    s3.hook, alerts = hook, tmp_path / "alerts"
    alerts.touch()
    (notify := tmp_path / "notify").write_text(f'#!/bin/sh\necho "$1" >> {alerts}\n')
    notify.chmod(0o755)
    ft = {"bucket": "s3://remote/run", "semi_sync_method": "diloco", "sync_steps": 2, "detection": 4.0}
    settings: dict[str, Any] = {f"fault_tolerance__{key}": value for key, value in ft.items()}
    settings |= {"training__steps": 40, "training__global_batch_size": 2, "alerts__to": f'["{notify}"]'}
    try:
        run = Launch(tmp_path / "run", 2, **settings)
        eventually(lambda: len(records) >= 8, "some rounds")
        assert len(records) == len({*records}), "R2 rejects a second write to a key within a second"
        expired.set()
        eventually(lambda: "credentials have expired" in alerts.read_text(), "an alert")
        expired.clear()
        assert "renew them" in run.end_in_order()
    finally:
        end_all()
    assert "the bucket works again" in alerts.read_text()
    report = audit(run.events())
    assert report.broken == () and {incident.kind for incident in report.incidents} == {"bucket"}


@pytest.mark.variations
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


def test_a_stalled_transfer_is_cancelled_when_it_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    os.mkfifo(tmp_path / "slow")
    monkeypatch.setattr(remote_module, "STALLED_S", 0.05)
    (tmp_path / "up").write_bytes(bytes(2 * remote_module.CHUNK_BYTES))
    with pytest.raises(TimeoutError, match="transfer stalled"):
        RemoteFS(str(tmp_path)).put(tmp_path / "up", "slow")
    assert 0 < len((tmp_path / "slow").read_bytes()) <= remote_module.CHUNK_BYTES


def random_files(directory: Path, *sizes: int) -> dict[str, Path]:
    """Write files of random bytes, and return them by a name in the store."""
    files = {f"dir/{number}.json": directory / f"{number}.json" for number in range(len(sizes))}
    for file, size in zip(files.values(), sizes, strict=True):
        file.write_bytes(os.urandom(size))
    return files


def assert_round_trip(files: dict[str, Path], directory: Path) -> None:
    """Upload files and download them again; each must be reported, and arrive unchanged."""
    remote, done = RemoteFS("s3://remote/run"), list[str]()
    remote.put_files(files, done.append)
    remote.get_files({name: directory / name for name in files}, done.append)
    assert done == [*files, *files]
    assert all((directory / name).read_bytes() == file.read_bytes() for name, file in files.items())


@pytest.mark.full
def test_only_the_part_whose_connection_stalls_is_repeated(
    s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    from werkzeug import Response

    monkeypatch.setattr(s3_transfer, "SILENCE_S", 5.0)
    requests, over, part_bytes = Counter[tuple[str, str]](), threading.Event(), 8 << 20
    upload, download = ("/remote/run/dir/0.json", "2"), ("/remote/run/dir/0.json", f"bytes=0-{part_bytes - 1}")

    def half_a_part() -> Iterator[bytes]:
        yield bytes(part_bytes // 2)
        over.wait(300)

    def hook(request: Any) -> Any:
        if number := request.args.get("partNumber") or request.headers.get("Range"):
            requests[part := (request.path, number)] += 1
            if part == upload and requests[part] == 1:
                over.wait(300)  # without reading the body
                return s3_error(500, "InternalError")
            if part == download and requests[part] == 1:
                return Response(half_a_part(), 206, {"Content-Length": str(part_bytes)})
        return None

    s3.hook = hook
    try:
        assert_round_trip(random_files(tmp_path, 2 * part_bytes + 1, part_bytes + 1, 0, 10), tmp_path / "down")
    finally:
        over.set()
    assert {part: count for part, count in requests.items() if count > 1} == {upload: 2, download: 2}


@pytest.mark.full
def test_files_share_a_window_that_small_requests_bypass(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(s3_transfer, "SILENCE_S", 300.0)
    remote, arrived, gate = RemoteFS("s3://remote/run"), list[str](), threading.Semaphore(0)

    def hook(request: Any) -> None:
        if "/dir/" in request.path:
            arrived.append(request.path)
            gate.acquire(timeout=300)

    s3.hook, files = hook, random_files(tmp_path, *[10] * (s3_transfer.CONNECTIONS + 2))
    with ThreadPoolExecutor(1) as thread:
        upload = thread.submit(remote.put_files, files)
        try:
            eventually(lambda: len(arrived) == s3_transfer.CONNECTIONS, "the window is full")
            assert remote.create("owner", b"first") and len(arrived) == s3_transfer.CONNECTIONS
            gate.release()
            eventually(lambda: len(arrived) == s3_transfer.CONNECTIONS + 1, "the next file takes the free place")
        finally:
            gate.release(len(files))
        upload.result()


@pytest.mark.full
def test_a_stalled_transfer_does_not_delay_an_exit(s3: S3Server, tmp_path: Path):
    program = """
import pathlib, sys, threading
from outlast.state.storage import remote_fs, s3_transfer
s3_transfer.SILENCE_S = 3000
put = remote_fs.RemoteFS("s3://remote/run").put
threading.Thread(target=put, args=(pathlib.Path(sys.executable), "file"), daemon=True).start()
sys.stdin.read()
"""
    arrived, over = threading.Event(), threading.Event()
    s3.hook = lambda _: arrived.set() or (over.wait(300) and s3_error(403, "AccessDenied"))
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as child:
        try:
            assert arrived.wait(120)
            child.communicate(timeout=120)
        finally:
            over.set()
            child.kill()
    assert child.returncode == 0


@pytest.mark.full
@pytest.mark.parametrize("lacking", ["s3transfer", "If-Match", "stable ETags", "speed"])
def test_transfers_fall_back_to_s3fs(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacking: str):
    if lacking == "s3transfer":
        for name in "s3transfer", "s3transfer.manager":
            monkeypatch.setitem(sys.modules, name, None)
    elif lacking == "speed":
        monkeypatch.setattr(s3_transfer, "SILENCE_S", 0.1)
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
        s3.hook = lambda request: time.sleep(0.5) if request.method in ("PUT", "GET") else None
    else:
        error = s3_error(501, "NotImplemented") if lacking == "If-Match" else s3_error(412, "PreconditionFailed")
        s3.hook = lambda request: error if "If-Match" in request.headers else None
    assert_round_trip(random_files(tmp_path, 0, 2 * remote_module.CHUNK_BYTES + 1), tmp_path / "down")


@pytest.mark.full
@pytest.mark.parametrize("source", ["fsspec", "client_kwargs", "profile"])
def test_transfers_use_the_settings_of_s3fs(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str):
    endpoint, requests = os.environ["AWS_ENDPOINT_URL"], list[Any]()
    client = {"aws_access_key_id": "mine", "aws_secret_access_key": "dummy", "endpoint_url": endpoint}
    (tmp_path / "config").write_text(
        "[profile mine]\n" + "".join(f"{key} = {value}\n" for key, value in client.items())
    )
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{endpoint}/wrong")
    if source == "profile":
        monkeypatch.delenv("AWS_ENDPOINT_URL")
    settings = {
        "fsspec": {"key": "mine", "secret": "dummy", "endpoint_url": endpoint},
        "client_kwargs": {"client_kwargs": client, "config_kwargs": {"connector_args": {"keepalive_timeout": 5}}},
        "profile": {"profile": "mine"},
    }[source] | {"requester_pays": True, "s3_additional_kwargs": {"ServerSideEncryption": "AES256"}}
    monkeypatch.setitem(fsspec.config.conf, "s3", settings)
    s3.hook = requests.append
    assert_round_trip(random_files(tmp_path, 10), tmp_path / "down")
    for request in requests:
        assert request.path == "/remote/run/dir/0.json" and "=mine/" in request.headers["Authorization"]
        assert request.headers["x-amz-request-payer"] == "requester"
    assert requests[0].headers["x-amz-server-side-encryption"] == "AES256"
    assert requests[0].content_type == "application/json"


@pytest.mark.full
@pytest.mark.parametrize("is_requested", [False, True])
def test_a_custom_endpoint_gets_optional_checksums_only_on_request(
    s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_requested: bool
):
    if is_requested:
        monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_supported")
    remote, requests = RemoteFS("s3://remote/run"), list[Any]()
    s3.hook = requests.append
    remote.write("small", b"data")
    remote.put_files(random_files(tmp_path, 10, remote_module.CHUNK_BYTES + 1))
    has_checksum = ["x-amz-sdk-checksum-algorithm" in r.headers for r in requests if r.method == "PUT"]
    assert has_checksum == [is_requested] * 4


@pytest.mark.full
def test_a_transfer_raises_the_errors_of_s3fs(s3: S3Server, tmp_path: Path):
    remote = RemoteFS("s3://remote/run")
    with pytest.raises(FileNotFoundError):
        remote.get("missing", tmp_path / "missing")
    with pytest.raises(FileNotFoundError):
        remote.put(tmp_path / "missing", "missing")
    s3.hook = lambda _: s3_error(400, "ExpiredToken")
    with pytest.raises(PermissionError, match="ExpiredToken") as caught:
        remote.put_files(random_files(tmp_path, 10))
    assert "credentials have expired" in describe_error(caught.value)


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
