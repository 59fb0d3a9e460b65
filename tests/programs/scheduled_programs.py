"""A custom loop, a transformers trainer and a Lightning module, whose learning rate follows a count of the updates.

The arguments are the front end and the kind of schedule. Files named `kill` and `stop` cause one such fault each.
"""

import ctypes
import json
import mmap
import os
import random
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import outlast

FRONT_END, KIND = sys.argv[1:]
STEPS = 12
OPTIONS = {"checkpoint_every": 4}
FAULTS = {"stop": (5, signal.SIGTERM), "kill": (7, signal.SIGKILL)}
_memory = mmap.mmap(-1, 8)
_address = ctypes.addressof(ctypes.c_int64.from_buffer(_memory))


class Schedule:
    """Counts the updates in Python, or if it is "lost", in memory that no checkpoint has."""

    def __init__(self):
        self.count = 0

    def step(self, optimizer, number):
        native = ctypes.c_int64.from_address(_address)
        native.value += 1
        self.count += 1
        counts = {"saved": self.count, "lost": native.value, "varying": 1 + 1000 * random.SystemRandom().random()}
        optimizer.param_groups[0]["lr"] = 0.05 / (1 + counts[KIND])
        for name, (step, fault) in FAULTS.items():
            if number == step and Path(name).exists():
                wait_for_checkpoint()
                Path(name).unlink()
                os.kill(os.getpid(), fault)


def wait_for_checkpoint():
    deadline = time.monotonic() + 60
    while not any(Path().rglob("step-00000004/manifest.json")):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def main():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Tanh(), nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    {"loop": train_loop, "hf": train_transformers, "lightning": train_lightning}[FRONT_END](
        model, optimizer, torch.randn(64, 4), Schedule()
    )
    Path("weights.json").write_text(json.dumps([p.tolist() for p in model.parameters()]))


def loss_of(model, x):
    return (model(x) - 1).square().mean()


def train_loop(model, optimizer, rows, schedule):
    with outlast.run("run", model, optimizer, steps=STEPS, microbatches=2, **OPTIONS) as run:
        for step in run:
            for microbatch in step:
                loss_of(model, rows[microbatch.number :: 24]).backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step(optimizer, step)


def train_transformers(model, optimizer, rows, schedule):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from outlast.hf import survive

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = model

        def forward(self, x):
            return {"loss": loss_of(self.layers, x)}

    class Callback(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            schedule.step(optimizer, state.global_step)

    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        logging_steps=1,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
    )
    data = [{"x": row} for row in rows]
    trainer = Trainer(Model(), arguments, train_dataset=data, optimizers=(optimizer, None), callbacks=[Callback()])
    survive(trainer, **OPTIONS).train()


def train_lightning(model, optimizer, rows, schedule):
    import lightning

    from outlast.lightning import survive

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = model

        def training_step(self, batch):
            self.log("loss", loss := loss_of(self.layers, batch[0]))
            return loss

        def configure_optimizers(self):
            return optimizer

        def optimizer_step(self, *args, **kwargs):
            super().optimizer_step(*args, **kwargs)
            schedule.step(optimizer, self.global_step)

    logger = lightning.pytorch.loggers.CSVLogger("out", version=0)
    trainer = lightning.Trainer(
        max_steps=STEPS, accumulate_grad_batches=2, logger=logger, log_every_n_steps=1, enable_progress_bar=False
    )
    survive(trainer, **OPTIONS).fit(Module(), DataLoader(TensorDataset(rows), 4, shuffle=True))


if __name__ == "__main__":
    main()
