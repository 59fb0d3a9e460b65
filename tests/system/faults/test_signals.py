"""Stop signals: whichever processes receive them, and however often, a run checkpoints and exits cleanly."""

import multiprocessing
import os
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from runs import Process, Train, eventually, settings
from tiny_runs import tiny_config
from torch import Tensor

from outlast.core.run_dir import checkpoint_files
from outlast.trainer import Trainer
from outlast.trainer.launching.worker import run_rank
from outlast.utils.processes.signals import STOP_SIGNALS, KeyPressTracker, block_stop_signals, reset_stop_signals


@pytest.fixture
def handlers() -> Iterator[None]:
    """Restore the signal handlers that an in-process run installs."""
    before = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


def test_only_a_repeated_ctrl_c_forces_an_exit() -> None:
    keys = KeyPressTracker()
    several = [(signal.SIGTERM, 0.0), (signal.SIGINT, 9.0), (signal.SIGINT, 9.1), (signal.SIGTERM, 20.0)]
    assert not any(keys.is_repeated_press(number, at) for number, at in several), (
        "a scheduler's signals, and one key press that is delivered twice"
    )
    assert keys.is_repeated_press(signal.SIGINT, 21.0)


def test_a_helper_process_blocks_stop_signals_from_birth_and_a_reset_child_receives_them() -> None:
    code = "import os, signal, sys; signal.signal(signal.SIGTERM, signal.SIG_DFL); "
    code += "print(os.getpid(), flush=True); sys.stdin.read()"
    with block_stop_signals():
        helper = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for number in STOP_SIGNALS:
            helper.send_signal(number)
        child = os.fork()
        if not child:
            reset_stop_signals()
            signal.pause()
    os.kill(child, signal.SIGUSR1)
    assert os.WTERMSIG(os.waitpid(child, 0)[1]) == signal.SIGUSR1
    assert helper.stdout and int(helper.stdout.readline()) == helper.pid, "it started after the signals were sent"
    helper.communicate()
    assert helper.returncode == 0


class Signalled(Trainer):
    """Sends itself several signals in the middle of its second step."""

    numbers: tuple[signal.Signals, ...] = ()

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        if self.step == 1 and not self._outlast_engine.stop.requested:
            for number in self.numbers:
                os.kill(os.getpid(), number)
        return super().loss(batch)


@pytest.mark.usefixtures("handlers")
@pytest.mark.parametrize("number", STOP_SIGNALS)
def test_a_rank_checkpoints_and_exits_on_any_stop_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any, number: signal.Signals
) -> None:
    monkeypatch.setattr(Signalled, "numbers", (number, signal.SIGTERM, signal.SIGINT, number))
    config = tiny_config(tmp_path, checkpoint={"interval": 100}, job={"trainer": f"{__name__}:Signalled"})
    assert run_rank(config, "signalled") == 143
    assert checkpoint_files.newest_step(tmp_path) == 2
    assert capfd.readouterr().out.count("stopping after this step") == 1


def test_trainer_in_a_worker_thread_leaves_signals_to_the_application(tmp_path: Path) -> None:
    handlers = [signal.getsignal(number) for number in STOP_SIGNALS]
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(run_rank, tiny_config(tmp_path), "thread").result() == 0
    assert [signal.getsignal(number) for number in STOP_SIGNALS] == handlers


class WithDataWorker(Trainer):
    """Loads samples through a worker process, which receives SIGTERM together with the trainer."""

    def open_data(self) -> None:
        super().open_data()
        self.reader = multiprocessing.get_context("fork").Pool(1)

    def batch(self, samples: range) -> Tensor:
        if self.step == 1 and not self._outlast_engine.stop.requested:
            pids = (self.reader.apply(os.getpid), os.getpid())
            subprocess.run(["bash", "-c", "kill -TERM $0 $1", *map(str, pids)], check=True)
        return super().batch(self.reader.apply(range, (samples.start, samples.stop)))

    def finish(self) -> None:
        super().finish()
        self.reader.terminate()
        self.reader.join()


@pytest.mark.usefixtures("handlers")
def test_a_data_worker_survives_a_signal_to_all_processes(tmp_path: Path) -> None:
    config = tiny_config(tmp_path, checkpoint={"interval": 100}, job={"trainer": f"{__name__}:WithDataWorker"})
    assert run_rank(config, "worker") == 143
    assert checkpoint_files.newest_step(tmp_path) == 2


def test_a_stopped_run_prints_the_command_to_resume_it(tmp_path: Path) -> None:
    def train(*command: str) -> Process:
        return Process(tmp_path / f"out{len(command)}", "train", *command)

    command = [*settings(training__steps=100_000), f"--job.run_dir={tmp_path / 'my run'}"]
    run = train(*command)
    eventually(lambda: "step " in run.output(), "it trains")
    os.kill(run.pid, signal.SIGTERM)
    assert run.end() == 143
    last = run.output().splitlines()[-1]
    assert shlex.split(last.removeprefix("to resume: ")) == ["outlast", "train", *command]


def test_fast_exit_runs_atexit_handlers() -> None:
    code = "import atexit; from outlast.utils.processes.safe_stdout import fast_exit\n"
    code += "atexit.register(print, 'done'); fast_exit(3)"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (ended.returncode, ended.stdout, ended.stderr) == (3, "done\n", "")


# --- Stopping while waiting ------------------------------------------------------------------------


def assert_stops_at_once(job: Process, why: str) -> None:
    """Send SIGTERM, and assert that the job exits promptly with code 143 and prints `why`."""
    os.kill(job.pid, signal.SIGTERM)
    assert job.end(10.0) == 143, job.output()
    assert why in job.output() and "Traceback" not in job.output()


def test_a_run_waiting_for_a_store_stops_at_once(tmp_path: Path) -> None:
    pytest.importorskip("s3fs", reason="s3fs isn't installed")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        env = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{silent.getsockname()[1]}", "AWS_EC2_METADATA_DISABLED": "true"}
        env |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION"), "any")
        job = Train(tmp_path / "run", env=env, checkpoint__store="s3://bucket/mine")
        silent.settimeout(60)
        with silent.accept()[0]:
            assert_stops_at_once(job, "stopped as asked while waiting for the newest checkpoint in s3://bucket/mine")


def test_a_launcher_waiting_for_anothers_lighthouse_stops_at_once(tmp_path: Path) -> None:
    run = tmp_path / "run"
    (run / "machines").mkdir(parents=True)
    (run / "machines" / "lighthouse-1").write_text("claimed by a launcher that died before it started the lighthouse")
    job = Process(tmp_path / "out", "launch", f"--run-dir={run}", "--groups=1", "--with-others", *settings())
    eventually(lambda: [*run.glob("events/launch.*")], "it looks for other launchers")
    assert_stops_at_once(job, "stopped as asked, while another launcher was starting the lighthouse")
