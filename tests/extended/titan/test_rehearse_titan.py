"""`outlast rehearse` on torchtitan."""

import os
import subprocess
import sys

import pytest
from titan_jobs import is_installed, titan_env


@pytest.mark.skipif(not is_installed("0.3"), reason="torchtitan 0.3 isn't installed")
def test_the_example_is_identical_and_writes_nothing(tmp_path):
    config = ["--module", "outlast.examples.titan.configs", "--config", "llama"]
    words = [sys.executable, "-m", "outlast.cli", "rehearse", "-m", "torchtitan.train", "--groups=2", "--steps=6"]
    env = os.environ | titan_env("0.3")
    done = subprocess.run([*words, "--", *config], cwd=tmp_path, env=env, capture_output=True, text=True, timeout=900)
    print(done.stdout, done.stderr)
    assert done.returncode == 0 and not [*tmp_path.iterdir()]
