"""The Fabric loop in docs/internals/new-framework.md trains like plain Fabric."""

from pathlib import Path

import pytest
import torch
from manual import code_block

SETUP = """
import lightning as L, torch, outlast
import torch.nn.functional as F

torch.manual_seed(0)
model = torch.nn.Linear(4, 3)
optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
loader = torch.utils.data.DataLoader([*zip(5 * torch.randn(16, 4), torch.randint(3, (16,)))], batch_size=4)
"""
PLAIN = """
fabric = L.Fabric(devices=1, precision="bf16-mixed")
model, optimizer = fabric.setup(model, optimizer)
for _ in range(3):
    for x, y in fabric.setup_dataloaders(loader):
        fabric.backward(F.cross_entropy(model(x), y))
        fabric.clip_gradients(model, optimizer, max_norm=1.0)
        optimizer.step()
        optimizer.zero_grad()
"""
RECIPE = code_block("new-framework", "L.Fabric(")


def assert_trained_as_plainly(directory: Path) -> None:
    exec(SETUP + PLAIN, plain := {"__name__": "plain"})
    torch.testing.assert_close(torch.load(directory / "final.ckpt")["model"], plain["model"].state_dict())


def test_it_trains_like_plain_fabric(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    exec(SETUP + RECIPE, {"__name__": "recipe"})
    assert_trained_as_plainly(tmp_path)
