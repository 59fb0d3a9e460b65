"""transformers and Lightning on simulated GPUs, with random numbers and state on the device."""

import os
import signal

import pytest
import torch
from cases import in_full
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from outlast.errors import EXIT_STOPPED


def stop_if_due(step):
    if str(step) == os.environ.get("STOP_AT"):
        os.kill(os.getpid(), signal.SIGTERM)


class Augmented(TensorDataset):
    def __getitem__(self, i):
        return {"x": self.tensors[0][i].cuda() + torch.randn(8, device="cuda")}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(8, 8)
        self.second = nn.Sequential(nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2))

    def forward(self, x):
        return {"loss": self.second(self.first(x).to(self.second[0].weight.device)).square().mean().cuda()}


def transformers_trainer(spans_gpus=False):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from outlast.hf import survive

    class Average(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            weight = model.second[2].weight.data
            self.average = 0.5 * getattr(self, "average", 0) + 0.5 * weight
            weight.lerp_(self.average, 0.1)
            stop_if_due(state.global_step)

    model = Model()
    if spans_gpus:  # as from_pretrained(device_map=…) leaves it
        model.hf_device_map = {"first": 0, "second": 1}
        model.first.cuda(0), model.second.cuda(1)
    options = {"max_steps": 6, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "fp16": True}
    args = TrainingArguments("out", report_to=[], disable_tqdm=True, dataloader_pin_memory=False, **options)
    survive(Trainer(model, args, train_dataset=Augmented(torch.randn(16, 8)), callbacks=[Average()])).train()
    return model


def transformers_on_two_gpus():
    return transformers_trainer(spans_gpus=True)


def lightning_trainer():
    import lightning as L

    from outlast.lightning import survive

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch, _):
            self.center = 0.9 * getattr(self, "center", 0) + 0.1 * batch["x"].mean(0)
            self.log("loss", loss := self.model(batch["x"] - self.center)["loss"], on_epoch=True, batch_size=4)
            return loss

        def on_train_batch_end(self, *_):
            stop_if_due(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-2)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = L.Trainer(devices=1, max_epochs=3, accumulate_grad_batches=2, precision="16-mixed", **quiet)
    loader = DataLoader(
        Augmented(torch.randn(16, 8)), 4, shuffle=True, generator=torch.Generator(torch.empty(0).device)
    )
    survive(trainer).fit(module := Module(), loader)
    return module


def lightning_with_the_default_device():
    torch.set_default_device("cuda")
    return lightning_trainer()


def final_state(name):
    torch.manual_seed(0)
    return {name: repr(t.tolist()) for name, t in globals()[name]().state_dict().items()}


@pytest.mark.parametrize(
    ("name", "gpus"),
    [
        ("transformers_trainer", 1),
        *in_full(("transformers_on_two_gpus", 2)),
        ("lightning_trainer", 1),
        *in_full(("lightning_with_the_default_device", 1)),
    ],
)
def test_a_resume_changes_no_bit(gpu, tmp_path, name, gpus):
    options = {"gpus": gpus, "preload": ["lightning" if "lightning" in name else "transformers.trainer"]}
    whole = gpu.call(final_state, name, cwd=tmp_path / "whole", **options)
    assert whole.value and whole.backward_kernels
    stopped = gpu.call(final_state, name, cwd=tmp_path / "parts", env={"STOP_AT": "3"}, **options)
    assert stopped.code == EXIT_STOPPED, stopped.output
    assert gpu.call(final_state, name, cwd=tmp_path / "parts", **options).value == whole.value
