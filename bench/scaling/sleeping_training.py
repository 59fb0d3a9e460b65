"""A training script with a tiny gradient and microbatches that sleep, so that the groups needn't have a core each."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

import torch

import outlast
from outlast.core.events import read_events

TIMEOUT_S = 3600


def launch(flags: Sequence[str], steps: int, microbatches: int, microbatch_s: Sequence[float]) -> list[dict[str, Any]]:
    """Train under `outlast launch`, and return the run's events.

    Args:
        flags: Further options of the launcher.
        steps: The length of the run.
        microbatches: The script's microbatches per step, which `--data-parallel` multiplies.
        microbatch_s: For each group to start, how long its microbatches sleep.
    """
    with tempfile.TemporaryDirectory(prefix="outlast-sleeping-") as run_dir:
        command = [sys.executable, "-m", "outlast.cli", "launch", __file__, *flags]
        command += [f"--groups={len(microbatch_s)}", f"--run-dir={run_dir}", "--fault_tolerance.detection=wan"]
        command += ["--", json.dumps([steps, microbatches, microbatch_s])]
        subprocess.run(command, stdout=sys.stderr, check=True, timeout=TIMEOUT_S)
        return read_events(run_dir)


def train(steps: int, microbatches: int, microbatch_s: Sequence[float]) -> None:
    """Train as one replica group."""
    group = int(os.environ["OUTLAST_GROUP"])
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with outlast.run("run", model, optimizer, steps=steps, microbatches=microbatches) as run:
        for step in run:
            for _ in step:
                time.sleep(microbatch_s[group])
                model(torch.randn(8)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    train(*json.loads(sys.argv[1]))
