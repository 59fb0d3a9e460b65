"""Small Lightning programs that keep state in unusual places. `python lightning_programs.py NAME K` trains one."""

import copy
import os
import signal
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import Logger
from lightning.pytorch.plugins import MixedPrecision
from struck import inject_fault
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchmetrics import MeanSquaredError, MetricCollection, PearsonCorrCoef

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.lightning import survive

HOOKS = [name for name in vars(L.Callback) if name.startswith("on_") and "checkpoint" not in name]


class Rows(Dataset[Any]):
    """Seven batches of a regression whose inputs `scale` multiplies."""

    def __init__(self) -> None:
        self.x, self.scale = torch.randn(26, 4, generator=torch.Generator().manual_seed(1)), 1.0

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> Any:
        return self.x[index] * self.scale, self.x[index].sum(0, keepdim=True)


class RowStream(IterableDataset[Any]):
    """The same rows as a stream, in an order that depends on `epoch`."""

    epoch = 0

    def __iter__(self) -> Iterator[Any]:
        rows = Rows()
        return (rows[(i + 5 * self.epoch) % len(rows)] for i in range(len(rows)))


class Plain(L.LightningModule):
    """The base program, which the others vary."""

    settings: Any = {}  # noqa: RUF012

    def __init__(self, weight: float = 1.0) -> None:
        super().__init__()
        self.backbone, self.head, self.weight = nn.Linear(4, 4), nn.Linear(4, 1), weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.backbone(x).tanh())

    def loader(self) -> Any:
        return DataLoader(Rows(), 4)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = F.mse_loss(self(batch[0]), batch[1]) * self.weight
        self.log("loss", loss, on_step=True, on_epoch=True)
        return loss

    def validation_step(self, batch: Any) -> None:
        self.log("val", F.mse_loss(self(batch[0]), batch[1]))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD([p for p in self.parameters() if p.requires_grad], 0.03, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)]


class Collects(Plain):
    """Logs in every supported way, fills lists, and skips some batches."""

    settings: Any = {"val_check_interval": 5, "check_val_every_n_epoch": None, "gradient_clip_val": 0.5}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self.losses, self.by_parity = list[Any](), defaultdict[int, list[Any]](list)
        self.error, self.metrics = MeanSquaredError(), MetricCollection([PearsonCorrCoef(), MeanSquaredError()])

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        if self.current_epoch == 1 and batch_idx < 4:
            return None
        loss, prediction = super().training_step(batch, batch_idx), self(batch[0])
        self.losses.append(loss.detach())
        self.by_parity[batch_idx % 2].append(batch_idx)
        self.error(prediction, batch[1])
        self.metrics.update(prediction[:, 0], batch[1][:, 0])
        self.log("error", self.error, on_epoch=True)
        self.log("largest", loss * 1e12, on_epoch=True, reduce_fx="MAX")
        if batch_idx == 4:
            self.log("rare", loss * 1e-12, on_epoch=True, reduce_fx=torch.sum)
        return {"loss": loss, "prediction": prediction.detach()}

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        if outputs:
            self.log("output", outputs["prediction"].sum() + batch[1].sum(), on_epoch=True)

    def on_train_epoch_end(self) -> None:
        ordered = [*self.losses, *self.by_parity[0], *self.by_parity[1]]
        self.log("ordered", sum(i * value for i, value in enumerate(ordered, 1)))
        self.log_dict(self.metrics.compute())
        self.weight = 1 / (1 + float(self.losses[-1]))
        self.metrics.reset()
        self.losses.clear()
        self.by_parity.clear()


class EpochHooks(Plain):
    """Changes attributes, weights, a function and the dataset between epochs."""

    activation: Any = staticmethod(torch.tanh)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.activation(self.backbone(x)))

    def on_train_start(self) -> None:
        self.head.weight.data.mul_(0.5)

    def on_train_epoch_start(self) -> None:
        self.weight *= 0.9
        self.backbone.weight.data.mul_(0.9)
        self.trainer.optimizers[0].param_groups[0]["momentum"] *= 0.9
        if self.current_epoch == 1:
            self.activation = torch.sin

    def on_train_epoch_end(self) -> None:
        self.trainer.train_dataloader.dataset.scale *= 1.1


class Counts(Plain):
    """Reads a counter that it increments, and ends an epoch early."""

    seen = 0

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.seen += len(batch[0])
        return super().training_step(batch, batch_idx) * min(1, self.seen / 60)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> int | None:
        return -1 if (self.current_epoch, batch_idx) == (1, 4) else None


class LateSchedule(Plain):
    """Begins to change a loss weight for each batch after the batches have been shared for a while."""

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self.current_epoch == 2 and batch_idx % 3 == 2:
            self.weight *= 0.7


class LateCounter(Plain):
    """Has no batch hooks, and changes a loss weight in `training_step` after the batches have been shared."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        if (self.current_epoch, batch_idx) == (2, 0):
            self.weight *= 0.7
        return super().training_step(batch, batch_idx)


class Shrinks(Plain):
    """Changes a float64 weight between two batches of one step, after the batches have been shared for a while."""

    settings: Any = {"precision": "64-true"}  # noqa: RUF012

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) * ((self.current_epoch, batch_idx) != (1, 3))

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        if (self.current_epoch, batch_idx) == (1, 3):
            self.head.weight.data.mul_(1e-4)


class Teacher(Plain):
    """Updates a frozen teacher before every batch."""

    def __init__(self) -> None:
        super().__init__()
        self.teacher = copy.deepcopy(self.backbone).requires_grad_(False)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) + F.mse_loss(self.backbone(batch[0]), self.teacher(batch[0]))

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.teacher.weight.data.lerp_(self.backbone.weight.data, 0.3)


class Clamps(Plain):
    """Clamps the accumulated gradient, in double precision."""

    settings: Any = {"precision": "64-true"}  # noqa: RUF012

    def on_after_backward(self) -> None:
        self.head.weight.grad.clamp_(-0.2, 0.2)


class Finetunes(Plain):
    """Unfreezes its backbone."""

    def configure_callbacks(self) -> Any:
        return [callbacks.BackboneFinetuning(1, backbone_initial_ratio_lr=0.2)]


class Averages(Plain):
    """Averages its weights from the second epoch on."""

    def configure_callbacks(self) -> Any:
        return [callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2, annealing_epochs=3)]


class Closure(Plain):
    """Has an optimizer that calls the closure several times."""

    def configure_optimizers(self) -> Any:
        return torch.optim.LBFGS(self.parameters(), 0.01, max_iter=2, history_size=2)


class KeepsGradients(Plain):
    """Halves the gradient instead of clearing it, and has a layer without a gradient in some steps."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) if batch_idx < 3 else self.head(batch[0]).square().mean()

    def optimizer_zero_grad(self, *_: Any) -> None:
        for p in self.parameters():
            if p.grad is not None:
                p.grad.mul_(0.5)


class Normalizes(Plain):
    """Has BatchNorm, and validates between the batches of a step."""

    settings: Any = {"val_check_interval": 2}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.history = nn.BatchNorm1d(4), list[float]()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.norm(self.backbone(x).tanh()))

    def on_validation_end(self) -> None:
        self.history.append(float(self.trainer.callback_metrics["val"]))

    def on_train_epoch_end(self) -> None:
        self.log("all validations", sum(self.history))


class NormalizesLate(Normalizes, LateCounter):
    """Has BatchNorm in batches that are computed again, and an output that can't be sent."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return {"loss": super().training_step(batch, batch_idx), "handle": print if batch_idx == 4 else None}

    def on_train_batch_end(self, *_: Any) -> None:
        self.log("mean", self.norm.get_buffer("running_mean").sum(), on_epoch=True, batch_size=1)


class Queues(Normalizes):
    """Writes a buffer that later batches read, but only after the batches have been shared for a while."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("queue", torch.zeros(1))

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx) * (1 + self.get_buffer("queue").sum().cos())
        if self.current_epoch >= 2 and batch_idx:
            self.get_buffer("queue").add_(batch[1].mean())
        return loss


class NormalizedTeacher(Normalizes):
    """Updates a teacher, with its running statistics, between the forward and the backward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.teacher = nn.BatchNorm1d(4, affine=False).eval()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) * (1 + self.teacher(batch[0]).mean().item() ** 2)

    def on_before_zero_grad(self, optimizer: Any) -> None:
        self.teacher.get_buffer("running_mean").lerp_(self.norm.get_buffer("running_mean"), 0.5)


class AveragesNormalized(Normalizes, Averages):
    """Ends with the epoch in which weight averaging recomputes BatchNorm's statistics."""

    settings: Any = {}  # noqa: RUF012


class Half(Plain):
    """Trains in fp16, with a loss scale that overflows at first and whenever it has grown."""

    @property
    def settings(self) -> Any:  # pyright: ignore[reportIncompatibleVariableOverride]
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**16, growth_factor=8.0, growth_interval=2)
        return {"plugins": [MixedPrecision("16-mixed", "cpu", scaler=scaler)], "gradient_clip_val": 2.0}

    def on_train_batch_end(self, *_: Any) -> None:
        scaler: Any = self.trainer.scaler
        self.log("scale", torch.tensor(scaler.get_scale()).log2(), on_epoch=True, reduce_fx="sum")


class Adversarial(Normalizes):
    """A GAN, in which the generator's graph crosses the discriminator's step."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.critic = nn.Sequential(nn.Linear(1, 3), nn.Tanh(), nn.BatchNorm1d(3), nn.Linear(3, 1))

    def training_step(self, batch: Any, batch_idx: int) -> None:
        generator, critic = self.optimizers()  # pyright: ignore
        fake = self(batch[0])
        self.toggle_optimizer(critic)
        loss = F.softplus(self.critic(fake.detach())).mean() + F.softplus(-self.critic(batch[1])).mean()
        critic.zero_grad()
        self.manual_backward(loss)
        critic.step()
        self.untoggle_optimizer(critic)
        self.manual_backward(F.softplus(-self.critic(fake)).mean())
        self.log("critic", loss, on_epoch=True)
        if batch_idx % 3 == 1:  # gradients are kept across batches and epochs
            generator.step()
            generator.zero_grad()
            self.lr_schedulers().step()  # pyright: ignore

    def configure_optimizers(self) -> Any:
        generator = torch.optim.SGD([*self.backbone.parameters(), *self.head.parameters()], 0.05, momentum=0.5)
        critic = torch.optim.Adam(self.critic.parameters(), 0.01)
        return [generator, critic], [torch.optim.lr_scheduler.StepLR(generator, 1, 0.9)]


class HalfAdversarial(Half, Adversarial):
    """A GAN in fp16."""

    @property
    def settings(self) -> Any:
        return {"plugins": super().settings["plugins"]}


class Streams(Plain):
    """Reads a stream without a length."""

    def loader(self) -> Any:
        return DataLoader(RowStream(), 4)

    def on_train_epoch_start(self) -> None:
        self.trainer.train_dataloader.dataset.epoch = self.current_epoch


class StreamsEndlessly(Plain):
    """Reads a stream that keeps its position and never ends."""

    settings: Any = {"max_steps": 20, "val_check_interval": 5}  # noqa: RUF012

    def loader(self) -> Any:
        return DataLoader(EndlessRows(), 4)


class EndlessRows(IterableDataset[Any]):
    """An endless stream with `state_dict`."""

    def __init__(self) -> None:
        self.position = 0

    def __iter__(self) -> Iterator[Any]:
        rows = Rows()
        while True:
            self.position += 1
            yield rows[self.position % len(rows)]

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class Shards(Plain):
    """Reads a stream in fixed shards."""

    def loader(self) -> Any:
        return outlast.shards(DataLoader(RowStream(), 8) for _ in range(3))


class Overestimates(Streams):
    """Reads a stream that ends before its declared length."""

    settings: Any = {"max_epochs": 5, "val_check_interval": 4}  # noqa: RUF012

    def loader(self) -> Any:
        return DataLoader(type("Estimated", (RowStream,), {"__len__": lambda _: 40})(), 4)


class Baseline(Plain):
    """Reads the list that it fills."""

    def __init__(self) -> None:
        super().__init__()
        self.losses = list[float]()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        self.losses.append(loss.item())
        return loss / max(self.losses[-2:])


PROGRAMS = {
    kind.__name__: kind
    for kind in (
        *(Plain, Collects, EpochHooks, Counts, LateSchedule, LateCounter),
        *(Shrinks, Teacher, Clamps, Finetunes, Averages, Closure, KeepsGradients),
        *(Normalizes, NormalizesLate, Queues, NormalizedTeacher, AveragesNormalized),
        *(Half, Adversarial, HalfAdversarial),
        *(Streams, StreamsEndlessly, Shards, Overestimates),
    )
}


class ListLogger(Logger):
    """Appends its calls to a list."""

    name, version = "list", 0

    def __init__(self, calls: list[Any]) -> None:
        self.calls = calls

    def log_hyperparams(self, *_: Any, **__: Any) -> None:
        self.calls.append(("log_hyperparams",))

    def log_metrics(self, metrics: Any, step: int | None = None) -> None:
        self.calls.append(("log_metrics", step, dict(metrics)))


def hook_recorder(calls: list[Any]) -> L.Callback:
    """Return a callback that appends its hooks and their numeric arguments to a list."""

    def hook(name: str) -> Callable[..., None]:
        def record(_: Any, trainer: Any, module: Any, *args: Any) -> None:
            values = [copy.deepcopy(a) if isinstance(a, int | list | dict) else None for a in args]
            calls.append((name, trainer.current_epoch, trainer.global_step, values))

        return record

    return type("Recorder", (L.Callback,), {name: hook(name) for name in HOOKS if name != "on_after_backward"})()


class Interrupts(L.Callback):
    """Sends SIGTERM after a step, and injects the faults in `MOMENTS`."""

    def __init__(self, stop_at: int = -1) -> None:
        self.stop_at = stop_at

    def on_before_optimizer_step(self, trainer: Any, pl_module: Any, optimizer: Any) -> None:
        if trainer.global_step + 1 == self.stop_at:
            os.kill(os.getpid(), signal.SIGTERM)
        if launch_context.is_launched:
            inject_fault(launch_context.group, trainer.global_step + 1, "reduced")


def fit(
    module: Any, directory: Path | None, k: int, wrap: Any = survive, extra: Any = (), **settings: Any
) -> L.Trainer:
    """Train a program that `module()` creates, accumulating `k` batches, as a new process would."""
    launch_context.finished_dirs.clear()
    torch.manual_seed(0)
    module = module()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    settings = {"max_epochs": 4, "log_every_n_steps": 1, **quiet, **module.settings, **settings}
    settings.setdefault("accumulate_grad_batches", k if module.automatic_optimization else 1)
    trainer = L.Trainer(
        default_root_dir=directory,
        accelerator="cpu",
        enable_model_summary=False,
        callbacks=[*extra],
        **settings,
    )
    wrap(trainer).fit(module, module.loader(), DataLoader(Rows(), 26))
    return trainer


def outcome(trainer: L.Trainer) -> dict[str, Any]:
    """Return the weights and the metrics at the end of a training."""
    return {"step": trainer.global_step, **trainer.lightning_module.state_dict(), **trainer.callback_metrics}


if __name__ == "__main__":
    program = {**PROGRAMS, "Baseline": Baseline}[sys.argv[1]]
    trained = fit(program, None, int(sys.argv[2]), extra=[Interrupts()])
    if trained.is_global_zero:
        torch.save(outcome(trained), "outcome.pt")
