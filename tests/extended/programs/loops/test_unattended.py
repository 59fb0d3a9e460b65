"""Unattended scripts with their own loops: several ranks, slow code, signals, a paused host and the debugger."""

import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from forked import OUTLAST, Forked
from runs import children, eventually

from outlast.core.events import last_commit
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.multinode.store_lease import INTERVAL_S
from tests.extended.launch.multinode.test_store_discovery import frozen
from tests.extended.programs.loops.test_launch import DDP, FSDP
from tests.system.programs.loops.test_launch import OPTIONS, launch, plain_result, write
from tests.system.programs.loops.test_unattended import DIVERGES, HANG, HANG_ONCE, TYPO

TWO_RANKS = "--ranks-per-group=2"
LIMIT_S = 3
SHORT_LIMIT = f"--fault_tolerance.microbatch_timeout_ms={LIMIT_S * 1000}"

SLOW_CODE = f"""
import subprocess, time
def keep_on(work):
    until = time.monotonic() + {1.5 * LIMIT_S}
    while time.monotonic() < until:
        work(), time.sleep(0.05)
def slow_backend(graph, inputs):
    time.sleep({1.5 * LIMIT_S})
    return graph.forward
compiled = torch.compile(lambda x: x + 1, backend=slow_backend)
def evaluate():
    layer, row, batches = nn.Tanh(), torch.ones(1), iter(DataLoader(range(1000)))
    keep_on(lambda: layer(row))
    keep_on(lambda: next(batches))
    keep_on(lambda: print("evaluating"))
    with open("samples", "wb", buffering=0) as file:
        keep_on(lambda: file.write(b"."))
    subprocess.run("for i in $(seq {15 * LIMIT_S}); do echo $i; sleep 0.1; done > scores", shell=True)
    compiled(row)
    keep_on(lambda: compiled(row))

time.sleep({1.5 * LIMIT_S})
for epoch in range(2):
    for x in loader:
        update(x)
    if epoch == 0 and torch.distributed.get_rank() == 0:
        evaluate()
time.sleep({1.5 * LIMIT_S})
"""


@pytest.mark.timing
def test_slow_code_is_no_hang_even_for_a_rank_that_waits_for_it(tmp_path: Path) -> None:
    write(tmp_path, DDP + SLOW_CODE)
    code, out = launch(tmp_path, TWO_RANKS, SHORT_LIMIT)
    assert code == EXIT_OK and "0 restarts" in out and "hung" not in out, out


def test_a_hang_of_one_rank_shows_the_stacks_of_all(tmp_path: Path) -> None:
    write(tmp_path, DDP + HANG_ONCE + HANG.replace("(1, 2))", "(1, 2), rank='1')"))
    code, out = launch(tmp_path, TWO_RANKS, SHORT_LIMIT)
    logs = tmp_path / "host" / "run" / "logs"
    assert code == EXIT_OK and "it was hung; restarting" in out, out
    assert "in hang_once" in (logs / "g0.1.log").read_text()
    assert "Current thread" in (logs / "g0.log").read_text()  # which may have noticed the other's death by then


def test_a_hang_that_holds_the_gil_and_returns_at_once_gets_a_longer_limit(tmp_path: Path) -> None:
    hang = """
import ctypes
for epoch in range(2):
    for x in loader:
        update(x)
    if len(os.listdir("run/hangs") if os.path.exists("run/hangs") else ()) < 2:
        ctypes.PyDLL(None).sleep(3600), ctypes.PyDLL(None).sleep(3600)
"""
    write(tmp_path, hang)
    code, out = launch(tmp_path, SHORT_LIMIT)
    assert code == EXIT_OK and "2 restarts" in out and f"no progress for {2 * LIMIT_S} s" in out, out


@pytest.mark.parametrize("wrapper", [DDP, FSDP], ids=["DDP", "FSDP2"])
def test_several_ranks_that_diverge_fail_together(tmp_path: Path, wrapper: str) -> None:
    write(tmp_path, wrapper + DIVERGES)
    code, out = launch(tmp_path, TWO_RANKS, "--", "--scale=nan")
    assert code == EXIT_REFUSED and "with --checkpoint.load_step 8 " in out and "0 restarts" in out, out


@pytest.mark.parametrize("rank", [0, 1])
def test_a_typo_that_only_one_rank_reaches_costs_no_step(tmp_path: Path, rank: int) -> None:
    write(tmp_path, DDP + TYPO.replace("print(val_los)", f"torch.distributed.get_rank() == {rank} and print(val_los)"))
    options = f"--checkpoint.store={tmp_path}/store", "--checkpoint.interval=100", "--checkpoint.async_mode=async"
    code, out = launch(tmp_path, TWO_RANKS, *options)
    assert code == EXIT_FAILED and "resumed from step 6" in out and "1 restart;" in out, out
    assert checkpoint_files.checkpoint_steps(tmp_path / "store") == [6]


def start(directory: Path, host: str, *args: str, **env: str) -> Forked:
    (directory / host).mkdir()
    words = [*OUTLAST, "launch", "../train.py", "--run-dir=run", *OPTIONS, *args]
    return Forked(words, directory / f"{host}.out", None, os.environ | env, directory / host)


def with_descendants(pid: int) -> list[int]:
    return [pid, *(each for child in children(pid) for each in with_descendants(child))]


EARLY_WORKERS = """
import time
if __name__ == "__main__":
    batches = iter(DataLoader(torch.randn(40000, 4), 4, num_workers=1, multiprocessing_context="METHOD"))
    for step in range(10000):
        update(next(batches)), time.sleep(0.3)
        x = next(batches)
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_signal_to_all_processes_gives_a_checkpoint(tmp_path: Path, method: str) -> None:
    write(tmp_path, EARLY_WORKERS.replace("METHOD", method))
    run_dir = tmp_path / "host" / "run"
    process = start(tmp_path, "host", "--checkpoint.interval=1000")
    step = eventually(lambda: last_commit(run_dir), "a step is committed")
    for pid in with_descendants(process.pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    assert process.wait(120) == EXIT_STOPPED, (tmp_path / "host.out").read_text()
    assert max(checkpoint_files.checkpoint_steps(run_dir)) == last_commit(run_dir) >= step


PACED = """
import time
with open("log", "w", buffering=1) as log:
    for step in range(300):
        update(torch.randn(4, 4)), print(step, file=log), time.sleep(0.5 * os.getcwd().endswith("paused"))
finish(model)
"""


def test_a_host_that_wakes_up_does_not_train_a_run_that_another_has_finished(tmp_path: Path) -> None:
    write(tmp_path, PACED)
    store = f"--checkpoint.store={tmp_path}/store"
    process = start(tmp_path, "paused", store)
    eventually(lambda: checkpoint_files.checkpoint_steps(tmp_path / "store"), "a checkpoint is stored")
    with frozen(process.pid):
        wakes_at = time.monotonic() + 2 * INTERVAL_S + 1
        code, out = launch(tmp_path, store, "--checkpoint.interval=100", host="second")
        assert code == EXIT_OK, out
        time.sleep(max(0.0, wakes_at - time.monotonic()))
    code, out = process.wait(120), (tmp_path / "paused.out").read_text()
    assert code == EXIT_OK and "has meanwhile stored step 300" in out and "resumed from step 300" in out, out
    assert (tmp_path / "paused" / "result").read_text() == plain_result(tmp_path)
    assert (tmp_path / "paused" / "log").read_text() == (tmp_path / "plain" / "log").read_text()


BREAKPOINT = """
for epoch in range(2):
    for i, x in enumerate(loader):
        update(x)
        if (epoch, i) == (1, 2) and "FAULTS" in os.environ:
            breakpoint()
finish(model)
"""


class Terminal:
    """A launch in the foreground of a pseudoterminal."""

    def __init__(self, directory: Path) -> None:
        self._fd, self.output = -1, ""
        self._directory = directory

    @contextmanager
    def launched(self) -> Iterator[subprocess.Popen[bytes]]:
        self._fd, other = pty.openpty()
        words = ["setsid", "--ctty", sys.executable, "-m", "outlast.cli", "launch", "train.py", *OPTIONS, SHORT_LIMIT]
        env = os.environ | {"FAULTS": "", "TERM": "xterm", "HOME": str(self._directory)}
        with subprocess.Popen(words, stdin=other, stdout=other, stderr=other, cwd=self._directory, env=env) as process:
            try:
                yield process
            finally:
                process.kill()
                os.close(other), os.close(self._fd)

    def answer(self, prompt: str, reply: str = "") -> None:
        """Wait until the further output has some text, and then type."""
        since = len(self.output)

        def has_prompt() -> bool:
            while select.select([self._fd], [], [], 0)[0]:
                self.output += os.read(self._fd, 1 << 16).decode(errors="replace")
            return prompt in self.output[since:]

        eventually(has_prompt, f"the terminal shows {prompt}")
        os.write(self._fd, reply.encode())


def test_a_breakpoint_gets_the_terminal_and_is_no_hang(tmp_path: Path) -> None:
    write(tmp_path, BREAKPOINT)
    terminal = Terminal(tmp_path)
    with terminal.launched() as process:
        terminal.answer("(Pdb) ")
        time.sleep(1.5 * LIMIT_S)
        terminal.answer("", "p 1000 + 10 * epoch + i\n")
        terminal.answer("1012", "continue\n")
        terminal.answer("0 restarts")
        assert process.wait(120) == EXIT_OK, terminal.output
    assert (tmp_path / "result").read_text() == plain_result(tmp_path)


def test_quitting_the_debugger_ends_the_launch(tmp_path: Path) -> None:
    write(tmp_path, BREAKPOINT)
    terminal = Terminal(tmp_path)
    with terminal.launched() as process:
        terminal.answer("(Pdb) ", "quit\ny\n")
        terminal.answer("0 restarts")
        assert process.wait(120) == EXIT_REFUSED, terminal.output


def test_a_breakpoint_without_a_terminal_is_no_restart_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, BREAKPOINT)
    code, out = launch(tmp_path)
    assert code == EXIT_REFUSED and "PYTHONBREAKPOINT=0" in out and "0 restarts" in out, out
    monkeypatch.setenv("PYTHONBREAKPOINT", "0")
    assert launch(tmp_path)[0] == EXIT_OK
