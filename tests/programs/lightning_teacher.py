"""A Lightning script whose `training_step` updates a teacher and normalizes a trained layer, as DINO and SwaV do.

Its arguments are the number of accumulated batches, and the file for the final weights.
"""

import copy
import os
import signal
import sys
from pathlib import Path

import lightning as L
import torch
from torch import nn


class Pair(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.student = nn.Linear(4, 2)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.prototypes = nn.Linear(2, 3, bias=False)

    def training_step(self, x, index):
        is_due = index % 2 or "EVERY_OTHER_BATCH" not in os.environ
        for mean, p in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            mean.data.lerp_(p.data, 0.1 if is_due else 0.0)
        if "NORMALIZES" in os.environ:
            self.prototypes.weight.data = nn.functional.normalize(self.prototypes.weight.data)
        return (self.prototypes(self.student(x)) - self.teacher(x.flip(1)).sum(1, keepdim=True)).square().mean()

    def on_before_optimizer_step(self, optimizer):
        if self.global_step == 3 and os.environ.get("OUTLAST_GROUP") == "1" and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def configure_optimizers(self):
        return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], 0.05)


def main(accumulated, prepare=lambda trainer: None):
    L.seed_everything(0)
    module = Pair()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(max_epochs=2, accelerator="cpu", accumulate_grad_batches=accumulated, **quiet)
    prepare(trainer)
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(48, 4), 8))
    return module.state_dict()


if __name__ == "__main__":
    torch.save(main(int(sys.argv[1])), sys.argv[2])
