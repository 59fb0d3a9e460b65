"""Programs as subclasses of outlast's `Trainer`."""

import uuid
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from outlast.core.events import EventLog
from outlast.trainer import Trainer
from outlast.trainer.config import load_config
from outlast.utils.processes.signals import install_graceful_stop
from parity.programs import STEPS, Program
from parity.traces import Checker, Recorder
from parity.workload import OUTPUTS, Workload, count_targets


class ProgramTrainer(Trainer):
    """Trains the program that a subclass names."""

    program: ClassVar[Program]
    recorder: ClassVar[Recorder]

    def open_data(self) -> None:
        self.workload = Workload(self.program, self.recorder)
        if not self.program.folds:  # an override could read the gradients
            self.gradients_of = partial(Trainer.gradients_of, self)

    def data_facts(self) -> dict[str, Any]:
        return {}

    def batch(self, samples: range) -> Tensor:
        return torch.tensor(samples)

    def build_model(self) -> nn.Module:
        return nn.ModuleList(self.workload.modules)

    def build_optimizer(self) -> torch.optim.Optimizer:
        return self.workload.optimizer

    def learning_rate(self, step: int) -> float:
        return self.workload.lr / step

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        samples = range(int(batch[0]), int(batch[-1]) + 1)
        step = samples.start // self.config.training.global_batch_size + 1
        return self.workload.loss(step, **self.workload.batch(samples))

    def begin(self) -> None:
        super().begin()
        self.optimizer.register_step_pre_hook(lambda *_: self.recorder.before_update(self.step + 1))

    def finish(self) -> None:
        if self.step == STEPS:
            self.recorder.finish()
        super().finish()


def flags(program: Program) -> list[str]:
    """Return the command-line flags that configure a program's trainer."""
    return [
        f"--training.steps={STEPS}",
        f"--training.seq_len={OUTPUTS}",
        f"--training.local_batch_size={program.batch_size}",
        f"--training.global_batch_size={program.batch_size * program.microbatches}",
        f"--training.max_norm={program.clip_threshold if program.clip else 0}",
        f"--training.accumulation={'float' if program.shares else 'exact'}",
        "--training.threads=1",
        "--metrics.enable_tensorboard=false",
    ]


def train(program: Program, recorder: Recorder, folder: Path) -> None:
    """Train with a subclass of `Trainer`."""
    config = load_config(None, [*flags(program), f"--job.run_dir={folder}"], check=False)
    life = uuid.uuid4().hex[:8]
    events = EventLog(folder, f"g0.{life}", group=0, life=life, rank=0)
    trainer = type("Subclass", (ProgramTrainer,), {"program": program, "recorder": recorder})(config, events)
    restore_handlers = install_graceful_stop(trainer._outlast_engine.stop)
    try:
        trainer.train()
    finally:
        restore_handlers()
        events.close()


def train_plain(program: Program, checker: Checker, folder: Path) -> None:
    """Train in plain PyTorch, on the mean loss over all targets of a step."""
    workload = Workload(program, checker)
    for step in range(1, STEPS + 1):
        batches = workload.batches_of(step)
        checker.weight = 1 / sum(count_targets(batch["labels"]) for batch in batches)
        for batch in batches:
            workload.loss(step, **batch)[0].backward()
        workload.clip()
        for group in workload.optimizer.param_groups:
            group["lr"] = workload.lr / step
        checker.before_update(step)
        workload.optimizer.step()
        workload.optimizer.zero_grad()
    checker.finish()
