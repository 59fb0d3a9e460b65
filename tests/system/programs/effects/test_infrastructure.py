"""Undoing a program's code leaves alone what Python, the compiler and the frameworks keep for themselves."""

import sys

import lightning as L
import torch
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

import outlast.hf
import outlast.lightning
from outlast.lightning.attributes import _is_added_to_trainer

DIMS = [0, 1]


@torch.compile(backend="eager", fullgraph=True)
def compiled_loss(output):
    return output.square().sum(DIMS)


def count_graphs():
    return torch._dynamo.utils.counters["stats"]["unique_graphs"]


class Compiled(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return compiled_loss(self.layer(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class Counting(L.Trainer):
    def __init__(self, **options):
        super().__init__(accelerator="cpu", logger=False, enable_progress_bar=False, **options)
        self.num_seen = 0


def test_a_function_is_compiled_once_although_its_first_batches_are_undone(tmp_path):
    earlier = count_graphs()
    trainer = Counting(default_root_dir=tmp_path, max_steps=3, accumulate_grad_batches=2)
    outlast.lightning.survive(trainer, check=True).fit(Compiled(), DataLoader(torch.ones(6, 2)))
    assert trainer.global_step == 3 and count_graphs() == earlier + 1
    assert any(name.startswith("__compiled_fn") for name in vars(sys.modules[__name__]))
    assert [name for name in vars(trainer) if _is_added_to_trainer(trainer, name)] == ["num_seen"]


class Unfreezes(TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        pass

    def on_step_end(self, args, state, control, model, optimizer, lr_scheduler, **kwargs):
        if state.global_step == 1:
            optimizer.add_param_group({"params": [model.bias.requires_grad_()]})


class Line(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - 1).square().mean()}


def test_a_parameter_group_that_the_repeated_hook_doesnt_add_is_kept(tmp_path):
    def train(directory, steps, resumes=False):
        torch.manual_seed(0)
        model = Line(2, 1)
        model.bias.requires_grad_(False)
        optimizer = torch.optim.SGD([model.weight], 0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 100)
        args = TrainingArguments(str(tmp_path / directory), max_steps=steps, report_to="none", use_cpu=True)
        rows = [{"x": torch.ones(2)}] * 64
        trainer = Trainer(model, args, train_dataset=rows, callbacks=[Unfreezes()], optimizers=(optimizer, scheduler))
        outlast.hf.survive(trainer).train(resume_from_checkpoint=resumes)
        return model.bias.item(), model.weight.tolist()

    train("resumed", 3)
    assert train("resumed", 5, resumes=True) == train("undisturbed", 5)
