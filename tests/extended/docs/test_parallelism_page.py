"""The manual's mesh example trains, and its checkpoint loads as the manual says."""

from pathlib import Path

import pytest
import torch
from forked import outlast
from manual import code_block
from torch import nn

PREAMBLE = """\
import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import outlast

inputs = torch.randn(4096, 16)
labels = inputs.argmax(1)
"""


def test_the_example_trains_and_loads_unsharded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    example = code_block("recipes", "init_device_mesh").replace("steps=100", "steps=40")
    (tmp_path / "train.py").write_text(PREAMBLE + example)
    done = outlast("launch", "train.py", "--groups=1", "--ranks-per-group=4", "--run-dir=runs/mesh", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr

    monkeypatch.chdir(tmp_path)
    model, inputs = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 16)), torch.randn(256, 16)
    exec(code_block("scripts", "dcp.load").replace("00000100", "00000040"), {"model": model})
    assert (model(inputs).argmax(1) == inputs.argmax(1)).float().mean() > 0.5
