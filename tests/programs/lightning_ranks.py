"""Lightning programs that observe what a DDP rank sees. `python lightning_ranks.py NAME-K…` trains some.

K is the number of accumulated batches. The main process writes each outcome to NAME-K.pt.
"""

import os
import sys
from collections import deque
from pathlib import Path
from typing import Any

import lightning as L
import lightning_programs as programs
import torch
import torch.distributed as dist
from lightning_programs import Interrupts, ListLogger, Plain, Rows, Teacher
from torch.utils.data import DataLoader, DistributedSampler, default_collate
from torchmetrics import MeanMetric, MeanSquaredError, MetricCollection, SumMetric

from outlast.config.context.launch_context import launch_context
from outlast.lightning import survive

BATCH_HOOKS = (
    *("on_train_batch_start", "on_before_zero_grad", "on_before_backward", "on_after_backward"),
    *("on_before_optimizer_step", "on_train_batch_end"),
)
SYNCED: dict[str, Any] = {"sync_dist": True, "on_step": True, "on_epoch": True}


class Distills(Teacher):
    """Has a teacher, a counter in a buffer and one in an attribute, which `advance` moves and the loss reads."""

    on_train_batch_start = L.LightningModule.on_train_batch_start  # pyright: ignore[reportAssignmentType]

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("num_updates", torch.zeros(()))

    def advance(self, *_: Any) -> None:
        self.teacher.weight.data.lerp_(self.backbone.weight.data, 0.3)
        self.get_buffer("num_updates").add_(1)
        self.weight *= 0.95


class WritesInStep(Distills):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.advance()
        return super().training_step(batch, batch_idx)


class LogsInHooks(Distills):
    """Reduces values in hooks, of which one also moves the teacher, a variable and the scheduler."""

    def __init__(self) -> None:
        super().__init__()
        self.targets = SumMetric()

    def configure_callbacks(self) -> Any:
        calls = list[int]()

        def after_batch(_: Any, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
            calls.append(batch_idx)
            module.advance()
            module.lr_schedulers().step()
            module.targets.update(batch[1])
            module.log_dict({"output": outputs["loss"], "updates": module.num_updates}, **SYNCED)
            module.log("calls", float(len(calls)))

        return type("AfterBatch", (L.Callback,), {"on_train_batch_end": after_batch})()

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        self.log("ranks", 1.0, reduce_fx="sum", sync_dist=True)

    def on_train_epoch_end(self) -> None:
        self.log("targets", self.targets.compute())


class EditsBatches(Plain):
    """Changes some batches, depending on their contents, and derives an attribute from each."""

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.weight = float(batch[0].std())
        if batch[1].sum() > 0:
            batch[1] = batch[1] / 2


class ReadsCounts(Plain):
    """Logs every count of the trainer, and divides its batch size by the world size."""

    settings: Any = {"val_check_interval": 0.5, "limit_train_batches": 0.9}  # noqa: RUF012

    def setup(self, stage: str) -> None:
        self.batch_size = 6 // self.trainer.world_size

    def loader(self) -> Any:
        return DataLoader(Rows(), self.batch_size)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.log("position", 10.0 * batch_idx + self.global_rank, **SYNCED)
        return super().training_step(batch, batch_idx)

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        trainer, loop = self.trainer, self.trainer.fit_loop
        names = ["num_training_batches", "estimated_stepping_batches", "accumulate_grad_batches", "val_check_batch"]
        names += ["world_size", "num_devices", "num_nodes", "global_step", "is_last_batch", "limit_train_batches"]
        counts = {name: getattr(trainer, name) for name in names}
        counts |= {name: getattr(loop, name) for name in ("batch_idx", "total_batch_idx", "max_batches")}
        counts |= vars(loop.epoch_loop.batch_progress.total) | {"loader": len(trainer.train_dataloader)}
        self.log_dict({name: float(count) for name, count in counts.items()}, on_step=True, on_epoch=True)


class UsesMetrics(Plain):
    """Logs torchmetrics objects in each step."""

    def __init__(self) -> None:
        super().__init__()
        self.own, self.synced = MeanSquaredError(), MeanSquaredError(dist_sync_on_step=True)
        self.running, self.fresh = MetricCollection([MeanSquaredError()]), MeanMetric()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        prediction = self(batch[0]).detach()
        self.own(prediction, batch[1])
        self.log("own", self.own, on_step=True, on_epoch=True)
        if self.current_epoch:
            self.log("synced", self.synced(prediction, batch[1]))
            self.running.update(prediction, batch[1])
            self.log_dict(self.running.compute(), sync_dist=True)
            self.fresh.reset()
            self.fresh.update(batch[1])
            self.log("fresh", self.fresh.compute())
        return super().training_step(batch, batch_idx)


class StacksLists(Plain):
    """Reads what it collects, in another way in each epoch."""

    settings: Any = {"max_epochs": 4}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self.losses, self.outputs, self.recent = list[Any](), {"targets": list[Any]()}, deque[float](maxlen=100)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        self.losses.append(loss.detach())
        self.outputs["targets"] += [batch[1]]
        self.recent.append(loss.item())
        if self.current_epoch == 1:
            self.log("stacked", torch.stack(self.losses).sum())
        elif self.current_epoch == 2:
            self.log("nested", torch.cat(tensors=self.outputs["targets"]).sum())
        else:
            self.log("recent", sum(self.recent))
        return loss

    def on_train_epoch_end(self) -> None:
        self.losses.clear()


class UsesProcessGroup(Plain):
    """Shards one of two loaders itself, and calls `torch.distributed` because it sees several ranks."""

    def loader(self) -> Any:
        sampler = DistributedSampler(Rows(), drop_last=True) if self.trainer.world_size > 1 else None
        return [DataLoader(Rows(), 4, sampler=sampler), DataLoader(Rows(), 3, sampler=range(2, 13))]

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step([torch.cat(parts) for parts in zip(*batch, strict=True)], batch_idx)

    def on_train_epoch_end(self) -> None:
        total, gathered = self.head.bias.detach().clone(), [torch.zeros(1) for _ in range(self.trainer.world_size)]
        dist.barrier()
        dist.all_reduce(total)
        dist.all_gather(gathered, total)
        self.log("total", self.all_gather(torch.cat(gathered)).sum() / dist.get_world_size())


class EndsEpochs(Plain):
    """Ends one epoch after its third batch."""

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> int | None:
        return -1 if (self.current_epoch, batch_idx) == (1, 3) else None


class DropsBatches(Plain):
    """Has a loader whose fifth batch is None."""

    def loader(self) -> Any:
        dropped = Rows()[16][1]
        return DataLoader(Rows(), 4, collate_fn=lambda rows: None if rows[0][1] == dropped else default_collate(rows))


class Normalizes(programs.Normalizes):
    on_train_epoch_end = on_validation_end = L.LightningModule.on_train_epoch_end

    def loader(self) -> Any:
        return DataLoader(Rows(), 3, drop_last=True)


class AveragesNormalized(Normalizes, programs.Averages):
    """Ends with the epoch in which weight averaging recomputes BatchNorm's statistics."""


class AveragesSynced(AveragesNormalized):
    """Also reduces values in that epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.targets = MeanMetric()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        self.targets.update(batch[1])
        self.log("synced", loss, **SYNCED)
        self.log("targets", self.targets, on_step=False, on_epoch=True)
        return loss

    def on_train_batch_end(self, outputs: Any, *_: Any) -> None:
        self.log("output", outputs["loss"], **SYNCED)


PROGRAMS: dict[str, Any] = {
    **programs.PROGRAMS,
    **{hook: type("Distills", (Distills,), {hook: Distills.advance}) for hook in BATCH_HOOKS},
    **{kind.__name__: kind for kind in (WritesInStep, LogsInHooks, EditsBatches, ReadsCounts, UsesMetrics)},
    **{kind.__name__: kind for kind in (StacksLists, UsesProcessGroup, EndsEpochs, Normalizes)},
    **{kind.__name__: kind for kind in (AveragesNormalized, AveragesSynced)},
}


def train(kind: Any, k: int, directory: Path, wrap: Any, stop_at: int = -1, **settings: Any) -> dict[str, Any]:
    """Train a program as a new process would. On the main process, return its weights and its training logs."""
    launch_context.finished_dirs.clear()
    torch.manual_seed(0)
    module, calls = type(kind.__name__, (kind,), {"train_dataloader": kind.loader})(), list[Any]()
    quiet = {"enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = L.Trainer(
        default_root_dir=directory,
        accelerator="cpu",
        accumulate_grad_batches=k,
        callbacks=[Interrupts(stop_at)],
        log_every_n_steps=1,
        **{"max_epochs": 3, "logger": ListLogger(calls), **quiet, **module.settings, **settings},
    )
    wrap(trainer).fit(module, val_dataloaders=DataLoader(Rows(), 26))
    logs = [call[2] | {"step": call[1], "val": 0} for call in calls if call[0] == "log_metrics"]
    outcome = {"weights": module.state_dict(), "logs": logs, "last": trainer.callback_metrics | {"val": 0}}
    return outcome if trainer.is_global_zero else {}


def train_case(case: str, directory: Path, wrap: Any, **settings: Any) -> dict[str, Any]:
    name, k = case.split("-")
    return train(PROGRAMS[name], int(k), directory, wrap, **settings)


if __name__ == "__main__":
    for each in sys.argv[1:]:
        devices = int(os.environ.get("DEVICES", os.environ["WORLD_SIZE"]))
        if result := train_case(each, Path(), survive if launch_context.is_launched else lambda t: t, devices=devices):
            torch.save(result, f"{each}.pt")
