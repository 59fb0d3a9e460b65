"""bench/cost/memory.py measures what is known: PyTorch's 16 bytes per parameter for float32 AdamW."""

import json
import subprocess
import sys

import pytest
from paths import ROOT


@pytest.mark.only_in_full
def test_the_benchmark_finds_the_memory_of_plain_pytorch_and_each_phase_of_a_run() -> None:
    command = [sys.executable, "-m", "bench", "memory", "plain", "run", "run-float", "--dim=96"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=300).stdout
    plain, run, floats = map(json.loads, output.splitlines())
    assert plain["training"]["device"] == pytest.approx(16, abs=1)
    assert {"starting", "training", "checkpointing"} <= run.keys()
    assert floats["training"]["device"] <= plain["training"]["device"] + 0.5
