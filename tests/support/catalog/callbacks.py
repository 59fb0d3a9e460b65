"""Lightning's callbacks, on a small regression model."""

import json
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer, callbacks, loggers
from torch import nn
from torch.utils.data import DataLoader

from catalog.kinds import Kind, Observer
from outlast.lightning import survive

EPOCHS, MICROBATCHES = 5, 2
SETTINGS = {
    "BackboneFinetuning": {"unfreeze_backbone_at_epoch": 1},
    "BatchSizeFinder": {"steps_per_trial": 1, "max_trials": 1},
    "EarlyStopping": {"monitor": "val_loss", "min_delta": 10.0, "patience": 3},
    "EMAWeightAveraging": {"decay": 0.5},
    "GradientAccumulationScheduler": {"scheduling": {0: MICROBATCHES, 3: 1}},
    "LearningRateFinder": {"num_training_steps": 14, "min_lr": 1e-3, "max_lr": 0.1},
    "ModelCheckpoint": {"monitor": "val_loss", "save_top_k": 2, "save_last": True},
    "ModelPruning": {"pruning_fn": "l1_unstructured", "amount": 0.1},
    "OnExceptionCheckpoint": {"dirpath": "out"},
    "SpikeDetection": {"window": 3, "atol": 100.0},
    "StochasticWeightAveraging": {"swa_lrs": 0.02, "swa_epoch_start": 2, "annealing_epochs": 2},
    "ThroughputMonitor": {"batch_size_fn": len, "window_size": 2},
    "Timer": {"duration": "01:00:00:00"},
}
"""What a callback requires, or needs in order to act both before and after the restart."""
_MEASUREMENTS = ("DeviceStatsMonitor.", "train/", "validate/")
"""The prefixes of what `DeviceStatsMonitor` and `ThroughputMonitor` log, which describes one process."""
_LOG_FILE = Path("logs.jsonl")


class Regression(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh())
        self.head = nn.Linear(8, 1)
        self.samples, self.batch_size, self.lr = torch.randn(16, 4), 4, 0.01

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        return (self.head(self.backbone(batch))[:, 0] - batch.sum(1)).square().mean()

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        loss = self(batch)
        self.log("loss", loss, on_epoch=True)
        return loss

    def validation_step(self, batch: torch.Tensor) -> None:
        self.log("val_loss", self(batch))

    def train_dataloader(self) -> DataLoader:
        return DataLoader(self.samples, self.batch_size)

    def val_dataloader(self) -> DataLoader:
        return DataLoader(self.samples[:4], 4)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], self.lr, eps=1e-4)


class _FileLogger(loggers.Logger):
    """Appends to one file in all processes of a run."""

    name, version = "catalog", 0

    def log_hyperparams(self, params: Any) -> None:
        pass

    def log_metrics(self, metrics: dict[str, float], step: int | None = None) -> None:
        if row := {key: value for key, value in metrics.items() if not key.startswith(_MEASUREMENTS)}:
            with _LOG_FILE.open("a") as file:
                print(json.dumps(row | {"step": step}), file=file)


class _Reporter(callbacks.Callback):
    def __init__(self, observer: Observer) -> None:
        self.observer = observer

    def on_train_batch_start(self, trainer, module, batch, index) -> None:
        self.observer.before_batches()

    def on_train_batch_end(self, trainer, module, outputs, batch, index) -> None:
        self.observer.after_batches()
        if (index + 1) % MICROBATCHES == 0:
            self.observer.after_step(trainer.global_step)


class CallbackTraining:
    """The `Training` of a Lightning trainer with one callback."""

    fault_step = 5

    def __init__(self, name: str) -> None:
        callback = getattr(callbacks, name)(**SETTINGS.get(name, {}))
        self.model = Regression()
        self.trainer = Trainer(
            accelerator="cpu",
            default_root_dir="out",
            max_epochs=EPOCHS,
            accumulate_grad_batches=1 if name == "GradientAccumulationScheduler" else MICROBATCHES,
            callbacks=[callback],
            logger=_FileLogger(),
            log_every_n_steps=1,
            enable_checkpointing=isinstance(callback, callbacks.Checkpoint),
            enable_progress_bar=isinstance(callback, callbacks.ProgressBar),
            enable_model_summary=False,
        )

    def is_leader(self) -> bool:
        return self.trainer.is_global_zero

    def extend(self) -> None:
        self.trainer.fit_loop.max_epochs += 1

    def survive(self) -> None:
        survive(self.trainer, exact=False)

    def train(self, observer: Observer) -> list[dict[str, Any]]:
        self.trainer.callbacks.append(_Reporter(observer))
        self.trainer.fit(self.model)
        lines = dict.fromkeys(_LOG_FILE.read_text().splitlines())  # those of an interrupted step may be repeated
        return [json.loads(line) for line in lines]


KIND = Kind(
    lambda: sorted(callbacks.__all__),
    CallbackTraining,
    healed="EMAWeightAveraging",
    fault_step=CallbackTraining.fault_step,
)
