"""Programs for Lightning's `Trainer`."""

from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import lightning as L
from lightning.pytorch.plugins.precision import MixedPrecision
from simgpu.device import DEVICE
from torch import Tensor, nn
from torch.utils.data import DataLoader

from outlast.lightning import survive
from parity.programs import STEPS, Program
from parity.traces import Checker, Recorder
from parity.workload import Workload


class Module(L.LightningModule):
    """Calls the workload's callbacks and its observer from Lightning's hooks."""

    workload: ClassVar[Workload]
    """Not an instance attribute: those are checkpointed, and the observer's record would be too."""

    def __init__(self) -> None:
        super().__init__()
        self.parts = nn.ModuleList(self.workload.modules)

    def configure_optimizers(self) -> Any:
        schedulers = [{"scheduler": self.workload.scheduler, "interval": "step"}] * bool(self.workload.scheduler)
        return [self.workload.optimizer], schedulers

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if batch_idx % self.trainer.accumulate_grad_batches == 0:
            self.workload.on_step_begin(self.global_step + 1)

    def training_step(self, batch: dict[str, Tensor], batch_idx: int) -> Tensor:
        total, count = self.workload.loss(self.global_step + 1, **batch)
        return total / count

    def configure_gradient_clipping(self, *args: Any, **kwargs: Any) -> None:
        super().configure_gradient_clipping(*args, **kwargs)
        self.workload.observer.before_update(self.global_step + 1)

    def optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        step = self.global_step + 1
        super().optimizer_step(*args, **kwargs)
        self.workload.on_step_end(step)


def _fit(workload: Workload, folder: Path, wrap: Any) -> None:
    program = workload.program
    trainer = L.Trainer(
        default_root_dir=folder,
        accelerator=DEVICE,
        devices=1,
        max_steps=STEPS,
        accumulate_grad_batches=program.microbatches,
        gradient_clip_val=program.clip_threshold if program.clip else None,
        gradient_clip_algorithm=program.clip,
        plugins=[MixedPrecision("16-mixed", DEVICE, workload.scaler)] if workload.scaler.is_enabled() else None,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    Module.workload = workload
    wrap(trainer).fit(Module(), DataLoader(workload.dataset(), program.batch_size))
    workload.observer.finish()


def train(program: Program, recorder: Recorder, folder: Path) -> None:
    """Train under `survive`."""
    _fit(Workload(program, recorder), folder, partial(survive, **program.run_options))


def train_plain(program: Program, checker: Checker, folder: Path) -> None:
    """Train with Lightning alone."""
    _fit(Workload(program, checker), folder, lambda trainer: trainer)
