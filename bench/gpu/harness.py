"""Harness for gpu_checks.py: runs outlast commands with timeouts, and records which checks pass."""

import dataclasses
import importlib.util
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from bench import SMALL_LLAMA
from outlast.audit import audit
from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port
from outlast.trainer.commands.demo import Check

PART_TIMEOUT_S = 300.0
"""The time limit for one part."""


class SkippedError(Exception):
    """A part can't run on this host. The message says what is missing."""


class Harness:
    """Runs the parts of gpu_checks.py and collects their results.

    Args:
        out: An empty output directory.
        gpu: The GPU's name, or an empty string to run on CPU.
        minutes: The time limit for all parts together.
        all_gpus: The host's GPUs, as `CUDA_VISIBLE_DEVICES` names them. Most parts see only the first.
    """

    def __init__(self, out: Path, gpu: str, minutes: float, all_gpus: Sequence[str] = ()) -> None:
        self.all_gpus = all_gpus
        self.out, self.gpu, self.device = out, gpu, "cuda" if gpu else "cpu"
        self._deadline = self._part_deadline = time.monotonic() + 60 * minutes
        self.checks = list[Check]()
        self.checks_by_part, self.skipped = dict[str, list[Check]](), dict[str, str]()
        self._seconds = dict[str, float]()
        size = ["--training.steps=12", "--lr_scheduler.warmup_steps=4", "--checkpoint.interval=6"]
        if torch.__version__ < "2.13":  # its checkpoint stager copies the state only once
            size.append("--checkpoint.async_mode=disabled")
        if gpu:
            size.append("--training.device=cuda")
        else:
            size += ["--model.n_layers=1", "--training.seq_len=32", "--training.threads=1"]
        self.small_model_args = ["--config", str(SMALL_LLAMA), "--metrics.digest_every=1", *size]

    def run_part(self, part: Callable[["Harness"], None]) -> None:
        """Run a part and update `claims.json`. An exception counts as a failed check, so later parts still run."""
        started_at, num_earlier = time.monotonic(), len(self.checks)
        self._part_deadline = min(self._deadline, started_at + PART_TIMEOUT_S)
        try:
            if started_at >= self._deadline:
                raise TimeoutError(f"no time left; run this part separately with scripts/gpu --parts {part.__name__}")
            part(self)
        except SkippedError as e:
            self.skipped[part.__name__] = str(e)
            print(f"  skip {part.__name__}: {e}", flush=True)
        except Exception as e:
            is_expected = isinstance(e, TimeoutError | ChildProcessError)
            self.report(part.__name__, False, str(e) if is_expected else repr(e)[:300])
        self.checks_by_part[part.__name__] = self.checks[num_earlier:]
        self._seconds[part.__name__] = round(time.monotonic() - started_at, 1)
        claims = [dataclasses.asdict(c) for c in self.checks]
        report = {"torch": str(torch.__version__), "gpu": self.gpu, "claims": claims, "seconds": self._seconds}
        (self.out / "claims.json").write_text(json.dumps(report | {"skipped": self.skipped}, indent=1) + "\n")

    def require_gpu_and(self, *libraries: str) -> None:
        """Skip the current part unless there is a GPU and these libraries are installed."""
        missing = [*(name for name in libraries if not importlib.util.find_spec(name)), *["a GPU"] * (not self.gpu)]
        if missing:
            raise SkippedError(f"needs {', '.join(missing)}")

    def measure(self, name: str, benchmark: str, *args: str) -> dict[str, Any]:
        """Run another benchmark, and return the JSON line that it prints."""
        with self._start(name, ["-P", "-m", "bench", benchmark, *args], {}) as process:
            self.wait_for_exit(name, process)
        return json.loads(self.read_log(name).strip().rpartition("\n")[2])

    def report(self, claim: str, holds: bool, detail: str) -> None:
        """Record and print the result of one check."""
        self.checks.append(Check(claim, holds, detail))
        print(f"  {'yes' if holds else 'NO '}  {claim}: {detail}", flush=True)

    def start(self, name: str, *args: str, **env: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
        """Return a context manager that runs an outlast command, logs to `NAME.log`, and kills the command on exit."""
        return self._start(name, ["-m", "outlast.cli", *args], env)

    def run_script(self, name: str, script: Path, *args: str, expected: int = 0, **env: str) -> None:
        """Launch a script in the run directory `name`. The files that it writes are in `NAME-files`."""
        (cwd := self.out / f"{name}-files").mkdir(exist_ok=True)
        command = ["-m", "outlast.cli", "launch", str(script), self.run_dir_flag(name), "--page=off", *args]
        with self._start(name, command, env, cwd) as process:
            self.wait_for_exit(name, process, expected)

    def run_under_torchrun(self, name: str, script: Path, num_ranks: int, *args: str, **env: str) -> None:
        """Run a script without outlast, on this host's loopback interface."""
        flags = [f"--nproc-per-node={num_ranks}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        env |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
        with self._start(name, ["-m", "torch.distributed.run", *flags, str(script), *args], env) as process:
            self.wait_for_exit(name, process)

    @contextmanager
    def _start(
        self, name: str, args: list[str], env: dict[str, str], cwd: Path | None = None
    ) -> Iterator[subprocess.Popen[bytes]]:
        with (self.out / f"{name}.log").open("ab") as log:
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen([sys.executable, *args], cwd=cwd, env=os.environ | env, **streams)
        try:
            yield process
        finally:
            process.kill()
            with suppress(subprocess.TimeoutExpired):  # a process stuck in the GPU driver can't be killed
                process.wait(10.0)

    def wait[T](self, poll: Callable[[], T | None], description: str) -> T:
        """Poll until the result is truthy and return it, or raise `TimeoutError` at the part's deadline."""
        while not (result := poll()):
            if time.monotonic() > self._part_deadline:
                raise TimeoutError(f"timed out waiting for {description}")
            time.sleep(0.05)
        return result

    def wait_for_exit(self, name: str, process: subprocess.Popen[bytes], expected: int = 0) -> None:
        """Wait for a command to exit, and check its exit code."""
        self.wait(lambda: process.poll() is not None, f"the run to finish; see {name}.log")
        if process.returncode != expected:
            raise ChildProcessError(f"exit code {process.returncode}; last line of {name}.log: {self.last_line(name)}")

    def run(self, name: str, *args: str, **env: str) -> None:
        """Run a training command to completion in the run directory `name`."""
        with self.start(name, *args, self.run_dir_flag(name), **env) as process:
            self.wait_for_exit(name, process)

    def run_dir_flag(self, name: str) -> str:
        """Return the flag that selects the run directory `name`."""
        return f"--job.run_dir={self.out / name}"

    def digest(self, name: str) -> str:
        """Return a run's final digest, after checking that the run finished and passes the audit."""
        report = audit(read_events(self.out / name))
        if report.broken or not report.finished or not report.final_digest:
            raise ChildProcessError(f"the run is unfinished or failed its audit; see outlast audit {self.out / name}")
        return report.final_digest[:16]

    def check_identical(self, claim: str, name: str, other: str = "plain", heals: int = 0) -> None:
        """Check that two runs are bitwise identical, and that the first had at least `heals` heals."""
        if other == "plain" and not (self.out / other).exists():
            self.run(other, "train", *self.small_model_args)
        digest, reference, healed = self.digest(name), self.digest(other), len(self.events(name, "heal")) >= heals
        detail = f"{digest}, {reference}{'' if healed else '; no heal'}"
        self.report(f"{claim}: bitwise identical", digest == reference and healed, detail)

    def events(self, name: str, kind: str) -> list[dict[str, Any]]:
        """Return a run's events of one kind."""
        return [e for e in read_events(self.out / name) if e["kind"] == kind]

    def read_log(self, name: str) -> str:
        """Return a command's output."""
        return (self.out / f"{name}.log").read_text(errors="replace")

    def last_line(self, name: str) -> str:
        """Return the last line of a command's output."""
        return self.read_log(name).strip().rpartition("\n")[2][:240]
