"""The object-store driver layer, against directories and an S3 server on loopback."""

import base64
import os
import subprocess
import sys
import threading
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fsspec
import pytest
from cases import in_full
from runs import TrainerLaunch, end_all, eventually

from outlast.audit import audit
from outlast.core.store.client import remote_fs as remote_module
from outlast.core.store.client import s3_transfer
from outlast.core.store.client.remote_fs import RemoteFS, describe_error, is_permanent
from outlast.core.store.store_ownership import StoreClaim
from outlast.errors import ConfigError
from tests.unit.core.store.client.test_remote_fs import S3Server, s3_error
from tests.unit.core.store.client.test_remote_fs import s3 as s3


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


def test_an_earlier_listing_hides_no_object(s3: S3Server):
    remote = RemoteFS("s3://remote/run")
    remote.write("log/a", b"a")
    remote.files()
    fsspec.filesystem("s3", skip_instance_cache=True).pipe_file("remote/run/log/b", b"b")
    assert remote.read("log/b") == b"b"


def test_create_names_expired_credentials(s3: S3Server):
    s3.hook = lambda _: s3_error(400, "ExpiredToken")
    with pytest.raises(PermissionError, match="ExpiredToken"):
        RemoteFS("s3://remote/run").create("owner", b"first")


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


def test_a_throttled_request_is_repeated_by_itself(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """R2 accepts one write per second to an object, and the test of conditional writes makes three in a row."""
    monkeypatch.setenv("AWS_RETRY_MODE", "standard")
    fsspec.filesystem("s3").clear_instance_cache()
    writes = Counter[str]()

    def throttle_every_other_write(request: Any) -> Any:
        if request.method != "PUT":
            return None
        writes[request.path] += 1
        if writes[request.path] % 2:
            return None
        request.get_data()
        return s3_error(429, "ServiceUnavailable")

    s3.hook = throttle_every_other_write
    assert RemoteFS("s3://remote/run").has_conditional_writes()
    for _ in range(2):
        assert_round_trip(random_files(tmp_path, 1000), tmp_path / "downloaded")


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
        run = TrainerLaunch(tmp_path / "run", 2, **settings)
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


def test_a_stalled_transfer_does_not_delay_an_exit(s3: S3Server, tmp_path: Path):
    program = """
import pathlib, sys, threading
from outlast.core.store.client import remote_fs, s3_transfer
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


@pytest.mark.parametrize("lacking", ["s3transfer", *in_full("If-Match", "stable ETags", "speed")])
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


def test_ranges_may_come_with_the_checksum_of_the_whole_object(s3, tmp_path):
    from werkzeug import Response

    files = random_files(tmp_path, remote_module.CHUNK_BYTES + 1)
    checksum = base64.b64encode(zlib.crc32(files["dir/0.json"].read_bytes()).to_bytes(4)).decode()

    def add_checksum(request):
        if "Range" not in request.headers:
            return None
        response = Response.from_app(s3.moto, request.environ)
        response.headers["x-amz-checksum-crc32"] = checksum
        return response

    s3.hook = add_checksum
    assert_round_trip(files, tmp_path / "down")
    assert RemoteFS("s3://remote/run").read("dir/0.json", 4) == files["dir/0.json"].read_bytes()[:4]


def is_completion(request):
    return request.method == "POST" and "uploadId" in request.args


@pytest.mark.timing
def test_joining_the_parts_may_take_longer_than_other_requests(s3, tmp_path, monkeypatch):
    pytest.importorskip("botocore", minversion="1.43.72")  # earlier versions have one timeout for all requests
    monkeypatch.setattr(s3_transfer, "SILENCE_S", 2.0)
    completions = []

    def complete_slowly(request):
        if is_completion(request):
            completions.append(request)
            time.sleep(2 * s3_transfer.SILENCE_S)

    s3.hook = complete_slowly
    assert_round_trip(random_files(tmp_path, remote_module.CHUNK_BYTES + 1), tmp_path / "down")
    assert len(completions) == 1


def test_an_upload_that_the_server_no_longer_knows_is_repeated(s3, tmp_path):
    """The earlier object has the same size, so finding it would prove nothing."""
    size, answers = 2 * remote_module.CHUNK_BYTES + 1, [s3_error(404, "NoSuchUpload")]
    RemoteFS("s3://remote/run").put_files(random_files(tmp_path, size))
    s3.hook = lambda request: answers.pop() if answers and is_completion(request) else None
    assert_round_trip(random_files(tmp_path, size), tmp_path / "down")
    assert not answers


def test_a_store_whose_downloads_are_wrong_is_rejected_but_an_outage_is_not(s3, tmp_path):
    from werkzeug import Response

    def damage_later_parts(request):
        if request.headers.get("Range", "bytes=0-").startswith("bytes=0-"):
            return None
        response = Response.from_app(s3.moto, request.environ)
        response.set_data(response.get_data()[::-1])
        return response

    claim = StoreClaim("s3://remote/run", tmp_path)
    claim.acquire({"step": 0, "trajectory": {"steps": 1}}, {})
    claim.check_download()
    s3.hook = damage_later_parts
    with pytest.raises(ConfigError, match="accepts uploads, but a resume couldn't download them"):
        claim.check_download()
    s3.hook = lambda _: s3_error(400, "ExpiredToken")
    with pytest.raises(PermissionError):
        claim.check_download()
