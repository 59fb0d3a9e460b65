"""Programs for transformers' `Trainer`."""

from pathlib import Path
from typing import Any

from simgpu.device import DEVICE
from torch import Tensor, nn
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from outlast.hf import survive
from parity.programs import STEPS, Program
from parity.traces import Checker, Recorder
from parity.workload import Workload


class MeanLossModel(nn.Module):
    """Returns the mean loss of its microbatch."""

    def __init__(self, workload: Workload) -> None:
        super().__init__()
        self.workload, self.parts, self.step = workload, nn.ModuleList(workload.modules), 0

    def forward(self, index: Tensor, labels: Tensor) -> dict[str, Tensor]:
        total, count = self.workload.loss(self.step, index, labels)
        return {"loss": total / count}


class TokenLossModel(MeanLossModel):
    """Divides by the number of targets in the whole step, as transformers' language models do."""

    def forward(self, index: Tensor, labels: Tensor, **kwargs: Any) -> dict[str, Tensor]:
        total, count = self.workload.loss(self.step, index, labels)
        return {"loss": total / kwargs.get("num_items_in_batch", count)}


class Callbacks(TrainerCallback):
    """Calls the workload's callbacks and its observer."""

    def __init__(self, model: MeanLossModel) -> None:
        self.model, self.workload = model, model.workload

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.model.step = state.global_step + 1
        self.workload.on_step_begin(state.global_step + 1)

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.workload.observer.before_update(state.global_step + 1)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.workload.on_step_end(state.global_step)


def _build(workload: Workload, folder: Path) -> Trainer:
    program = workload.program
    model = (TokenLossModel if program.weighted else MeanLossModel)(workload)
    args = TrainingArguments(
        str(folder),
        max_steps=STEPS,
        per_device_train_batch_size=program.batch_size,
        gradient_accumulation_steps=program.microbatches,
        max_grad_norm=program.clip_threshold if program.clip else 0.0,
        train_sampling_strategy="sequential",
        save_strategy="no",
        report_to=[],
        use_cpu=DEVICE == "cpu",
        fp16=workload.scaler.is_enabled(),
        disable_tqdm=True,
    )
    args._n_gpu = min(args.n_gpu, 1)  # with more, transformers would use DataParallel
    optimizers = (workload.optimizer, workload.scheduler)
    trainer = Trainer(
        model, args, train_dataset=workload.dataset(), optimizers=optimizers, callbacks=[Callbacks(model)]
    )
    if workload.scaler.is_enabled():  # as accelerate does on a GPU
        trainer.accelerator.native_amp, trainer.accelerator.scaler = True, workload.scaler
    trainer.remove_callback(PrinterCallback)
    return trainer


def train(program: Program, recorder: Recorder, folder: Path) -> None:
    """Train under `survive`."""
    survive(_build(Workload(program, recorder), folder), **program.run_options).train()
    recorder.finish()


def train_plain(program: Program, checker: Checker, folder: Path) -> None:
    """Train with transformers alone."""
    _build(Workload(program, checker), folder).train()
    checker.finish()
