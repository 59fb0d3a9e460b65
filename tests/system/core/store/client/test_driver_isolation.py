"""A store's driver runs in a helper process, where it can't draw a script's random numbers."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fsspec.config
import pytest
from runs import Shell, alive, children, command_line, eventually

from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client import remote_fs
from outlast.core.store.client.driver_client import helper
from outlast.core.store.client.driver_isolation import allowing_drivers
from outlast.core.store.client.remote_fs import RemoteFS, describe_error, is_permanent, rejects_credentials
from outlast.core.store.starting_checkpoint import StartingCheckpoint
from outlast.errors import EXIT_STOPPED
from outlast.utils.processes.signals import STOP_SIGNALS
from tests.unit.core.store.client.test_remote_fs import S3Server, assert_one_winner, s3_error
from tests.unit.core.store.client.test_remote_fs import s3 as s3

STORE = "s3://remote/run"
NUM_FAILURES = 4

SETUP = """
import os, random, sys, time
import numpy as np
import torch

random.seed(1), np.random.seed(2), torch.manual_seed(3)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def loss(step):
    if step == 7 and "WAITS" in os.environ:  # the outage falls between two draws
        open("paused", "w").close()
        while not os.path.exists("recovered"):
            time.sleep(0.05)
    inputs = torch.tensor([random.random(), np.random.rand(), torch.rand(()).item()])
    return (model(inputs) - 1).square().sum()
"""
LOOP = """
for step in range(1, 10):
    optimizer.zero_grad()
    loss(step).backward()
    optimizer.step()
"""
RUN = """
import outlast

store = sys.argv[1] if "WAITS" in os.environ else ""
with outlast.run("stored" if store else "plain", model, optimizer, steps=9, checkpoint_every=5, store=store) as run:
    for step in run:
        for microbatch in step:
            microbatch.backward(loss(step))
        optimizer.step()
        optimizer.zero_grad()
"""
REPORT = """
print("result:", model.weight.tolist(), random.random(), np.random.rand(), torch.rand(()).item())
print("drivers:", sorted({"s3fs", "aiobotocore"} & sys.modules.keys()))
"""

OWN_DRIVER = """
import os, random
import fsspec, fsspec.config, s3fs
from aiobotocore.credentials import AioDeferredRefreshableCredentials
from aiobotocore.session import AioSession
from outlast.core.store.client.remote_fs import RemoteFS

class OwnFileSystem(s3fs.S3FileSystem):
    protocol = ("own", "s3")

    async def _pipe_file(self, path, data):
        random.random()
        return await super()._pipe_file(path, data.upper())

async def refresh():
    return {"access_key": "refreshed", "secret_key": "dummy", "token": "dummy", "expiry_time": "2999-01-01T00:00:00Z"}

session = AioSession()
session._credentials = AioDeferredRefreshableCredentials(refresh, "own")
fsspec.config.conf["s3"] = {"session": session}
fsspec.register_implementation("own", OwnFileSystem)
fsspec.filesystem("own", anon=True, session=None)  # as for the script's data

state = random.getstate()
RemoteFS("own://remote/run").write("own", b"data")
RemoteFS("s3://remote/run").write("usual", b"data")
assert random.getstate() == state
"""


@pytest.fixture
def remote(s3: S3Server) -> Iterator[RemoteFS]:
    """Yield a store that this process uses as a rank does."""
    with allowing_drivers(False):
        yield RemoteFS(STORE)
    helper.kill()


def helper_of(parent: int) -> int:
    (pid,) = [pid for pid in children(parent) if "outlast.core.store.client.driver_server" in command_line(pid)]
    return pid


def reported(process: Shell, label: str) -> str:
    assert process.end() == 0, process.output()
    return [line for line in process.output().splitlines() if label in line][-1].partition(label)[2].strip()


@pytest.mark.parametrize(
    ("loop", "command"),
    [
        (LOOP, f"outlast launch train.py --page off --checkpoint.interval 5 --checkpoint.store {STORE}"),
        (RUN, f"python train.py {STORE}"),
    ],
    ids=["unchanged loop", "outlast.run"],
)
def test_an_outage_changes_no_random_number(s3: S3Server, tmp_path: Path, loop: str, command: str) -> None:
    (tmp_path / "train.py").write_text(SETUP + loop + REPORT)
    failures = list[str]()

    def fail_during_the_pause(request: Any) -> Any:
        if request.method != "PUT" or "/checkpoints/step-" not in request.path:
            return None
        eventually((tmp_path / "paused").exists, "the script is in its seventh step")
        if len(failures) < NUM_FAILURES:
            failures.append(request.path)
            request.get_data()
            return s3_error(503, "SlowDown")
        if request.path in failures:
            (tmp_path / "recovered").touch()
        return None

    s3.hook = fail_during_the_pause
    expected = reported(Shell(tmp_path / "plain.out", "python train.py", tmp_path), "result:")
    stored = Shell(tmp_path / "stored.out", command, tmp_path, {"WAITS": "1"}, anew=True)  # a fork has the drivers
    assert reported(stored, "result:") == expected
    assert reported(stored, "drivers:") == "[]"
    assert len(failures) >= NUM_FAILURES
    assert any(name.startswith("checkpoints/step-00000009") for name in RemoteFS(STORE).files())


def test_a_signal_to_the_process_group_lets_the_last_upload_finish(s3: S3Server, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SETUP + RUN)
    script = Shell(tmp_path / "train.out", f"python train.py {STORE}", tmp_path, {"WAITS": "1"})
    eventually((tmp_path / "paused").exists, "the script is in its seventh step")
    pid = helper_of(script.pid)
    helpers = list[int]()

    def signal_again(request: Any) -> None:
        if request.method == "PUT" and "/checkpoints/step-00000007" in request.path:
            os.killpg(script.pid, signal.SIGTERM)
            helpers.append(helper_of(script.pid))

    s3.hook = signal_again
    os.killpg(script.pid, signal.SIGTERM)
    (tmp_path / "recovered").touch()
    assert script.end() == EXIT_STOPPED, script.output()
    assert set(helpers) == {pid}
    assert 7 in CheckpointStore(STORE).steps()
    eventually(lambda: not alive(pid), "the helper has exited")


def test_every_operation_works_through_the_helper(
    remote: RemoteFS, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = os.urandom(remote_fs.CHUNK_BYTES + 1)
    remote.check_bucket()
    remote.publish("a/large", data)
    remote.publish_all({"a/one": b"1", "b/two": b"22"})
    remote.write("empty", b"")
    remote.copy("b/two", "b/copy")
    remote.remove("b/two")
    remote.check_download("b/copy")
    assert remote.files() == {"a/large": len(data), "a/one": 1, "b/copy": 2, "empty": 0}
    assert remote.directories() == ["a", "b"]
    assert (remote.size("a/one"), remote.size("missing")) == (1, None)
    assert remote.read("a/large") == data and remote.read_range("a/large", 3, 7) == data[3:7]
    assert remote.has_conditional_writes()
    assert_one_winner("s3://remote/race")

    monkeypatch.chdir(tmp_path)
    done = list[str]()
    remote.get_files({"a/large": Path("large"), "a/one": Path("one")}, done.append)
    remote.put_files({"again": Path("large")}, done.append)
    assert done == ["a/large", "a/one", "again"]
    assert (tmp_path / "large").read_bytes() == remote.read("again") == data

    assert StartingCheckpoint.copy_of(f"{STORE}/a/one", tmp_path).files.keys() == {"one"}


@pytest.mark.parametrize(
    ("status", "code"), [(403, "AccessDenied"), (400, "ExpiredToken"), (404, "NoSuchBucket"), (400, "Unknown")]
)
def test_an_error_means_the_same_as_without_the_helper(s3: S3Server, remote: RemoteFS, status: int, code: str) -> None:
    def meaning() -> tuple[object, ...]:
        with pytest.raises(OSError) as raised:
            remote.write("file", b"data")
        error = raised.value
        return type(error), error.errno, describe_error(error), is_permanent(error), rejects_credentials(error)

    s3.hook = lambda request: s3_error(status, code)
    with allowing_drivers():
        expected = meaning()
    assert meaning() == expected


def test_a_callback_or_a_cancellation_ends_a_transfer(s3: S3Server, remote: RemoteFS, tmp_path: Path) -> None:
    (file := tmp_path / "file").write_bytes(b"data")
    with pytest.raises(ZeroDivisionError):
        remote.put_files({"file": file}, lambda name: 1 / 0)

    cancelled, noticed = threading.Event(), threading.Semaphore(0)

    def is_cancelled() -> bool:
        if not cancelled.is_set():
            return False
        noticed.release()
        return True

    def cancel(request: Any) -> None:
        cancelled.set()
        assert all(noticed.acquire(timeout=60) for _ in range(2))  # the second poll follows the reply to the first

    s3.hook = cancel
    with pytest.raises(CancelledError):
        RemoteFS(STORE, is_cancelled).get("file", tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


def test_the_helper_gets_the_credentials_that_a_script_sets(
    s3: S3Server, remote: RemoteFS, monkeypatch: pytest.MonkeyPatch
) -> None:
    def accept_only(key: str) -> None:
        s3.hook = lambda r: None if f"={key}/" in r.headers["Authorization"] else s3_error(403, "InvalidAccessKeyId")

    remote.write("file", b"data")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "renewed")
    accept_only("renewed")
    assert remote.read("file") == b"data"

    with monkeypatch.context() as patch:
        patch.setitem(fsspec.config.conf, "s3", {"key": "configured", "secret": "dummy"})
        accept_only("configured")
        assert remote.read("file") == b"data"

        patch.setitem(fsspec.config.conf, "s3", {"session": threading.Lock()})
        with pytest.raises(ImportError, match="keep locks"):
            remote.read("file")

    accept_only("renewed")
    assert remote.read("file") == b"data"


def test_the_helper_gets_a_driver_and_a_session_that_the_script_defines(s3: S3Server, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(OWN_DRIVER)
    requests = list[Any]()
    s3.hook = requests.append
    script = Shell(tmp_path / "script.out", "python script.py", tmp_path, anew=True)
    assert script.end() == 0, script.output()
    assert all("=refreshed/" in request.headers["Authorization"] for request in requests)
    assert (RemoteFS(STORE).read("own"), RemoteFS(STORE).read("usual")) == (b"DATA", b"data")


def test_the_helper_survives_stop_signals_and_is_replaced_if_it_dies(s3: S3Server, remote: RemoteFS) -> None:
    remote.write("file", b"data")
    pid = helper_of(os.getpid())
    for number in STOP_SIGNALS:  # Slurm signals every process of a job, and the last checkpoint must still be uploaded
        os.kill(pid, number)
    assert remote.read("file") == b"data" and helper_of(os.getpid()) == pid

    s3.hook = lambda request: os.kill(pid, signal.SIGKILL)
    with pytest.raises(ConnectionError, match="helper process") as raised:
        remote.read("file", 4)
    assert not is_permanent(raised.value)
    s3.hook = lambda request: None
    eventually(lambda: os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT | os.WNOHANG), "the helper has exited")
    assert remote.read("file") == b"data"


def test_only_a_silent_helper_times_out(s3: S3Server, remote: RemoteFS, monkeypatch: pytest.MonkeyPatch) -> None:
    remote.write("file", b"data")
    pid = helper_of(os.getpid())
    monkeypatch.setattr(remote_fs, "STALLED_S", 2.0)
    s3.hook = lambda request: time.sleep(3)
    assert remote.read("file", 4) == b"data"

    os.kill(pid, signal.SIGSTOP)
    with pytest.raises(TimeoutError):
        remote.read("file")
    assert not alive(pid)


def test_a_slow_request_delays_no_other(s3: S3Server, remote: RemoteFS) -> None:
    arrived, over = threading.Event(), threading.Event()

    def hold(request: Any) -> None:
        if request.path.endswith("slow"):
            arrived.set()
            over.wait(60)

    s3.hook = hold
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(remote.write, "slow", b"")
        assert arrived.wait(60)
        remote.write("quick", b"")
        assert not slow.done()
        over.set()
        slow.result()


def test_the_helper_ends_with_a_killed_rank_whose_worker_lives_on(s3: S3Server, tmp_path: Path) -> None:
    (tmp_path / "rank.py").write_text(f"""
import os, time
from outlast.core.store.client.remote_fs import RemoteFS

RemoteFS("{STORE}").write("first", b"")
if not os.fork():
    time.sleep(120)
    os._exit(0)
RemoteFS("{STORE}").write("stalled", b"")
""")
    arrived, over = threading.Event(), threading.Event()

    def hold(request: Any) -> None:
        if request.path.endswith("stalled"):
            arrived.set()
            over.wait(120)

    s3.hook = hold
    rank = Shell(tmp_path / "rank.out", "python rank.py", tmp_path, anew=True)
    assert arrived.wait(120), rank.output()
    pid = helper_of(rank.pid)
    (worker,) = set(children(rank.pid)) - {pid}
    try:
        os.kill(rank.pid, signal.SIGKILL)
        eventually(lambda: not alive(pid), "the helper has exited")
        assert alive(worker)
    finally:
        over.set()
        os.kill(worker, signal.SIGKILL)
