"""A Lightning program that can be held in the middle of a step: `lightning_mid_step.py plain|hook|validation`.

While the file `gate` exists, the first process that reaches the last batch but one of step 7 waits there, until it is
asked to stop. It creates the file `waiting` first. The results are in outcome.pt.
"""

import sys
import time
from pathlib import Path
from typing import Any

import torch
from lightning_programs import Plain, Rows, fit, outcome
from struck import mark
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader
from torchmetrics import MeanMetric

from outlast.programs.api.steps import step_sequence
from outlast.utils.processes.stop_token import StopToken

K, STEPS, HELD_STEP = 4, 12, 7


def wait_at_gate(session: Any) -> None:
    if Path("waiting").exists():
        return
    mark("waiting")
    deadline = time.monotonic() + 240
    while Path("gate").exists() and not session._run._engine.stop.requested:
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Module(Plain):
    """Has running statistics, a metric, a logged mean, and a list that first changes in the held step."""

    def __init__(self) -> None:
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.1))
        self.mean, self.late = MeanMetric(), list[int]()

    def loader(self) -> Any:
        return DataLoader(ConcatDataset([Rows()] * 8), 4)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        self.mean.update(loss.detach())
        if self.global_step + 1 >= HELD_STEP:
            self.late.append(batch_idx)
            if batch_idx % K == K - 2:
                wait_at_gate(self.trainer.fit_loop.session)
        return loss


class ModuleWithHook(Module):
    """Changes its state between the batches of a step."""

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.mean.update(outputs["loss"])


class ModuleWithValidation(Module):
    """Validates after the first batch of the held step."""

    settings: Any = {"val_check_interval": (HELD_STEP - 1) * K + 1}  # noqa: RUF012

    def on_validation_end(self) -> None:
        if not self.trainer.sanity_checking:
            self.trainer.optimizers[0].param_groups[0]["lr"] /= 2


MODULES = {"plain": Module, "hook": ModuleWithHook, "validation": ModuleWithValidation}

# Every step counts as slow, and no microbatch fits into the grace period.
step_sequence.SLOW_STEP_S = 0.0
StopToken.must_abandon_step = lambda self, remaining_s=0.0, save_s=0.0: self.requested and remaining_s > 0
trainer = fit(MODULES[sys.argv[1]], None, K, max_steps=STEPS)
if trainer.is_global_zero:
    module = trainer.lightning_module
    torch.save(outcome(trainer) | {"mean": module.mean.compute(), "late": module.late}, "outcome.pt")
