"""Checkpoints by time and with the framework, and stops in the middle of a step, keep the work and change no bit."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from cases import in_full, in_release
from forked import FRAMEWORKS, TORCH, Forked, outlast
from paths import PROGRAMS_DIR
from shared_session import shared_directory

from outlast.errors import EXIT_OK, EXIT_STOPPED

SCRIPT = str(PROGRAMS_DIR / "spot_programs.py")


def train(directory: Path, program: str, flags: str = "", code: int = EXIT_OK, **env: str) -> str:
    """Run a program, under the launcher if there are flags, and return its output."""
    launcher = ["-m", "outlast.cli", "launch", SCRIPT, "--run-dir=run", "--page=off", *flags.split(), "--"]
    command, out = [*(launcher if flags else [SCRIPT]), *program.split()], directory / "out.txt"
    out.unlink(missing_ok=True)
    server = FRAMEWORKS if program in ("hf", "lightning") else TORCH
    assert Forked(command, out, None, os.environ | env, directory, server=server).wait(240.0) == code, out.read_text()
    return out.read_text()


def weights(directory: Path) -> Any:
    return json.loads((directory / "weights.json").read_text())


def undisturbed(program: str, flags: str = "") -> Path:
    return shared_directory("spot", (program, flags), lambda directory: train(directory, program, flags))


@pytest.mark.parametrize(
    ("program", "flags"),
    [
        ("loop", ""),
        *in_full(("loop", "--data-parallel=1")),
        *in_release(("loop", "--groups=2 --fault_tolerance.min_replica_size=2")),
        *in_full(("loop sharded", "--groups=1 --ranks-per-group=2"), ("hf", "")),
        *in_release(("hf", "--data-parallel=1")),
        *in_full(("lightning", ""), ("lightning", "--data-parallel=1")),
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


@pytest.mark.parametrize("program", ["loop decays", *in_full("loop counts", "loop table")])
def test_a_step_that_has_written_a_tensor_is_finished(tmp_path: Path, program: str) -> None:
    (tmp_path / "slow").write_text("SIGTERM")
    assert "stopped after step 3" in train(tmp_path, program, code=EXIT_STOPPED)
    train(tmp_path, program)
    assert weights(tmp_path) == weights(undisturbed(program))
