"""Lightning starts a loader's workers before the run, which iterates over the sampler."""

from pathlib import Path

import lightning as L
import numpy as np
import torch
from torch.utils.data import DataLoader

from outlast.lightning import survive
from tests.unit.programs.data.test_sampler_snapshot import Reordering, shuffle


class Regression(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        return self.layer(x).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(directory: Path) -> list[list[float]]:
    torch.manual_seed(0)
    module, sampler = Regression(), Reordering(np.arange(12), shuffle)
    sampler.rng = np.random.default_rng()
    trainer = L.Trainer(default_root_dir=directory, max_epochs=1, accelerator="cpu", logger=False)
    survive(trainer)
    trainer.fit(module, DataLoader(torch.randn(12, 4), 4, sampler=sampler, num_workers=1))
    return module.layer.weight.tolist()


def test_an_unseeded_sampler_that_shuffles_in_place_has_one_order_for_all_processes(tmp_path: Path) -> None:
    assert fit(tmp_path / "one") == fit(tmp_path / "other")
