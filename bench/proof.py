"""What the parts of gpu.py have: outlast's commands as processes that end in time, and the claims made of them."""

import dataclasses
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import torch

from outlast.audit import audit
from outlast.commands.demo import CONFIG, Check
from outlast.events import read_events

T = TypeVar("T")
PART_S = 240.0
"""A part takes no longer than that."""


class Proof:
    """All that is claimed, and where it is shown.

    Args:
        out: folder, new.
        gpu: its name; empty: there is none.
        minutes: for all.
    """

    def __init__(self, out: Path, gpu: str, minutes: float) -> None:
        self.out, self.gpu, self.device = out, gpu, "cuda" if gpu else "cpu"
        self._until = self._part_until = time.monotonic() + 60 * minutes
        self.checks = list[Check]()
        self._seconds = dict[str, float]()
        size = ["--training.steps=12", "--lr_scheduler.warmup_steps=4", "--checkpoint.interval=6"]
        if torch.__version__ < "2.13":  # its stager copies a state once
            size.append("--checkpoint.async_mode=disabled")
        if gpu:
            size.append("--training.device=cuda")
        else:
            size += ["--model.n_layers=1", "--training.seq_len=32", "--training.threads=1"]
        self.small = ["--config", str(CONFIG), "--metrics.digest_every=1", *size]

    def attempt(self, part: Callable[["Proof"], None]) -> None:
        """Run a part, and write down all that is known by then. Whatever goes wrong in it, the next one is tried."""
        began = time.monotonic()
        self._part_until = min(self._until, began + PART_S)
        try:
            if began >= self._until:
                raise TimeoutError(f"there was no time left; scripts/gpu --parts {part.__name__} runs it alone")
            part(self)
        except Exception as e:
            ours = isinstance(e, TimeoutError | ChildProcessError)
            self.say(part.__name__, False, str(e) if ours else repr(e)[:300])
        self._seconds[part.__name__] = round(time.monotonic() - began, 1)
        claims = [dataclasses.asdict(c) for c in self.checks]
        facts = {"torch": str(torch.__version__), "gpu": self.gpu, "claims": claims, "seconds": self._seconds}
        (self.out / "claims.json").write_text(json.dumps(facts, indent=1) + "\n")

    def say(self, claim: str, holds: bool, found: str) -> None:
        """A claim."""
        self.checks.append(Check(claim, holds, found))
        print(f"  {'yes' if holds else 'NO '}  {claim}: {found}", flush=True)

    @contextmanager
    def started(self, name: str, *args: str, **env: str) -> Iterator[subprocess.Popen[bytes]]:
        """One of our commands, with its output in a file. It ends with the block, and what it started ends with it."""
        with (self.out / f"{name}.log").open("ab") as log:
            command = [sys.executable, "-m", "outlast.cli", *args]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=os.environ | env)
        try:
            yield process
        finally:
            process.kill()
            with suppress(subprocess.TimeoutExpired):  # One that hangs in the GPU's driver can't be ended.
                process.wait(10.0)

    def wait(self, look: Callable[[], T | None], what: str) -> T:
        """Until there is something to see, within the time of the part."""
        while not (seen := look()):
            if time.monotonic() > self._part_until:
                raise TimeoutError(f"time was over before {what}")
            time.sleep(0.05)
        return seen

    def end(self, name: str, process: subprocess.Popen[bytes], expected: int = 0) -> None:
        """Wait for a command to end, with this exit code."""
        self.wait(lambda: process.poll() is not None, f"the run ended; see {name}.log")
        if process.returncode != expected:
            raise ChildProcessError(f"exit code {process.returncode}, and {name}.log ends: {self.last_line(name)}")

    def run(self, name: str, *args: str, **env: str) -> None:
        """Train into the folder of that name, to the end."""
        with self.started(name, *args, self.into(name), **env) as process:
            self.end(name, process)

    def into(self, name: str) -> str:
        """The flag for a run's folder."""
        return f"--job.run_dir={self.out / name}"

    def digest(self, name: str) -> str:
        """That a run ended with, if it kept its promises."""
        found = audit(read_events(self.out / name))
        if found.broken or not found.finished or not found.final_digest:
            raise ChildProcessError(f"the run isn't whole; see outlast audit {self.out / name}")
        return found.final_digest[:16]

    def same(self, claim: str, name: str, other: str = "plain", heals: int = 0) -> None:
        """Claim that two runs have the same bits, and that so many groups of the first were healed."""
        if other == "plain" and not (self.out / other).exists():
            self.run(other, "train", *self.small)
        ours, theirs, healed = self.digest(name), self.digest(other), len(self.events(name, "heal")) >= heals
        self.say(
            f"{claim}: the same bits", ours == theirs and healed, f"{ours}, {theirs}{'' if healed else '; no heal'}"
        )

    def events(self, name: str, kind: str) -> list[dict[str, Any]]:
        """Of a run, so far."""
        return [e for e in read_events(self.out / name) if e["kind"] == kind]

    def text(self, name: str) -> str:
        """What a command said."""
        return (self.out / f"{name}.log").read_text(errors="replace")

    def last_line(self, name: str) -> str:
        """Of that."""
        return self.text(name).strip().rpartition("\n")[2][:240]
