"""Compatibility with other versions of torch and Python than the pinned ones."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from pins import has_pinned_versions

SCRIPT = """
import torch, outlast
torch.manual_seed(0)
model, x = torch.nn.Linear(4, 1), torch.randn(8, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, steps=3, microbatches=2) as run:
    for step in run:
        for _ in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.skipif(has_pinned_versions("torch"), reason="the pinned torch")
def test_a_launch_prints_no_python_warning_and_no_leak_report(tmp_path: Path) -> None:
    """Leaks are reported when an interpreter shuts down, so the launcher isn't forked."""
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "outlast.cli", "launch", "train.py", "--groups=2", "--page=off"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=500)
    output = result.stdout + result.stderr
    assert result.returncode == 0 and not re.search(r"Warning|leaked|\[forkserver\]", output), output
