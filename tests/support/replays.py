"""Helpers that run `outlast replay`, and a trainer that computes one microbatch wrongly."""

import json
from pathlib import Path
from typing import Any

import torch
from forked import outlast

from outlast.trainer import Trainer


class WrongOnce(Trainer):
    """If the file `RUN.once` holds "SAMPLE loss" or "SAMPLE gradient", that value of that sample's microbatch is off.

    The gradient's error is too small to change its norm.
    """

    def gradients_of(self, samples: range, counts: bool = True) -> tuple[torch.Tensor, torch.Tensor, int]:
        batch, loss, targets = super().gradients_of(samples, counts)
        file = self.run_dir.with_suffix(".once")
        sample, value = file.read_text().split() if file.exists() else (-1, "")
        if int(sample) in samples:
            smallest = self.params[-1].grad.view(-1).abs().argmin()
            self.params[-1].grad.view(-1)[smallest] += 1e-9
            loss = loss + 1e-3 * (value == "loss")
        return batch, loss, targets


def files_of(directory: Path) -> dict[Path, tuple[int, bytes]]:
    """Return the modification time and contents of everything in a directory."""
    paths = (path for path in directory.rglob("*") if "__pycache__" not in path.parts)
    return {path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"") for path in paths}


def replay_json(run_dir: Path, *args: str | Path, code: int = 0, **env: str) -> dict[str, Any]:
    """Run a replay with `--json`, check that it leaves the run as it is, and return its report."""
    before = files_of(run_dir)
    done = outlast("replay", run_dir, "--json", *args, **env)
    assert done.returncode == code, done.stdout + done.stderr
    assert files_of(run_dir) == before
    return json.loads(done.stdout)


def rejection(run_dir: Path, *args: str | Path, **env: str) -> str:
    """Run a replay that must exit with code 2, and return its one line of explanation."""
    done = outlast("replay", run_dir, *args, **env)
    assert done.returncode == 2 and len(done.stderr.splitlines()) == 1, done.stdout + done.stderr
    return done.stderr
