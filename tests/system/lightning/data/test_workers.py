"""A loader's workers start although their data module refers to the trainer, to which outlast is attached."""

from pathlib import Path

import lightning as L
import torch
from torch.utils.data import DataLoader

from outlast.lightning import survive


class Regression(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        return self.layer(x).square().mean()

    def validation_step(self, x: torch.Tensor) -> None:
        self.log("val_loss", self.layer(x).square().mean())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


class Rows(L.LightningDataModule):
    def __init__(self, num_workers: int) -> None:
        super().__init__()
        self.num_workers = num_workers
        self.rows = torch.randn(8, 4)

    def collate(self, rows: list[torch.Tensor]) -> torch.Tensor:
        return torch.stack(rows)

    def train_dataloader(self) -> DataLoader[torch.Tensor]:
        return DataLoader(self.rows, 4, collate_fn=self.collate, num_workers=self.num_workers)

    def val_dataloader(self) -> DataLoader[torch.Tensor]:
        return self.train_dataloader()


def fit(directory: Path, num_workers: int) -> tuple[list[list[float]], float]:
    torch.manual_seed(0)
    module = Regression()
    trainer = L.Trainer(default_root_dir=directory, max_epochs=2, accelerator="cpu", logger=False)
    survive(trainer).fit(module, datamodule=Rows(num_workers))
    return module.layer.weight.tolist(), float(trainer.callback_metrics["val_loss"])


def test_a_method_of_the_data_module_can_collate_in_a_worker(tmp_path: Path) -> None:
    assert fit(tmp_path / "workers", 1) == fit(tmp_path / "none", 0)
