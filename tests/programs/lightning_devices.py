"""A Lightning program for two devices that doesn't use outlast: `python lightning_devices.py NAME K`.

The main process writes what was trained and logged to outcome.pt. `MOMENTS` injects faults; see `struck.py`.
"""

import os
import sys
from pathlib import Path
from typing import Any

import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from struck import inject_fault
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from torchmetrics import MeanSquaredError, SumMetric

from outlast.config.context.launch_context import launch_context


def rows(count: int) -> TensorDataset:
    """Return a regression problem."""
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(count))
    return TensorDataset(x, x.sum(1, keepdim=True))


class Model(L.LightningModule):
    """Uses what depends on the number of devices. 37 rows make an uneven last batch, with one row repeated."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 1))
        self.error, self.held_out = MeanSquaredError(), SumMetric()

    def train_dataloader(self) -> Any:
        return DataLoader(rows(37), 4)

    def val_dataloader(self) -> Any:
        return DataLoader(rows(24), 4)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        predicted = self.net(batch[0])
        loss = F.mse_loss(predicted, batch[1]) * (1 + self.global_rank) / (1 + batch_idx)
        self.error(predicted, batch[1])
        self.log("error", self.error, on_step=False, on_epoch=True)
        self.log("own", loss, on_step=True, on_epoch=True)
        self.log("mean", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("rows", float(len(predicted)), on_step=False, on_epoch=True, reduce_fx="sum", sync_dist=True)
        return loss

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        if "outlast.programs.api.run" in sys.modules:
            group = launch_context.group
            if self.global_rank == group:
                inject_fault(group, self.global_step + 1, "reduced")

    def validation_step(self, batch: Any) -> None:
        self.held_out(len(batch[0]))
        self.log("held out", self.held_out)
        self.log("val", F.mse_loss(self.net(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), 0.02 * self.trainer.world_size, momentum=0.5)
        steps = int(self.trainer.estimated_stepping_batches)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Clamps(Model):
    """Changes the reduced gradient in `on_after_backward`."""

    def on_after_backward(self) -> None:
        if not self.trainer.fit_loop._should_accumulate():
            nn.utils.clip_grad_value_(self.parameters(), 0.3)


class LateCounter(Model):
    """Has batches that begin to depend on each other in the second epoch."""

    count = 0

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.count += self.current_epoch > 0
        return super().training_step(batch, batch_idx) * (1 + self.count / 10)


class OwnSamplers(Model):
    """Shards two training loaders and the validation loader itself."""

    def _loader(self, count: int, shuffle: bool) -> "DataLoader[Any]":
        sampler = DistributedSampler[Any](data := rows(count), self.trainer.world_size, self.global_rank, shuffle)
        return DataLoader(data, 4, sampler=sampler)

    def train_dataloader(self) -> Any:
        return [self._loader(37, shuffle=True), self._loader(16, shuffle=True)]

    def val_dataloader(self) -> Any:
        return self._loader(24, shuffle=False)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step([torch.cat(parts) for parts in zip(*batch, strict=True)], batch_idx)


class Gathers(Model):
    """Needs the other device's batch."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.all_gather(batch[0])
        return super().training_step(batch, batch_idx)


def fit(name: str, k: int, directory: Path, wrap: Any = lambda trainer: trainer, extra: Any = ()) -> dict[str, Any]:
    """Train and validate a program, and return the outcome on the main process."""
    L.seed_everything(5, verbose=False)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=2,
        default_root_dir=directory,
        max_epochs=int(os.environ.get("EPOCHS", 3)),
        accumulate_grad_batches=k,
        val_check_interval=max(k, 2),  # in mid-step, the ranks of DDP have different BatchNorm statistics
        limit_val_batches=2,
        log_every_n_steps=1,
        logger=CSVLogger(directory, flush_logs_every_n_steps=1),
        callbacks=[ModelCheckpoint(monitor="val", save_last=True), *extra],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    wrap(trainer).fit(module := globals()[name]())
    outcome = {**module.state_dict(), **trainer.callback_metrics}
    outcome |= {"validated": trainer.validate(module, verbose=False)[0]["held out"]}
    return outcome if trainer.is_global_zero else {}


if __name__ == "__main__":
    for harness in ("forked", "__mp_main__"):  # they import outlast, so the launcher wouldn't call `survive`
        sys.modules.pop(harness, None)
    if result := fit(sys.argv[1], int(sys.argv[2]), Path()):
        torch.save(result, "outcome.pt")
