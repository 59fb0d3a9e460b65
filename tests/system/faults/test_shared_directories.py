"""Directories shared by several launchers on one host, or by hosts with separate locks and skewed clocks."""

import contextlib
import errno
import fcntl
import json
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest
from runs import TIMEOUT_S, eventually
from threaded_lighthouse import ThreadedLighthouse

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.network.addresses import Endpoint
from outlast.core.replication.lighthouse.persistence import StateStore
from outlast.core.run_dir import run_lock
from outlast.core.run_dir.run_lock import LockHolder, RunLock, find_lock_holders
from outlast.errors import ConfigError
from outlast.launch.control import join_command, kill_command, leave_command
from outlast.launch.helpers import ipc
from outlast.launch.multinode import discovery
from outlast.launch.multinode.discovery import Discovery, LighthouseRecord
from outlast.launch.multinode.shared_files import DirectoryFiles
from outlast.launch.run_directory import RunDirectory
from outlast.utils.files import atomic_fs, file_heartbeat

FORK = multiprocessing.get_context("fork")
YEAR_S = 365 * 86400.0
SKEWS_S = [0.0, -YEAR_S, YEAR_S]
Wait = Callable[[], None]


@pytest.fixture(autouse=True)
def fast_heartbeats(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Send heartbeats often. Timeouts stay long until a test expects them to expire."""
    monkeypatch.setattr(file_heartbeat, "INTERVAL_S", 0.01)
    monkeypatch.setattr(file_heartbeat, "_POLL_S", 0.02)
    before = set(FORK.active_children())
    yield
    for child in set(FORK.active_children()) - before:
        child.kill()
        child.join()


@pytest.fixture
def expire(monkeypatch: pytest.MonkeyPatch) -> Wait:
    """Return a function that shortens all timeouts."""

    def shorten() -> None:
        monkeypatch.setattr(file_heartbeat, "MIN_SILENCE_S", 0.05)
        monkeypatch.setattr(atomic_fs, "ABANDONED_S", 0.05)
        monkeypatch.setattr(run_lock, "GONE_S", 0.05)

    return shorten


class Host:
    """A process with another boot id and clock, whose locks no other process sees.

    Args:
        action: Runs in that process. Its argument reports "waiting" and blocks until `finish`.
        skew_s: Offset of the timestamps it writes. Lustre and CephFS take them from the client's clock.
    """

    def __init__(self, action: Callable[[Wait], Any], skew_s: float = 0.0) -> None:
        self._pipe, child_pipe = FORK.Pipe()
        self._process = FORK.Process(target=self._run, args=(action, skew_s, child_pipe))
        self._process.start()

    @staticmethod
    def _run(action: Callable[[Wait], Any], skew_s: float, pipe: Connection) -> None:
        patch, utime, boot = pytest.MonkeyPatch(), os.utime, atomic_fs.unique_suffix()
        patch.setattr(file_heartbeat, "boot_id", lambda: boot)
        patch.setattr(os, "utime", lambda path, *_: utime(path, (time.time() + skew_s,) * 2))
        for name in ("flock", "lockf"):
            patch.setattr(fcntl, name, lambda *_: None)

        def wait() -> None:
            time.sleep(5 * file_heartbeat.INTERVAL_S)  # usually enough for a timestamp from this host's clock
            pipe.send("waiting")
            pipe.recv()

        try:
            pipe.send(action(wait))
        except (OSError, ConfigError) as e:
            pipe.send(e)

    def result(self) -> Any:
        """Return the next thing that the action reports, returns or raises."""
        assert self._pipe.poll(TIMEOUT_S)
        return self._pipe.recv()

    def waiting(self) -> "Host":
        """Block until the action waits."""
        assert self.result() == "waiting"
        return self

    def finish(self) -> Any:
        """Let the action continue, and return its result."""
        self.signal(signal.SIGCONT)
        self._pipe.send(None)
        return self.result()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal. After SIGKILL or SIGSTOP, wait for its effect."""
        assert self._process.pid
        os.kill(self._process.pid, number)
        if number == signal.SIGKILL:
            self._process.join()
        elif number == signal.SIGSTOP:
            os.waitpid(self._process.pid, os.WUNTRACED)


def names(directory: Path) -> list[str]:
    """Return the sorted names in a directory."""
    return sorted(path.name for path in directory.iterdir())


def writer(destination: Path) -> Callable[[Wait], None]:
    """Return an action that writes a directory of two files, and waits between them."""

    def write(wait: Wait) -> None:
        with atomic_fs.staging_dir(destination) as directory:
            (directory / "shard").write_text("weights")
            wait()
            directory.mkdir(exist_ok=True)  # as torch.distributed.checkpoint and fsspec do
            (directory / "seal").write_text("")
            atomic_fs.install_dir(directory, destination, "seal")

    return write


# --- Staging directories ---------------------------------------------------------------------------


@pytest.mark.parametrize("skew_s", SKEWS_S)
def test_a_live_writer_on_another_host_is_never_swept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, skew_s: float
) -> None:
    monkeypatch.setattr(atomic_fs, "ABANDONED_S", 0.0)
    host = Host(writer(tmp_path / "step"), skew_s).waiting()
    atomic_fs.sweep(tmp_path)
    with atomic_fs.staging_dir(tmp_path / "step"):
        pass
    assert atomic_fs.writer_progress(tmp_path) == 1 + len("weights")
    assert host.finish() is None
    assert names(tmp_path) == ["step"] and names(tmp_path / "step") == ["seal", "shard"]


@pytest.mark.parametrize("skew_s", [0.0, YEAR_S])
def test_a_dead_writer_on_another_host_is_swept_after_a_silence(tmp_path: Path, expire: Wait, skew_s: float) -> None:
    Host(writer(tmp_path / "step"), skew_s).waiting().signal(signal.SIGKILL)
    atomic_fs.sweep(tmp_path)
    assert atomic_fs.has_unfinished_write(tmp_path / "step") and atomic_fs.writer_progress(tmp_path)
    expire()
    eventually(lambda: not atomic_fs.writer_progress(tmp_path), "the writer no longer counts")
    atomic_fs.sweep(tmp_path)
    assert names(tmp_path) == []


def test_one_sweep_removes_old_leftovers_of_an_earlier_release(tmp_path: Path, expire: Wait) -> None:
    (tmp_path / ".step.unfinished-1-0a1b2c3d").mkdir()
    (lock := tmp_path / ".step.unfinished-1-0a1b2c3d.lock").touch()
    os.utime(lock, (0, 0))
    expire()
    atomic_fs.sweep(tmp_path)
    assert names(tmp_path) == []


@pytest.mark.parametrize("renames_directories", [True, False])
@pytest.mark.parametrize("replaced", [True, False])
def test_a_paused_writer_that_was_swept_installs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, expire: Wait, renames_directories: bool, replaced: bool
) -> None:
    if not renames_directories:
        monkeypatch.setattr(atomic_fs, "_rename", lambda *_: False)
    destination = tmp_path / "step"
    host = Host(writer(destination)).waiting()
    host.signal(signal.SIGSTOP)
    expire()
    eventually(lambda: atomic_fs.sweep(tmp_path) or not names(tmp_path), "the directory is swept")
    if replaced:
        writer(destination)(lambda: None)
    assert "while this process was paused" in host.finish().strerror
    assert names(tmp_path) == ["step"] * replaced
    assert not replaced or names(destination) == ["seal", "shard"]


def test_a_failed_replacement_keeps_the_old_directory(tmp_path: Path) -> None:
    writer(tmp_path / "step")(lambda: None)
    with pytest.raises(FileNotFoundError):
        atomic_fs.install_dir(tmp_path / "vanished", tmp_path / "step", "seal")
    assert names(tmp_path) == ["step"] and names(tmp_path / "step") == ["seal", "shard"]


def test_a_dead_writer_is_swept_on_a_file_system_without_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, expire: Wait
) -> None:
    def fail_to_lock(*_: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", fail_to_lock)
    child = FORK.Process(target=writer(tmp_path / "step"), args=(lambda: os.kill(os.getpid(), signal.SIGKILL),))
    child.start()
    child.join()
    assert atomic_fs.writer_progress(tmp_path)
    expire()
    eventually(lambda: atomic_fs.sweep(tmp_path) or not names(tmp_path), "the directory is swept")


def test_two_mounts_on_one_kernel_are_different_lock_domains(tmp_path: Path) -> None:
    assert file_heartbeat.lock_domain(tmp_path) == file_heartbeat.lock_domain(tmp_path.parent)
    assert file_heartbeat.lock_domain(tmp_path) != file_heartbeat.lock_domain(Path("/proc"))


CONTAINER = """
import os, sys
from pathlib import Path
from outlast.utils.files import atomic_fs
assert os.getpid() == 1
root, text = Path(sys.argv[1]), sys.argv[2] * 10000
with atomic_fs.staging_dir(root / "step"):
    print(flush=True)
    sys.stdin.readline()
    for _ in range(50):
        atomic_fs.write_atomic(root / "file", text)
        found = (root / "file").read_text()
        assert found == found[0] * 10000
    os._exit(0)
"""


def test_containers_with_the_same_pid_share_a_directory_and_their_death_is_detected_at_once(tmp_path: Path) -> None:
    unshare = ["unshare", "--pid", "--mount", "--uts", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("namespaces cannot be created here")
    with contextlib.ExitStack() as stack:
        lines = [[*unshare, sys.executable, "-c", CONTAINER, tmp_path, letter] for letter in "abc"]
        pods = [stack.enter_context(subprocess.Popen(x, stdin=subprocess.PIPE, stdout=subprocess.PIPE)) for x in lines]
        assert all(pod.stdout and pod.stdout.readline() for pod in pods)
        atomic_fs.sweep(tmp_path)
        assert atomic_fs.writer_progress(tmp_path) == 3
        for pod in pods:
            assert pod.stdin
            pod.stdin.close()
    assert [pod.returncode for pod in pods] == [0] * 3
    assert atomic_fs.writer_progress(tmp_path) == 0
    atomic_fs.sweep(tmp_path)
    assert names(tmp_path) == ["file"]


# --- One run per directory -------------------------------------------------------------------------


def occupant(run_dir: Path) -> Callable[[Wait], None]:
    """Return an action that holds the lock of a run directory while it waits."""

    def occupy(wait: Wait) -> None:
        with RunLock(run_dir, LockHolder("train", host="node7")) as lock:
            lock.start_heartbeat()
            wait()

    return occupy


@pytest.mark.parametrize("skew_s", SKEWS_S)
def test_a_run_on_another_host_holds_its_directory_until_it_dies(tmp_path: Path, expire: Wait, skew_s: float) -> None:
    host = Host(occupant(tmp_path), skew_s).waiting()
    assert [holder.host for holder in find_lock_holders(tmp_path)] == ["node7"]
    with pytest.raises(ConfigError, match="on node7"):
        RunLock(tmp_path, LockHolder("train"))
    host.signal(signal.SIGKILL)
    expire()
    RunLock(tmp_path, LockHolder("train")).close()
    assert names(tmp_path / "users") == []


def test_a_dead_lock_holder_whose_clock_was_ahead_is_not_listed(tmp_path: Path, expire: Wait) -> None:
    Host(occupant(tmp_path), YEAR_S).waiting().signal(signal.SIGKILL)
    expire()
    eventually(lambda: not find_lock_holders(tmp_path), "the holder is found dead")


def test_a_container_with_its_own_mount_holds_the_directory(tmp_path: Path) -> None:
    """The boot id is this host's, but the locks are not."""
    boot = file_heartbeat.boot_id()

    def occupy(wait: Wait) -> None:
        with RunLock(tmp_path, LockHolder("train", boot=boot)) as lock:
            lock.start_heartbeat()
            wait()

    Host(occupy).waiting()
    with pytest.raises(ConfigError, match="in use by another"):
        RunLock(tmp_path, LockHolder("train"))


def test_at_most_one_of_two_simultaneous_runs_enters(tmp_path: Path) -> None:
    """Each host's writes reach the other only when synced, as on NFS."""
    barrier = FORK.Barrier(2)

    def enter(_: Wait) -> str:
        patch, pwrite, delayed = pytest.MonkeyPatch(), os.pwrite, list[Any]()

        def fsync(_: int) -> None:
            barrier.wait(TIMEOUT_S)
            pwrite(*delayed.pop())
            barrier.wait(TIMEOUT_S)

        patch.setattr(os, "pwrite", lambda *args: delayed.append(args))
        patch.setattr(os, "fsync", fsync)
        RunLock(tmp_path, LockHolder("train")).start_heartbeat()
        return "entered"

    results = [host.result() for host in [Host(enter), Host(enter)]]
    assert any(isinstance(result, ConfigError) for result in results), results


def test_the_still_empty_file_of_an_entering_host_is_kept(tmp_path: Path) -> None:
    (tmp_path / "users").mkdir()
    (tmp_path / "users" / "entering.json").touch()
    RunLock(tmp_path, LockHolder("train")).close()
    assert names(tmp_path / "users") == ["entering.json"]


def test_a_paused_run_that_was_taken_for_dead_registers_again(tmp_path: Path, expire: Wait) -> None:
    host = Host(occupant(tmp_path)).waiting()
    host.signal(signal.SIGSTOP)
    expire()
    RunLock(tmp_path, LockHolder("train")).close()
    assert names(tmp_path / "users") == []
    host.signal(signal.SIGCONT)
    eventually(
        lambda: any("node7" in file.read_text() for file in tmp_path.glob("users/*.json")), "it has registered again"
    )


def test_lighthouses_on_two_hosts_do_not_share_a_state_file(tmp_path: Path, expire: Wait) -> None:
    def keep(wait: Wait) -> None:
        kept = StateStore(tmp_path / "state.db", print)
        kept._db.close()  # SQLite's locks do not reach the other host either
        wait()

    host = Host(keep).waiting()
    with pytest.raises(ConfigError, match="a lighthouse on another host uses"):
        StateStore(tmp_path / "state.db", print)
    host.signal(signal.SIGKILL)
    expire()
    StateStore(tmp_path / "state.db", print).close()
    assert names(tmp_path) == ["state.db"]


# --- Launches with --with-others -------------------------------------------------------------------


def join_run(run_dir: Path, port: int = 1) -> Discovery:
    """Return a new launcher's view of the other launchers."""
    return Discovery(DirectoryFiles(run_dir), "127.0.0.1", lambda _: Endpoint(("127.0.0.1", port)))


def test_a_live_launch_with_a_late_clock_keeps_its_group_numbers(tmp_path: Path) -> None:
    Host(lambda wait: (join_run(tmp_path), wait()), -YEAR_S).waiting()
    with contextlib.closing(join_run(tmp_path)) as launch:
        assert launch.first == REPLICA_IDS_PER_LAUNCHER


def test_exactly_one_launch_inherits_the_numbers_of_a_silent_one(tmp_path: Path, expire: Wait) -> None:
    def launch(wait: Wait) -> None:
        with contextlib.closing(join_run(tmp_path)):
            wait()

    host = Host(launch).waiting()
    host.signal(signal.SIGSTOP)
    os.utime(tmp_path / "machines" / "place-0", (0, 0))
    expire()
    with ThreadPoolExecutor(8) as pool:
        launches = list(pool.map(join_run, [tmp_path] * 8))
    host.finish()
    assert (tmp_path / "machines" / "place-0").exists(), "the former holder must not release it"
    for each in launches:
        each.close()
    assert sorted(each.first for each in launches) == [REPLICA_IDS_PER_LAUNCHER * index for index in range(8)]


def test_a_cached_missing_name_does_not_hide_the_lighthouse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An NFS client remembers a failed lookup until the directory is opened again."""
    missing, open_path, open_fd = set[Path](), Path.open, os.open

    def cached_open(path: Path, *args: Any, **kwargs: Any) -> Any:
        if path in missing or not path.exists():
            missing.add(path)
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return open_path(path, *args, **kwargs)

    def revalidating_open(path: Path, *args: Any, **kwargs: Any) -> int:
        missing.difference_update([name for name in missing if name.parent == path])
        return open_fd(path, *args, **kwargs)

    with ThreadedLighthouse(DirectoryFiles(tmp_path).open()) as lighthouse, monkeypatch.context() as patch:
        port = lighthouse.port
        patch.setattr(Path, "open", cached_open)
        patch.setattr(os, "open", revalidating_open)
        patch.setattr(discovery, "START_S", 0.0)
        with contextlib.closing(join_run(tmp_path)) as joiner:
            atomic_fs.write_atomic(tmp_path / "machines" / "lighthouse-1", "127.0.0.1")
            beacon = {"number": 1, "host": "127.0.0.1", "port": port}
            atomic_fs.write_atomic(tmp_path / "machines" / "lighthouse", json.dumps(beacon))
            joiner.poll()
            assert (joiner.lighthouse, joiner.serving) == (LighthouseRecord(**beacon), 0)


def test_a_link_whose_reply_was_lost_counts_as_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    link, lost = os.link, set[str]()

    def retransmitted(source: Path, target: Path) -> None:
        link(source, target)
        if target.name == "place-0":
            lost.add(target.name)
            link(source, target)

    monkeypatch.setattr(os, "link", retransmitted)
    with contextlib.closing(join_run(tmp_path)) as launch:
        assert lost and launch.first == 0


def test_commands_reach_the_launch_that_has_the_target(tmp_path: Path) -> None:
    """Of three launchers on this host, the first was killed and the last runs the lighthouse."""
    received: list[tuple[int, dict[str, Any]]] = []
    launches = [RunDirectory(tmp_path, others=True) for _ in range(3)]

    def answer(index: int, listener: socket.socket) -> None:
        with contextlib.suppress(OSError), listener:
            while True:
                with listener.accept()[0] as client:
                    request = ipc.receive(client)[0] or {}
                    if request.get("kill") == ["lighthouse"] and index != 2:
                        ipc.send(client, {"error": "no such process"})
                    else:
                        received.append((index, request))
                        ipc.send(client, {"left": {}, "groups": [0], "spare": 0})

    listeners = []
    for index, launch in enumerate(launches):
        launch.name_files(index * REPLICA_IDS_PER_LAUNCHER)
        listeners.append(ipc.listen(launch.socket))
    listeners[0].close()
    for index in (1, 2):
        listeners[index].setblocking(True)
        threading.Thread(target=answer, args=(index, listeners[index]), daemon=True).start()
    try:
        kill_command([str(tmp_path), "g200.1", "g100", "lighthouse"])
        leave_command([str(tmp_path), "g201"])
        join_command([str(tmp_path)])
        assert received == [
            (2, {"kill": ["g200.1"]}),
            (1, {"kill": ["g100"]}),
            (2, {"kill": ["lighthouse"]}),
            (2, {"leave": [201], "force": False}),
            (1, {"join": 1}),
        ]
        launches[1].close()
        assert launches[2].socket.exists()
    finally:
        for listener in listeners[1:]:
            listener.shutdown(socket.SHUT_RDWR)
        for launch in launches:
            launch.close()


def test_a_command_for_a_group_on_another_host_names_that_host(tmp_path: Path) -> None:
    def launch(wait: Wait) -> None:
        with RunLock(tmp_path, LockHolder("launch", host="node7", others=True)):
            ipc.listen(tmp_path / "launch-node7.g100.sock").close()
            wait()

    Host(launch).waiting()
    with pytest.raises(ConfigError, match="run this command on node7"):
        kill_command([str(tmp_path), "g100"])
