"""The Slurm batch script in docs/reference/operations.md, when the scheduler signals only the shell."""

import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from cases import in_full
from manual import page_text
from runs import Shell, alive, end_all, eventually, reference, same_bits, settings

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files

(SCRIPT,) = re.findall(r"```bash\n(#!/bin/bash\n.*?)```", page_text("operations"), re.DOTALL)
STEPS = 20


def start_job(directory: Path, script: str) -> Shell:
    """Run a batch script with Slurm's variables."""
    env = {"SLURM_JOB_ID": "7", "SLURM_ARRAY_JOB_ID": "6", "SLURM_ARRAY_TASK_ID": "0"}
    env["PATH"] = f"{directory}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    return Shell(directory / f"{time.monotonic_ns()}.out", script, directory, env, anew=True)


@pytest.fixture
def workdir(tmp_path: Path) -> Iterator[Path]:
    """The jobs' working directory, with a stub `scontrol` that records its arguments."""
    (tmp_path / "scontrol").write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/scontrol.log\n')
    (tmp_path / "scontrol").chmod(0o755)
    yield tmp_path
    end_all()
    for run_dir in (tmp_path / "runs").iterdir():
        for event in read_events(run_dir):
            if event["kind"] in ("launch", "start") and alive(event["pid"]):
                os.kill(event["pid"], signal.SIGKILL)


@pytest.mark.parametrize(
    ("signum", "scontrol_calls"), [(signal.SIGTERM, ""), *in_full((signal.SIGUSR1, "requeue 6_0\n"))]
)
def test_signal_to_the_batch_shell_checkpoints_and_the_script_resumes(
    workdir: Path, signum: signal.Signals, scontrol_calls: str
) -> None:
    tiny = settings(training__steps=STEPS, training__min_unit_ms=20, checkpoint__interval=1000)
    text = SCRIPT.replace(
        "train.py --data-parallel 4", " ".join([*tiny, "--groups=1", "--fault_tolerance.interface=lo"])
    )
    assert text != SCRIPT
    run = workdir / "runs" / "6"
    first = start_job(workdir, text)

    def committed() -> int:
        steps = run.exists() and [e["step"] for e in read_events(run) if e["kind"] == "commit"]
        return max(steps or [0])

    eventually(lambda: committed() >= 3, "three steps are committed")
    os.kill(first.pid, signum)
    assert first.end() == 143, first.output()
    assert checkpoint_files.newest_step(run) == committed() < STEPS
    file = workdir / "scontrol.log"
    assert (file.read_text() if file.exists() else "") == scontrol_calls
    if scontrol_calls:
        assert start_job(workdir, text).end() == 0
        same_bits(run, reference(training__steps=STEPS))
