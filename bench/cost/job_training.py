"""The training script of job.py, which takes a `Job` as JSON. It runs unchanged under torchrun and under outlast."""

import json
import os
import sys
import time
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

FEATURES = 16
MEAN_LENGTH = 64
MAX_RELATIVE_LENGTH = 4.0
"""Where sequences are truncated, relative to their median length."""
NUM_WORKERS = 2
NOISE_PERIOD = 2**20
"""The elements after which the extra gradient repeats, because drawing all of it would take longer than a batch."""


@dataclass(frozen=True)
class Job:
    """A training job whose device and disk sleep, so that its processes needn't have a core each.

    Attributes:
        framework: "transformers" or "lightning".
        counts_targets: Whether the loss is divided by the whole step's number of targets, as a language model's is.
        length_sigma: The standard deviation of the logarithm of the sequences' lengths.
        has_equal_sizes: Whether all samples have the same size, although their times depend on their lengths.
        train_batch_s: The time of a training batch of the mean length.
        eval_batch_s: The time of an evaluation batch.
        read_sample_s: The time to read one sample.
        extra_parameters: The size of a further parameter, which only enlarges the gradient.
        log: The file to which each read and each forward pass appends a line.
    """

    framework: str = "transformers"
    counts_targets: bool = False
    length_sigma: float = 0.0
    has_equal_sizes: bool = False
    train_batch_s: float = 0.15
    eval_batch_s: float = 0.05
    read_sample_s: float = 0.02
    extra_parameters: int = 0
    log: str = ""
    batch_size: int = 4
    train_samples: int = 1280
    eval_samples: int = 320
    epochs: int = 3
    accumulation_steps: int = 4
    devices: int = 1


class WorkLog:
    """Records the work of all processes in one file, so that both systems are measured from the outside."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def perform(self, kind: str, duration_s: float) -> None:
        """Record that some work begins, and sleep for its duration."""
        os.write(self._descriptor, f"{time.monotonic()} {duration_s} {kind}\n".encode())
        time.sleep(duration_s)


class Sequences(Dataset):
    """Random sequences with a label for each position."""

    def __init__(self, job: Job, log: WorkLog, num_samples: int) -> None:
        self.job, self.log = job, log
        self.features = torch.randn(num_samples, FEATURES)
        lengths = (torch.randn(num_samples) * job.length_sigma).exp().clamp(max=MAX_RELATIVE_LENGTH)
        self.lengths = (lengths * MEAN_LENGTH / lengths.mean()).round().long()

    def __len__(self) -> int:
        return len(self.features)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        self.log.perform("read", self.job.read_sample_s)
        length = self.lengths[index]
        inputs = self.features[index].repeat(MEAN_LENGTH if self.job.has_equal_sizes else int(length), 1)
        return {"inputs": inputs, "length": length, "labels": (inputs.sum(1) > 0).long()}


class NoisyGradient(torch.autograd.Function):
    """An identity function that gives a weight a random gradient of bfloat16 values, as mixed precision does."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.size = len(weight)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor]:
        noise = (1e-5 * torch.randn(NOISE_PERIOD)).bfloat16().float()
        return grad_outputs[0], noise.repeat(ctx.size // NOISE_PERIOD + 1)[: ctx.size]


class Tagger(nn.Module):
    """A tiny model that classifies each position, and takes a time that is proportional to the batch's length."""

    def __init__(self, job: Job, log: WorkLog) -> None:
        super().__init__()
        self.job, self.log = job, log
        self.accepts_loss_kwargs = job.counts_targets  # makes transformers pass `num_items_in_batch`
        self.layers = nn.Sequential(nn.Linear(FEATURES, 64), nn.GELU(), nn.Linear(64, 2))
        self.extra = nn.Parameter(torch.zeros(job.extra_parameters)) if job.extra_parameters else None

    def forward(
        self, inputs: Tensor, length: Tensor, labels: Tensor, num_items_in_batch: Tensor | None = None
    ) -> dict[str, Tensor]:
        kind, batch_s = ("train", self.job.train_batch_s) if self.training else ("evaluate", self.job.eval_batch_s)
        self.log.perform(kind, batch_s * int(length.max()) / MEAN_LENGTH)
        logits = self.layers(inputs)
        if self.extra is not None:
            logits = NoisyGradient.apply(logits, self.extra)
        loss = nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="sum")
        return {"loss": loss / (num_items_in_batch or labels.numel()), "logits": logits}


def train_with_transformers(job: Job, model: Tagger, train_data: Sequences, eval_data: Sequences) -> None:
    """Train with a checkpoint and an evaluation after each epoch, and save the best model."""
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments(
        "out",
        num_train_epochs=job.epochs,
        per_device_train_batch_size=job.batch_size,
        per_device_eval_batch_size=job.batch_size,
        gradient_accumulation_steps=job.accumulation_steps,
        eval_strategy="epoch" if job.eval_samples else "no",
        save_strategy="epoch",
        load_best_model_at_end=job.eval_samples > 0,
        dataloader_num_workers=NUM_WORKERS,
        dataloader_pin_memory=False,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, args, train_dataset=train_data, eval_dataset=eval_data)
    trainer.train()
    trainer.save_model()


def train_with_lightning(job: Job, model: Tagger, train_data: Sequences, eval_data: Sequences) -> None:
    """Train with a checkpoint and a validation after each epoch."""
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> Tensor:
            return self.model(**batch)["loss"]

        def validation_step(self, batch: Any) -> None:
            self.log("val_loss", self.model(**batch)["loss"], sync_dist=True, batch_size=job.batch_size)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters())

    trainer = lightning.Trainer(
        max_epochs=job.epochs,
        accumulate_grad_batches=job.accumulation_steps,
        accelerator="cpu",
        devices=job.devices,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    train_loader = DataLoader(train_data, job.batch_size, shuffle=True, num_workers=NUM_WORKERS)
    trainer.fit(Module(), train_loader, DataLoader(eval_data, job.batch_size, num_workers=NUM_WORKERS))


def main(job: Job) -> None:
    """Run the job as one rank or one group."""
    torch.manual_seed(0)
    log = WorkLog(job.log)
    train = train_with_lightning if job.framework == "lightning" else train_with_transformers
    train(job, Tagger(job, log), Sequences(job, log, job.train_samples), Sequences(job, log, job.eval_samples))


if __name__ == "__main__":
    main(Job(**json.loads(sys.argv[1])))
