"""Checkpoints by time and with the framework, and stops in the middle of a step, keep the work and change no bit."""

import functools
import json
import os
from pathlib import Path
from typing import Any

import pytest
from forked import Forked, outlast
from paths import SUPPORT
from runs import scratch

from outlast.errors import EXIT_OK, EXIT_STOPPED
from outlast.events import read_events
from outlast.state.storage import checkpoint_files
from outlast.state.storage.checkpoint_store import CheckpointStore

SCRIPT = str(SUPPORT / "spot_programs.py")
full = pytest.mark.full


def train(directory: Path, program: str, flags: str = "", code: int = EXIT_OK, **env: str) -> str:
    """Run a program, under the launcher if there are flags, and return its output."""
    launcher = ["-m", "outlast.cli", "launch", SCRIPT, "--run-dir=run", "--page=off", *flags.split(), "--"]
    command, out = [*(launcher if flags else [SCRIPT]), *program.split()], directory / "out.txt"
    out.unlink(missing_ok=True)
    assert Forked(command, out, None, os.environ | env, directory).wait(240.0) == code, out.read_text()
    return out.read_text()


def weights(directory: Path) -> Any:
    return json.loads((directory / "weights.json").read_text())


@functools.cache
def undisturbed(program: str, flags: str = "") -> Path:
    (directory := scratch() / f"spot-{program}{flags}".replace(" ", "")).mkdir()
    train(directory, program, flags)
    return directory


def saved_steps(run_dir: Path) -> list[int]:
    return [e["step"] for e in read_events(run_dir) if e["kind"] == "checkpoint" and e["action"] == "save"]


@pytest.mark.parametrize(
    ("program", "flags"),
    [
        ("loop", ""),
        pytest.param("loop", "--data-parallel=1", marks=full),
        pytest.param("loop", "--groups=2 --fault_tolerance.min_replica_size=2", marks=full),
        pytest.param("loop sharded", "--groups=1 --ranks-per-group=2", marks=full),
        pytest.param("hf", "", marks=full),
        pytest.param("hf", "--data-parallel=1", marks=full),
        pytest.param("lightning", "", marks=full),
        pytest.param("lightning", "--data-parallel=1", marks=full),
    ],
)
def test_a_stop_abandons_a_long_step_and_keeps_the_last_commit(tmp_path: Path, program: str, flags: str) -> None:
    (tmp_path / "slow").write_text("SIGTERM")
    out = train(tmp_path, program, flags, EXIT_STOPPED)
    assert "abandoning step 3" in out and "warning" not in out, out
    out = train(tmp_path, program, flags)
    assert "resumed from step 2" in out and ("verified the resume" in out or "--groups=2" in flags), out
    assert weights(tmp_path) == weights(undisturbed(program, flags))
    if flags:
        assert outlast("audit", "run", cwd=tmp_path).returncode == EXIT_OK


@pytest.mark.parametrize(
    "program", ["loop decays", *(pytest.param(f"loop {each}", marks=full) for each in ("counts", "table"))]
)
def test_a_step_that_has_written_a_tensor_is_finished(tmp_path: Path, program: str) -> None:
    (tmp_path / "slow").write_text("SIGTERM")
    assert "stopped after step 3" in train(tmp_path, program, code=EXIT_STOPPED)
    train(tmp_path, program)
    assert weights(tmp_path) == weights(undisturbed(program))


@full
@pytest.mark.parametrize("groups", [1, 2])
def test_checkpoints_by_time_change_no_bit(tmp_path: Path, groups: int) -> None:
    flags = f"--groups={groups} --fault_tolerance.min_replica_size={groups}"
    train(tmp_path, "loop", f"{flags} --checkpoint.interval_s=0.001 --checkpoint.store=store")
    assert saved_steps(tmp_path / "run")[0] == 1 + groups, "a first update has no leader, and peers hash a step later"
    assert checkpoint_files.checkpoint_steps(tmp_path / "run") == [6]
    assert CheckpointStore(str(tmp_path / "store")).valid_steps() == [6]
    other = undisturbed("loop", flags)
    assert saved_steps(other / "run") == [6] and weights(tmp_path) == weights(other)
    lineages = [{e["lineage"] for e in read_events(d / "run") if e["kind"] == "commit"} for d in (tmp_path, other)]
    assert lineages[0] == lineages[1]


@full
@pytest.mark.parametrize("front_end", ["hf", "lightning"])
@pytest.mark.parametrize("flags", ["", "--groups=2 --fault_tolerance.min_replica_size=2"])
def test_the_run_checkpoints_when_its_framework_does(tmp_path: Path, front_end: str, flags: str) -> None:
    train(tmp_path, f"{front_end} saves", flags)
    steps = saved_steps(tmp_path / ("run" if flags else "out/_outlast"))
    assert len(steps) == 3 and steps[0] in (2, 2 + bool(flags)), "an epoch has two steps"
    assert weights(tmp_path) == weights(undisturbed(front_end, flags))


@full
@pytest.mark.parametrize("flags", ["", "--data-parallel=1"])
def test_lightning_requeues_after_the_checkpoint_and_the_job_resumes(tmp_path: Path, flags: str) -> None:
    scontrol = tmp_path / "scontrol"
    scontrol.write_text('#!/bin/sh\necho "$* $(find . -name manifest.json | wc -l)" >> calls\n')
    scontrol.chmod(0o755)
    slurm = {"JOB_ID": "77", "JOB_NAME": "a", "NTASKS": "1", "PROCID": "0", "LOCALID": "0", "NODEID": "0"}
    env = {f"SLURM_{name}": value for name, value in slurm.items()} | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    (tmp_path / "slow").write_text("SIGUSR1")
    train(tmp_path, "lightning", flags, EXIT_STOPPED, **env)
    assert (tmp_path / "calls").read_text() == "requeue 77 1\n"
    assert "resumed from step 2" in train(tmp_path, "lightning", flags, **env)
    assert weights(tmp_path) == weights(undisturbed("lightning", flags))
