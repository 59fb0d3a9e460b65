"""Tests that the Triton kernels are bitwise identical to eager PyTorch, using Triton's interpreter on a CPU."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
from paths import PROGRAMS_DIR

TRITON_DIR = Path(sys.prefix) / "triton"
"""Where scripts/check installs Triton, out of sight of CPU-only PyTorch."""
WITH_TRITON = pytest.mark.skipif(
    not (TRITON_DIR.exists() or importlib.util.find_spec("triton")),
    reason="Triton is missing: scripts/check installs it",
)


def run_with_triton(script: str, directory: Path, *args: str, **env: str) -> tuple[int, str]:
    """Run a program that imports Triton itself, and return its exit code and stderr."""
    command = [sys.executable, PROGRAMS_DIR / script, TRITON_DIR, *args]
    done = subprocess.run(
        command, env=os.environ | env | {"TRITON_HOME": str(directory)}, capture_output=True, text=True
    )
    return done.returncode, done.stderr


@WITH_TRITON
def test_kernels_match_eager_pytorch_bitwise(tmp_path: Path) -> None:
    code, out = run_with_triton("interpreted.py", tmp_path, TRITON_INTERPRET="1")
    assert code == 0, out
