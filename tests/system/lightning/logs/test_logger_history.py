"""A logger that keeps a history in memory is named, because a restart loses it. No other logger is."""

from pathlib import Path
from typing import Any

import lightning as L
import pandas as pd
import pytest
import torch
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from torch.utils.data import DataLoader

from outlast.lightning import survive


class Module(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        self.log("loss", loss := self.layer(x).square().mean(), on_step=True, on_epoch=True)
        return loss

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.1)


class Custom(CSVLogger):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.rows, self.by_epoch, self.by_name, self.table = [], {}, {}, pd.DataFrame()
        self.latest, self.count, self.excluded = {}, 0, []

    def log_metrics(self, metrics: Any, step: int | None = None) -> None:
        super().log_metrics(metrics, step)
        self.rows.append(metrics)
        self.by_epoch[metrics["epoch"]] = step
        self.by_name.setdefault("epoch", []).append(metrics["epoch"])
        self.table = pd.concat([self.table, pd.DataFrame([metrics])])
        self.latest |= metrics
        self.count += 1
        self.excluded.append(step)


def test_only_histories_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    loggers = [Custom(tmp_path / "custom"), CSVLogger(tmp_path / "csv"), TensorBoardLogger(tmp_path / "board")]
    trainer = L.Trainer(
        default_root_dir=tmp_path,
        max_epochs=3,
        logger=loggers,
        log_every_n_steps=1,
        accelerator="cpu",
        enable_progress_bar=False,
    )
    rows: Any = torch.ones(3, 2)
    survive(trainer, untracked=["Custom.excluded"]).fit(Module(), DataLoader(rows))
    warnings = " ".join(line for line in "".join(capsys.readouterr()).splitlines() if "warning:" in line)
    assert all(f"Custom.{name}" in warnings for name in ("rows", "by_epoch", "by_name", "table")), warnings
    assert not any(name in warnings for name in ("latest", "count", "excluded", "_experiment", "Logger")), warnings
