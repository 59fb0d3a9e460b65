"""Handwritten scripts that stop at named points, and their launches.

A script calls `at(NAME)`, which does nothing unless the test has armed that point through a `Scenario`.
Other programs handle its marker, so that it is none of the script's files.
"""

import itertools
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent, indent

from forked import OUTLAST, TORCH, Forked, ForkServer, outlast
from runs import alive, eventually, user_env

from file_scripts.contents import Contents, differences, read_directory, regular_files
from file_scripts.launches import RUN_DIR, TIMEOUT_S, descendants
from outlast.core.events import read_events
from outlast.errors import EXIT_OK
from outlast.launch.outputs.journal import HEARTBEAT_S

PRELUDE = """
import os, shutil, signal, sys, time
from pathlib import Path
import torch

def at(name):
    marker = f"{os.environ.get('POINTS')}/{name}"
    if os.access(f"{marker}.raise", os.F_OK):
        raise RuntimeError(name)
    if os.access(f"{marker}.pause", os.F_OK) and not os.system(f"mv {marker}.pause {marker}.paused"):
        while os.access(f"{marker}.paused", os.F_OK):
            time.sleep(0.02)
    if os.access(f"{marker}.kill", os.F_OK) and not os.system(f"rm {marker}.kill"):
        os.kill(os.getpid(), signal.SIGKILL)

def append(name, row):
    with open(name, "a") as file:
        print(row, file=file)

def large(text):
    return f"{text:>15}\\n" * (1 << 17)

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
"""
_LOOP = """
at("top")
for step in range(1, 13):
    optimizer.zero_grad()
    model(torch.randn(4, 2)).square().mean().backward()
    optimizer.step()
{body}
    at(step)
at("end")
"""
LOG_AND_MODEL = """
    append("log.txt", step)
    if step in (2, 6):
        torch.save(model.state_dict(), "best.pt")
"""
"""A body whose model differs between the checkpoint of step 4 and the steps after 5."""


def loop(before: str = "", body: str = "", after: str = "") -> str:
    """Return a script with 12 steps. Its points are "top", the number of each step, and "end"."""
    return dedent(before) + _LOOP.format(body=indent(dedent(body), "    ")) + dedent(after)


class Scenario:
    """A script that is launched in a working directory, with a checkpoint at every fourth step.

    Args:
        directory: The test's directory.
        text: The script, which follows `PRELUDE`.
        inputs: The files that each disk has at first.
        has_store: Whether the launches use `store`.
        server: Forks the processes.

    Attributes:
        disk: The working directory.
        run_dir: The launches' `--run-dir`, if any.
        options: Their other options.
        output: What the last launch has printed.
    """

    def __init__(
        self,
        directory: Path,
        text: str,
        inputs: Contents | None = None,
        has_store: bool = False,
        server: ForkServer = TORCH,
    ) -> None:
        self._directory = directory
        self._inputs = inputs or {}
        self._server = server
        self._numbers = itertools.count()
        self._points = directory / "points"
        self._points.mkdir(parents=True)
        self.script = directory / "train.py"
        self.script.write_text(PRELUDE + dedent(text))
        self.store = directory / "store"
        self.run_dir: str | None = RUN_DIR
        self.options = ["--page=off", "--checkpoint.interval=4", "--checkpoint.async_mode=disabled"]
        if has_store:
            self.options.append(f"--checkpoint.store={self.store}")
        self.disk = self.new_disk()

    @property
    def output(self) -> str:
        return self._out.read_text()

    def new_disk(self) -> Path:
        """Return a new directory with the inputs."""
        disk = self._directory / f"disk{next(self._numbers)}"
        disk.mkdir()
        for name, text in self._inputs.items():
            (disk / name).parent.mkdir(parents=True, exist_ok=True)
            (disk / name).write_text(text)
        return disk

    def files(self) -> Contents:
        """Return what the working directory has, apart from run directories."""
        return read_directory(self.disk, without=RUN_DIR if self.run_dir == RUN_DIR else "runs")

    def run_plainly(self, disk: Path | None = None) -> Contents:
        """Run the script with `python`, by default on a new disk, and return what that has then."""
        disk = disk or self.new_disk()
        assert self._start([str(self.script)], disk).wait(TIMEOUT_S) == 0, self.output
        return read_directory(disk, without=RUN_DIR)

    def kill_at(self, point: str | int) -> None:
        """Have the script's process kill itself at a point."""
        (self._points / f"{point}.kill").touch()

    def fail_at(self, point: str | int) -> None:
        """Launch the script, and have every start raise an error at a point, until the launcher gives up."""
        (self._points / f"{point}.raise").touch()
        assert self.start().wait(TIMEOUT_S) != EXIT_OK and "RuntimeError" in self.output, self.output
        (self._points / f"{point}.raise").unlink()

    @contextmanager
    def paused_at(self, point: str | int) -> Iterator[Forked]:
        """Context manager in which the script waits at a point. It starts and yields a launcher."""
        self.pause_at(point)
        launcher = self.start()
        try:
            self.await_pause(point, launcher)
            yield launcher
        except BaseException:
            launcher.kill()
            raise
        self.resume(point)

    def pause_at(self, point: str | int) -> None:
        """Have the script wait at a point until `resume`."""
        (self._points / f"{point}.pause").touch()

    def await_pause(self, point: str | int, launcher: Forked) -> None:
        """Wait until the script has reached such a point."""
        marker = self._points / f"{point}.paused"
        eventually(lambda: marker.exists() or launcher.poll() is not None, f"the point {point}", TIMEOUT_S)
        assert marker.exists(), self.output

    def resume(self, point: str | int) -> None:
        """Let the script continue from a point."""
        (self._points / f"{point}.paused").unlink()

    def interrupt_at(self, point: str | int, stored_step: int = 0) -> None:
        """Launch the script, and kill the launcher at a point, once the store has the checkpoint of a step."""
        with self.paused_at(point) as launcher:
            if stored_step:
                self.await_upload(stored_step)
            kill(launcher)

    def await_upload(self, step: int) -> None:
        """Wait until the store has the checkpoint of a step."""

        def is_stored() -> bool:
            events = (event for event in read_events(self.disk / str(self.run_dir)) if event["kind"] == "checkpoint")
            return any((event["action"], event["step"]) == ("store", step) for event in events)

        eventually(is_stored, f"the upload of step {step}", TIMEOUT_S)

    def let_time_pass(self) -> None:
        """Wait until a change no longer counts as the work of the last launcher's script."""
        time.sleep(2 * HEARTBEAT_S + 0.05)

    def start(self, *options: str) -> Forked:
        """Start a launcher."""
        run_dir = [f"--run-dir={self.run_dir}"] if self.run_dir else []
        return self._start([*OUTLAST, "launch", str(self.script), *run_dir, *self.options, *options], self.disk)

    def finish(self, launcher: Forked | None = None) -> Contents:
        """Let a launcher, by default a new one, finish the run without a warning. Return the files."""
        assert (launcher or self.start()).wait(TIMEOUT_S) == EXIT_OK, self.output
        assert "warning:" not in self.output, self.output
        return self.files()

    def download(self) -> Contents:
        """Return the store's outputs."""
        target = self._directory / f"download{next(self._numbers)}"
        done = outlast("download", self.store, target, cwd=self._directory)
        assert done.returncode == EXIT_OK, done.stdout + done.stderr
        return regular_files(read_directory(target, without="_logs"))

    def assert_equal(self, actual: Contents, expected: Contents) -> None:
        """Compare two directories. pytest would take very long to show how large files differ."""
        problems = differences("the directory", actual, expected)
        assert not problems, "\n".join([*problems, self.output])

    def _start(self, words: Sequence[str], cwd: Path) -> Forked:
        self._out = self._directory / f"out{next(self._numbers)}.txt"
        env = {**user_env(), **self._server.env, "POINTS": str(self._points), "OMP_NUM_THREADS": "1"}
        return Forked(words, self._out, None, env, cwd, server=self._server)


def kill(launcher: Forked) -> None:
    """Kill a launcher, and wait until its processes are gone."""
    victims = descendants(launcher.pid)
    launcher.kill()
    assert launcher.wait(TIMEOUT_S) == -signal.SIGKILL
    eventually(lambda: not any(map(alive, victims)), "the end of the killed processes")
