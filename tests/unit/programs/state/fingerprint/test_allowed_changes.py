"""A script that resumes with changed hyperparameters trains as plain PyTorch does when they change at that step."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check
from torch.optim import lr_scheduler

import outlast

SCHEDULES: dict[str, Callable[[torch.optim.Optimizer], Any]] = {
    "none": lambda optimizer: None,
    "warm-up": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, step / 3)),
    "steps": lambda optimizer: lr_scheduler.StepLR(optimizer, 2, 0.5),
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 8),
}
CHANGED = [f"AdamW.param_groups.0.{name}" for name in ("lr", "initial_lr", "weight_decay")] + [
    f"{scheduler}.{name}.0"
    for scheduler in ("LambdaLR", "StepLR", "CosineAnnealingLR")
    for name in ("base_lrs", "_last_lr")
]


def build(schedule: str, lr: float, weight_decay: float) -> tuple[torch.nn.Linear, torch.optim.AdamW, list[Any]]:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr, weight_decay=weight_decay)
    return model, optimizer, [*filter(None, [SCHEDULES[schedule](optimizer)])]


def loss_of(model: torch.nn.Module, number: int) -> torch.Tensor:
    return model(torch.randn(8, 4, generator=torch.Generator().manual_seed(number))).square().mean()


def train(run_dir: Path, schedule: str, lr: float, weight_decay: float, **options: Any) -> torch.Tensor:
    model, optimizer, schedulers = build(schedule, lr, weight_decay)
    with outlast.run(str(run_dir), model, optimizer, *schedulers, steps=8, checkpoint_every=4, **options) as run:
        for step in run:
            for unit in step:
                unit.backward(loss_of(model, unit.number), 8)
            for each in (optimizer, *schedulers):
                each.step()
            optimizer.zero_grad()
    return model.weight


@pytest.mark.parametrize("schedule", by_check(["none"], release=SCHEDULES))
def test_changed_hyperparameters_take_effect(tmp_path: Path, schedule: str):
    model, optimizer, schedulers = build(schedule, 0.01, 0.0)
    faster, faster_schedulers = build(schedule, 0.1, 0.3)[1:]
    for number in range(8):
        if number >= 4:
            optimizer.param_groups[0].update(lr=faster.param_groups[0]["lr"], weight_decay=0.3)
        loss_of(model, number).backward()
        for each in (optimizer, *schedulers, faster, *faster_schedulers):
            each.step()
        optimizer.zero_grad()
    train(tmp_path, schedule, 0.01, 0.0)
    resumed = train(tmp_path, schedule, 0.1, 0.3, load_step=4, allow_change=CHANGED)
    torch.testing.assert_close(resumed, model.weight)
