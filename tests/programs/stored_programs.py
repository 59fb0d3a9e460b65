"""The programs of the runs in `tests/data/stored_runs`: `python stored_programs.py NAME`. Every release must run them.

Each trains for two epochs in which all samples differ, so a skipped or repeated one changes the weights. It asks itself
to stop in step `STOP_AT`, and otherwise writes its final weights to `weights.json`.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import outlast

SAMPLES = torch.arange(72.0).view(24, 3).mul(7).remainder(29) / 29
OPTIONS = {"allow_change": [os.environ["ALLOW_CHANGE"]]} if "ALLOW_CHANGE" in os.environ else {}


def linear():
    layer = nn.Linear(3, 1)
    nn.init.constant_(layer.weight, 0.5)
    nn.init.zeros_(layer.bias)
    return layer


def loss_of(layer, x):
    return (layer(x)[:, 0] - x.square().sum(1)).square().mean()


def stop_if_asked(step):
    if step == int(os.environ.get("STOP_AT", -1)):
        os.kill(os.getpid(), signal.SIGTERM)


def loop():
    model = linear()
    model.gain = 1.0
    model.hf_token = os.environ["SAMPLE_TOKEN"]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    batches = outlast.batches(DataLoader(SAMPLES, batch_size=2, shuffle=True))
    compiled = torch.compile(model, backend="eager")
    with outlast.run("run", compiled, optimizer, steps=12, microbatches=2, **OPTIONS) as run:
        for step in run:
            for microbatch in step:
                microbatch.backward(model.gain * loss_of(model, batches[microbatch.number]), 2)
            optimizer.step()
            optimizer.zero_grad()
            model.gain *= 0.9
            stop_if_asked(step)
    return model


def transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from outlast.hf import survive

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = linear()
            self.gain = 1.0

        def forward(self, x):
            return {"loss": self.gain * loss_of(self.layer, x)}

    class Decay(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            model.gain *= 0.9
            stop_if_asked(state.global_step)

    model = Model()
    args = TrainingArguments(
        "run",
        num_train_epochs=2,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        dataloader_drop_last=True,
        learning_rate=0.05,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
    )
    rows = [{"x": x} for x in SAMPLES[:21]]  # two ranks can't divide the batches of an epoch evenly
    survive(Trainer(model=model, args=args, train_dataset=rows, callbacks=[Decay()]), **OPTIONS).train()
    return model


def lightning():
    from lightning import LightningModule, Trainer

    from outlast.lightning import survive

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = linear()
            self.gain = 1.0

        def training_step(self, batch):
            return self.gain * loss_of(self.layer, batch)

        def on_before_optimizer_step(self, optimizer):
            self.gain *= 0.9

        def on_train_batch_end(self, *args):
            stop_if_asked(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)

    module = Module()
    trainer = Trainer(
        default_root_dir="run",
        max_epochs=2,
        accumulate_grad_batches=2,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
    )
    survive(trainer, **OPTIONS).fit(module, DataLoader(SAMPLES, batch_size=1, shuffle=True))
    return module


def logged():
    """Train under `outlast launch`, and write a log that the store keeps."""
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    with outlast.run("run", model, optimizer, data=[*SAMPLES.split(2)], epochs=2, microbatches=2) as run:
        for step in run:
            for x in step:
                loss_of(model, x).backward()
            optimizer.step()
            optimizer.zero_grad()
            with Path("steps.log").open("a") as log:
                print(int(step), file=log)
            if step == int(os.environ.get("STOP_AT", -1)):
                os.kill(json.loads(Path("run/job.json").read_text())["pid"], signal.SIGTERM)
                time.sleep(2)
    return model


if __name__ == "__main__":
    torch.manual_seed(0)
    trained = globals()[sys.argv[1]]()
    weights = torch.nn.utils.parameters_to_vector(trained.parameters())
    Path("weights.json").write_text(json.dumps(weights.tolist()) + "\n")
