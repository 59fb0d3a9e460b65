"""A tiny Lightning program: `python lightning_trainer.py CASE`. `MOMENTS` injects faults; see `struck.py`."""

import os
import sys
import time
from pathlib import Path
from typing import Any

import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import Callback, EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from packaging.version import Version
from struck import inject_fault
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

import outlast.lightning
from outlast.config.context.launch_context import launch_context
from outlast.lightning import internals

case = sys.argv[1] if len(sys.argv) > 1 else ""
group = launch_context.group


class Model(L.LightningModule):
    """Predicts which of three sums is the largest."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(10, width), nn.ReLU(), nn.Dropout(0.1), nn.Linear(width, 3))
        self.accuracy = MulticlassAccuracy(3, average="micro")

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        x, y = batch
        time.sleep(float(os.environ.get("PACE", 0)))
        inject_fault(group, self.global_step + 1, "unit")
        scores = self.net(x)
        loss = F.cross_entropy(scores, y)
        self.accuracy(scores, y)
        self.log("loss", loss, on_step=True, on_epoch=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        inject_fault(group, self.global_step, "validation")
        self.log("held out", F.cross_entropy(self.net(batch[0]), batch[1]), prog_bar=True)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), 1e-2)
        steps = int(self.trainer.estimated_stepping_batches)
        return [optimizer], [
            {"scheduler": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps), "interval": "step"}
        ]


class FaultInjector(Callback):
    """Has a fault point between the all-reduce and the update."""

    def on_before_optimizer_step(self, trainer: Any, pl_module: Any, optimizer: Any) -> None:
        inject_fault(group, trainer.global_step + 1, "reduced")


class WithoutBatchIndex(Model):
    """Has a `training_step` without `batch_idx`."""

    def training_step(self, batch: Any) -> torch.Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        return super().training_step(batch, 0)


if case == "moved":
    internals.PRIVATE_NAMES = {"loops.fit_loop._FitLoop": ("on_advance_start", "_old_name")}
L.seed_everything(3, verbose=False)
rng = torch.Generator().manual_seed(1)
x = torch.randn(530, 10, generator=rng)
rows = TensorDataset(x, (x[:, :3] + x[:, 3:6]).argmax(1))
train, held_out = torch.utils.data.random_split(rows, [430, 100], generator=rng)  # 27 batches: 6.75 steps
best = ModelCheckpoint(monitor="held out", save_top_k=2)
# Lightning has this callback since 2.6.
averages = [L.pytorch.callbacks.EMAWeightAveraging(decay=0.9)] if Version(L.__version__) >= Version("2.6") else []
trainer = L.Trainer(
    accelerator="cpu",
    max_epochs=int(os.environ.get("EPOCHS", 8)),
    accumulate_grad_batches=4,
    val_check_interval=13,
    log_every_n_steps=3,
    logger=CSVLogger("."),
    enable_progress_bar=launch_context.is_launched,
    enable_model_summary=False,
    callbacks=[best, EarlyStopping("held out", patience=30), *averages, FaultInjector()],
)
trainer = outlast.lightning.survive(trainer)
trainer.fit(
    (WithoutBatchIndex if case == "short" else Model)(), DataLoader(train, 16, shuffle=True), DataLoader(held_out, 50)
)
if trainer.is_global_zero:
    metrics = {name: float(value) for name, value in sorted(trainer.callback_metrics.items())}
    print("fitted:", trainer.global_step, Path(best.best_model_path).name, metrics)
