"""`python golden_lightning.py CASE…`: train Lightning's golden runs, and write their results to `results.json`.

A case is `LAYOUT/MODULE`, with `-float` for float accumulation. Each has two epochs of steps with 3, 3 and 2 batches.
The first steps are sequential, and the later ones shared. Changing a module invalidates its recordings.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import LearningRateFinder
from lightning.pytorch.loggers.logger import DummyLogger
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate
from torchmetrics import MeanSquaredError

from outlast.config.context.launch_context import launch_context
from outlast.core.events import read_events
from outlast.lightning import survive

LAYOUTS = {  # the trainer's devices, `--data-parallel`, and whether a tuner rules out the rank loop
    "one_rank": (1, None, False),
    "devices": (2, None, False),
    "rank_loop": (1, 3, False),
    "multiplied": (1, 3, True),
    "multiplied_devices": (2, 4, True),
}


class Plain(lightning.LightningModule):
    """Has dropout, running statistics, a metric and logged values, and skips one batch of each epoch."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Tanh(), nn.Linear(8, 1))
        self.error = MeanSquaredError()

    @property
    def has_one_device(self):
        return isinstance(self.trainer.strategy, SingleDeviceStrategy)

    def training_step(self, batch, index):
        prediction = self.layers(batch[0])
        loss = self.loss(prediction, batch[1])
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        self.error.update(prediction, batch[1])
        self.log("error", self.error, on_step=False, on_epoch=True)
        return None if index == 4 and self.has_one_device else loss

    def loss(self, prediction, target):
        return nn.functional.mse_loss(prediction, target)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)

    @staticmethod
    def collate(rows):
        return default_collate(rows)


class Gaps(Plain):
    """Has a batch that is None, and a step that is skipped."""

    def loss(self, prediction, target):
        return super().loss(prediction, target) * (torch.nan if self.global_step == 3 else 1)

    @staticmethod
    def collate(rows):
        return None if any(torch.equal(x, samples(4)[0][3]) for x, _ in rows) else default_collate(rows)


class FallsBack(Plain):
    """Has hooks that shrink a weight before each step, and begin to change the loss in the middle of a shared one."""

    factor = 1.0

    def on_train_batch_start(self, batch, index):
        if index % self.trainer.accumulate_grad_batches == 0:
            self.layers[0].bias.data.mul_(0.99)

    def on_train_batch_end(self, output, batch, index):
        if self.global_step == 3 and index == 1:
            self.factor = 0.7

    def loss(self, prediction, target):
        return super().loss(prediction, target) * self.factor


class KeepsGradient(Plain):
    def optimizer_zero_grad(self, epoch, index, optimizer):
        for p in self.parameters():
            if p.grad is not None:
                p.grad.mul_(0.3)


class Teaches(Plain):
    """Writes to a weight in `training_step`, and reads the accumulated gradient."""

    def __init__(self):
        super().__init__()
        self.teacher = nn.Parameter(torch.zeros(1), requires_grad=False)

    def loss(self, prediction, target):
        if self.has_one_device:
            self.teacher.data.lerp_(self.layers[4].bias.data, 0.1)
        return super().loss(prediction + self.teacher, target)

    def on_after_backward(self):
        self.log("gradient", self.layers[4].bias.grad.sum(), on_epoch=True)


class EndsEarly(Plain):
    """Leaves the last epoch in the middle of a shared step."""

    def on_train_batch_start(self, batch, index):
        return -1 if self.global_step == 4 and index % 3 == 2 else None


class Searches(Plain):
    """Has an optimizer that calls the closure twice."""

    def optimizer_step(self, epoch, index, optimizer, closure):
        closure()
        optimizer.step(closure)


class IdleTuner(LearningRateFinder):
    def on_fit_start(self, trainer, module):
        pass


class Rows(DummyLogger):
    def __init__(self):
        super().__init__()
        self.rows = []

    def log_metrics(self, metrics, step):
        self.rows.append((step, sorted(metrics.items())))


def samples(count):
    x = torch.arange(4.0 * count).reshape(count, 4).sin()
    return x, x.sum(1, keepdim=True)


def train(layout, case):
    """Return hashes of a run's digests, its losses and its logged values."""
    name, _, accumulation = case.partition("-")
    devices, ranks, has_tuner = LAYOUTS[layout]
    os.environ["OUTLAST_DATA_PARALLEL"] = str(ranks or "")
    module, logger = globals()[name](), Rows()
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=devices,
        max_epochs=2,
        accumulate_grad_batches=3,
        callbacks=[IdleTuner()] if has_tuner else [],
        default_root_dir=f"{layout}-{case}",
        logger=logger,
        log_every_n_steps=1,
        enable_checkpointing=False,
        enable_model_summary=False,
        enable_progress_bar=False,
    )
    directory = launch_context.run_dir or Path(trainer.default_root_dir)
    loader = DataLoader(TensorDataset(*samples(8 * 3 * (ranks or devices))), 3, collate_fn=module.collate)
    survive(trainer, digest_every=1, exact=accumulation != "float").fit(module, loader)
    events = [*read_events(min(directory.rglob("events"), key=lambda path: len(path.parts)).parent)]
    digests = [e["sha256"] for e in events if e["kind"] == "digest"]
    losses = [e["loss"] for e in events if e["kind"] == "commit"]
    hashes = [hashlib.sha256(repr(values).encode()).hexdigest() for values in (digests, losses, logger.rows)]
    return f"{len(digests)} digests {hashes[0][:16]}, losses {hashes[1][:8]}, logs {hashes[2][:8]}"


if __name__ == "__main__":
    Path("results.json").write_text(json.dumps({case: train(*case.split("/")) for case in sys.argv[1:]}))
