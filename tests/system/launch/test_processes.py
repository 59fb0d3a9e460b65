"""`outlast launch` with real processes: the fork server, failures, restarts, and cleanup of all children.

The ranks run a stand-in for the trainer that needs no torch and commits a step every few milliseconds.
"""

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
from cases import in_release

from outlast.config import FaultToleranceSettings
from outlast.config.context.rank_plan import RankPlan
from outlast.core.events import read_events
from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError
from outlast.launch.console.screen import Screen
from outlast.launch.event_loop import EventLoop
from outlast.launch.helpers.lighthouse import free_port
from outlast.launch.replicas.forkserver_client import ForkServerClient
from outlast.trainer.config import Config
from outlast.utils.processes.process_handle import ProcessHandle

STAND_IN = """
import os, signal, socket, subprocess, sys, time
from pathlib import Path
from outlast.config.settings import config_from_dict
from outlast.core.events import EventLog, last_commit
from outlast.trainer.config import Config

def run_rank(plan):
    config, life = config_from_dict(Config, plan["config"]), plan["incarnation"]
    group, run = config.fault_tolerance.replica_id, Path(config.job.run_dir)
    assert os.environ["OUTLAST_TOKEN"]
    print("voil\\xe0")
    print(f"threads {config.training.threads}, of {config.fault_tolerance.group_size}")
    order = run / f"order-{group}"
    if order.exists():
        if order.read_text() == "raise":
            raise ValueError(f"a mishap in unit {group}")
        return int(order.read_text())
    stopping = []
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(1))
    rank, size, late = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), time.time() + 120
    if rank:
        print("rank_env", size, os.environ["LOCAL_RANK"], os.environ["MASTER_ADDR"])
        socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), 5)
        while last_commit(run) < config.training.steps and not stopping and time.time() < late:
            time.sleep(0.01)
        return 143 if stopping else 0
    if size > 1:
        socket.socket(fileno=int(os.environ["OUTLAST_STORE_FD"])).accept()
    events = EventLog(run, f"g{group}.{life}", group=group, life=life, rank=0)
    step = last_commit(run)
    events.emit("start", steps=config.training.steps, step=0, pid=os.getpid())
    if step:
        events.emit("heal", step=step, seconds=0.0)
    while step < config.training.steps and not stopping:
        time.sleep(0.01)
        step += 1
        events.emit("commit", step=step, loss=1.0, tokens=10)
    sys.stdout.write(f"last step {step}")
    return 143 if stopping else 0

def echo(plan):
    config, life = config_from_dict(Config, plan["config"]), plan["incarnation"]
    child = subprocess.Popen(["sleep", "60"])
    print("life", life, os.environ["OUTLAST_TOKEN"], os.getppid(), child.pid, flush=True)
    print("to stderr", file=sys.stderr)
    if config.training.seed == 7:
        os.kill(os.getpid(), signal.SIGKILL)
    if config.training.seed == 8:
        raise ValueError("a mishap")
    if config.training.seed == 9:
        time.sleep(60)
    return config.training.seed
"""

DRIVER = """
import sys
from outlast.errors import UserError
from outlast.trainer.commands.launch import launch_command
sys.stdout.reconfigure(errors="replace")
try:
    sys.exit(launch_command(sys.argv[1:], preload=["stand_in"], entry="stand_in:run_rank"))
except UserError as e:
    print("outlast:", e)
    sys.exit(e.exit_code)
"""


@pytest.fixture
def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory that contains the stand-in and is on the import path of child processes."""
    (tmp_path / "stand_in.py").write_text(STAND_IN)
    (tmp_path / "drive.py").write_text(DRIVER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return tmp_path


TIMEOUT_S = 60.0
"""Timeout for things that should happen immediately. It is generous because the host may be busy."""


def eventually(condition: Callable[[], Any], timeout_s: float = TIMEOUT_S) -> Any:
    """Poll `condition` and return its first truthy value."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)
    return value


def alive(pid: int) -> bool:
    """Return whether a process exists and isn't a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


class Launch:
    """A launcher subprocess."""

    def __init__(self, directory: Path, run_dir: Path, *args: str, steps: int = 100_000) -> None:
        self.run_dir = run_dir
        command = [sys.executable, str(directory / "drive.py"), "--run-dir", str(run_dir), f"--training.steps={steps}"]
        self.process = subprocess.Popen(
            [*command, *args],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [e for e in read_events(self.run_dir) if e["kind"] == kind]

    def ready(self, groups: int) -> None:
        """Wait until this many groups have committed a step."""
        eventually(lambda: len({e["group"] for e in self.events("commit")}) >= groups)

    def pid(self, group: int) -> int:
        return eventually(lambda: [e["pid"] for e in self.events("spawn") if e["group"] == group])[-1]

    def descendants(self) -> list[int]:
        """Return the process ids of all the launcher's descendants."""
        parents = {}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                parents[int(stat.parent.name)] = int(stat.read_text().rsplit(")", 1)[1].split()[1])
        found = {self.process.pid}
        while more := {p for p, parent in parents.items() if parent in found} - found:
            found |= more
        return sorted(found - {self.process.pid})

    def end(self, timeout_s: float = TIMEOUT_S) -> tuple[int, str]:
        """Wait for the launcher to exit, and return its exit code and output."""
        out, _ = self.process.communicate(timeout=timeout_s)
        return self.process.returncode, out


@pytest.fixture
def launch(stand_in: Path) -> Iterator[Callable[..., Launch]]:
    """Yield a function that starts launchers, and kill those still running afterwards."""
    started: list[Launch] = []

    def start(*args: str, run_dir: Path | None = None, steps: int = 100_000) -> Launch:
        run = Launch(stand_in, run_dir or stand_in / "run", *args, steps=steps)
        started.append(run)
        return run

    yield start
    for run in started:
        if run.process.poll() is None:
            run.process.kill()
            run.process.communicate()


# Fork server ---------------------------------------------------------------------------------------


class ForkServerFixture:
    """A running fork server, with helpers to request ranks and receive its messages."""

    def __init__(self, preload: Sequence[str] = ("stand_in",), entry: str = "stand_in:echo") -> None:
        self.client = ForkServerClient(preload, entry)
        self.client.rank_env["OUTLAST_TOKEN"] = "s3cret"
        self.output = self.client.start()
        assert self.receive()["is"] == "ready"

    def receive(self) -> dict[str, Any]:
        assert self.client.sock and select.select([self.client.sock], [], [], TIMEOUT_S)[0]
        message = self.client.receive()
        assert message
        return message

    def fork(self, seed: int) -> tuple[int, str, int]:
        """Fork a rank, and return its process id, start time and output pipe."""
        config = Config(
            training=replace(Config().training, seed=seed), fault_tolerance=FaultToleranceSettings(replica_id=4)
        )
        read_end, write_end = os.pipe()
        self.client.fork(1, RankPlan(config, f"life{seed}"), {"RANK": "1"}, write_end)
        os.close(write_end)
        message = self.receive()
        assert (message["is"], message["group"], message["life"]) == ("forked", 4, f"life{seed}")
        return message["pid"], message["started"], read_end


@pytest.fixture
def forks(stand_in: Path) -> Iterator[ForkServerFixture]:
    made = ForkServerFixture()
    yield made
    made.client.close()


def test_fork_server_forks_ranks_and_reports_their_exits(forks: ForkServerFixture) -> None:
    for seed, code in [(0, 0), (3, 3), (7, -signal.SIGKILL), (8, 1)]:
        pid, _, pipe = forks.fork(seed)
        result = {"code": code, "why": "ValueError: a mishap" * (seed == 8)}
        assert forks.receive() == {"is": "exited", "group": 4, "rank": 1, "life": f"life{seed}", **result}
        output = os.read(pipe, 1 << 16).decode()
        assert output.startswith(f"life life{seed} s3cret {forks.client.process and forks.client.process.pid} ")
        assert ("to stderr" in output) and (("ValueError: a mishap" in output) == (seed == 8))
        assert not alive(pid)
        child = int(output.split()[4])
        eventually(lambda child=child: not alive(child))  # a rank's children die with it


def test_ranks_die_with_the_fork_server_and_no_command_line_has_the_token(forks: ForkServerFixture) -> None:
    pid, started, pipe = forks.fork(9)
    assert select.select([pipe], [], [], TIMEOUT_S)[0]
    assert forks.client.process
    for process in (pid, forks.client.process.pid):
        assert b"s3cret" not in Path(f"/proc/{process}/cmdline").read_bytes()
    forks.client.process.kill()
    with contextlib.closing(ProcessHandle(pid, started)) as handle:
        assert handle.wait(TIMEOUT_S)
    child = int(os.read(pipe, 1 << 16).split()[4])
    with contextlib.suppress(ProcessLookupError):
        os.kill(child, signal.SIGKILL)  # without the fork server, nothing kills the rank's children


# Launch --------------------------------------------------------------------------------------------


def test_runs_groups_to_the_end_with_prefixed_output(
    launch: Callable[..., Launch], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}.items():
        monkeypatch.setenv(name, value)  # an encoding that lacks a character that the groups print
    run = launch("--groups", "3", steps=20)
    code, out = run.end()
    assert code == 0, out
    for group in range(3):
        assert f"[g{group}] last step 20\n" in out
        log = (run.run_dir / "logs" / f"g{group}.log").read_text(encoding="utf-8")
        assert "last step 20" in log and "voil\xe0" in log and f"[g{group}] voil?\n" in out
    assert "of 3" in out and "finished: step 20/20" in out
    died = run.events("died")
    assert sorted((e["group"], e["code"], e["restart_in"]) for e in died) == [(g, 0, None) for g in range(3)]
    assert [e["code"] for e in run.events("end")] == [0]
    assert not (run.run_dir / "job.json").exists() and not (run.run_dir / "launch.sock").exists()


def test_killed_rank_is_reported_and_restarted(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "2", "--fault_tolerance.detection=5")
    run.ready(2)
    first = run.pid(1)
    assert Path(f"/proc/{first}/comm").read_text() == "outlast g1\n"
    job = json.loads((run.run_dir / "job.json").read_text())
    client = LighthouseClient(job["lighthouse"], job["token"])
    name = "g1:" + next(e["life"] for e in run.events("commit") if e["group"] == 1)
    client.heartbeat(name, TIMEOUT_S)
    os.kill(first, signal.SIGKILL)

    def heartbeat_error() -> str:
        try:
            client.heartbeat(name, TIMEOUT_S)
        except LighthouseError as e:
            return str(e)
        return ""

    assert "has left permanently (killed by SIGKILL)" in eventually(heartbeat_error), "the lighthouse is notified"
    died = eventually(lambda: run.events("died"))[0]
    assert (died["group"], died["pid"], died["code"], died["restart_in"]) == (1, first, -signal.SIGKILL, 0.0)
    eventually(lambda: run.pid(1) != first)
    eventually(lambda: len({e["life"] for e in run.events("commit") if e["group"] == 1}) == 2)
    assert len(run.events("spawn")) == 3


def test_nothing_outlives_a_killed_launch_and_the_run_is_resumed(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "2")
    run.ready(2)
    descendants = run.descendants()
    assert len(descendants) == 5, "lighthouse, its standby, fork server, two ranks"
    run.process.kill()
    run.process.wait()
    eventually(lambda: not any(map(alive, descendants)))
    (run.run_dir / "done.json").write_text(json.dumps({"step": run.events("start")[0]["steps"]}))
    code, out = launch("--checkpoint.enable=false", run_dir=run.run_dir).end()
    assert code == 0 and "already finished" in out


def test_a_dead_standby_lighthouse_is_replaced(launch: Callable[..., Launch]) -> None:
    run = launch("--groups", "1")
    run.ready(1)
    serving = run.events("lighthouse")[0]["pid"]

    def standbys() -> set[int]:
        found = set[int]()
        for child in psutil.Process(run.process.pid).children():
            with contextlib.suppress(psutil.NoSuchProcess):  # the killed one may become a zombie at any moment
                if alive(child.pid) and "lighthouse_main" in " ".join(child.cmdline()):
                    found.add(child.pid)
        return found - {serving}

    (first,) = eventually(standbys)
    os.kill(first, signal.SIGKILL)
    eventually(lambda: standbys() - {first})


@pytest.mark.parametrize("fault", ["kill lighthouse at step 5", *in_release("stop lighthouse for 1h at step 5")])
def test_lighthouse_restarts_on_the_same_port(launch: Callable[..., Launch], fault: str) -> None:
    run = launch("--groups", "1", "--training.steps=1000000", "--chaos", fault)
    eventually(lambda: len(run.events("lighthouse")) == 3)
    first, died, again = run.events("lighthouse")
    assert [e["action"] for e in (first, died, again)] == ["start", "died", "start"]
    assert died["pid"] == first["pid"] != again["pid"] and first["address"] == again["address"]
    host, _, port = first["address"].removeprefix("http://").partition(":")

    def listens() -> bool:
        with contextlib.suppress(OSError):
            socket.create_connection((host, int(port)), 1).close()
            return True
        return False

    eventually(listens)


# Unusual hosts -------------------------------------------------------------------------------------


FAKE_CUDA_DRIVER = """
static int initialized;
int cuInit(unsigned flags) { initialized = 1; return 0; }
int cuDeviceGetCount(int *count) { *count = 1; return initialized ? 0 : 3; }
"""

CUDA_MODULES = {
    "asks_for_gpu": """
import ctypes, os
driver = ctypes.CDLL(os.environ["DRIVER"])
if os.environ.get("PYTORCH_NVML_BASED_CUDA_CHECK") != "1":  # as torch.cuda.is_available() does
    driver.cuInit(0)
""",
    "uses_gpu": "from asks_for_gpu import driver; driver.cuInit(0)",
    "gpu_rank": """
import ctypes, os, sys
def run(plan):
    preloaded = [name for name in ("asks_for_gpu", "uses_gpu") if name in sys.modules]
    status = ctypes.CDLL(os.environ["DRIVER"]).cuDeviceGetCount(ctypes.byref(ctypes.c_int()))
    print(*preloaded, status, os.environ.get("PYTORCH_NVML_BASED_CUDA_CHECK"))
    return 0
""",
}


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_ranks_are_never_forked_from_a_process_that_initialized_cuda(
    stand_in: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = stand_in / "libcuda.so.1"
    compiler = ["cc", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-xc", "-", "-o", driver]
    subprocess.run(compiler, input=FAKE_CUDA_DRIVER, text=True, check=True)
    for name, text in CUDA_MODULES.items():
        (stand_in / f"{name}.py").write_text(text)
    monkeypatch.setenv("DRIVER", str(driver))
    monkeypatch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK", raising=False)
    forks = ForkServerFixture(["asks_for_gpu", "uses_gpu"], "gpu_rank:run")
    with contextlib.closing(forks.client):
        _, _, pipe = forks.fork(0)
        assert forks.receive()["code"] == 0
        assert os.read(pipe, 1 << 16) == b"asks_for_gpu 3 None\n"
        assert b"importing uses_gpu initializes the GPU driver" in os.read(forks.output, 1 << 16)


@pytest.mark.parametrize(
    ("ephemeral", "expected"),
    [
        ("32768\t60999", range(20000, 32768)),
        ("1024\t65000", range(65001, 65536)),
        ("10000\t65535", range(1024, 10000)),
        ("1024\t65535", range(1024, 65536)),
        (None, range(20000, 32768)),
    ],
)
def test_lighthouse_port_is_unprivileged_and_avoids_the_ephemeral_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ephemeral: str | None, expected: range
) -> None:
    monkeypatch.setattr("outlast.launch.helpers.lighthouse.EPHEMERAL_PORTS", tmp_path / "range")
    if ephemeral:
        (tmp_path / "range").write_text(ephemeral)
    assert free_port() in expected


def test_launchers_with_the_same_process_id_write_separate_event_files(tmp_path: Path) -> None:
    for _ in range(2):
        with contextlib.closing(EventLoop(tmp_path, Screen())) as loop:
            loop.emit("end", code=0, reason="finished")
    assert len([*tmp_path.glob("events/launch.*.jsonl")]) == 2
