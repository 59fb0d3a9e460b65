"""A batch multiplier doesn't silently cut a learning rate schedule short."""

import math
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_release
from torch.optim import lr_scheduler as lr

import outlast
from outlast.errors import EXIT_REFUSED
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER
from tests.unit.programs.api.state.test_gradients import rejection

SCHEDULES: dict[str, Any] = {
    "OneCycleLR": lambda optimizer, steps: lr.OneCycleLR(optimizer, 0.1, steps),
    "CosineAnnealingLR": lr.CosineAnnealingLR,
    "SequentialLR": lambda o, steps: lr.SequentialLR(o, [lr.LinearLR(o), lr.PolynomialLR(o, steps - 5)], [5]),
}


@pytest.fixture(autouse=True)
def multiplied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BATCH_MULTIPLIER, "4")


def train(run_dir: Path, name: str, length: int, stop: int = 0, **limit: Any) -> float:
    """Return the last learning rate as a fraction of the peak."""
    torch.manual_seed(0)
    optimizer = torch.optim.SGD((model := torch.nn.Linear(2, 1)).parameters(), 0.1)
    scheduler = SCHEDULES[name](optimizer, length)
    with outlast.run(str(run_dir), model, optimizer, scheduler, data=[*torch.randn(8, 2)], **limit) as run:
        for step in run:
            for x in step:
                model(x).sum().backward()
            optimizer.step()
            scheduler.step()
            if step == stop:
                os.kill(os.getpid(), signal.SIGTERM)
    return scheduler.get_last_lr()[0] / 0.1


@pytest.mark.parametrize("name", by_check(["OneCycleLR"], release=SCHEDULES))
def test_a_schedule_sized_by_the_loader_is_rejected_with_a_length_that_works(tmp_path: Path, capsys: Any, name: str):
    with pytest.raises(SystemExit) as stop:
        train(tmp_path, name, 32, epochs=4)
    error = capsys.readouterr().err
    assert stop.value.code == EXIT_REFUSED and name in error and "for 8 steps, 2 per epoch" in error
    assert train(tmp_path, name, 8, epochs=4) < 0.1


def test_a_run_that_is_limited_by_steps_reaches_the_end_of_its_schedule(tmp_path: Path):
    assert train(tmp_path, "OneCycleLR", 32, steps=32) < 0.1


def test_a_stored_run_continues_only_with_the_flag(tmp_path: Path, capsys: Any):
    with pytest.raises(SystemExit):
        train(tmp_path, "OneCycleLR", 32, stop=3, epochs=4, allow_change=["parity"])
    assert "allow_change=['parity']" in rejection(capsys, lambda: train(tmp_path, "OneCycleLR", 32, epochs=4))
    train(tmp_path, "OneCycleLR", 32, epochs=4, allow_change=["parity"])
    assert "".join(capsys.readouterr()).count("warning: OneCycleLR is sized for 32 steps") == 1


def test_epochs_that_end_a_run_before_its_steps_are_named(tmp_path: Path, capsys: Any):
    error = rejection(capsys, lambda: train(tmp_path / "cut", "CosineAnnealingLR", 2, epochs=1, steps=8))
    assert "epochs=1 ends the run after 2 steps, before steps=8" in error
    for steps, label in ((2, ""), (1000, "notice")):
        train(tmp_path / str(steps), "CosineAnnealingLR", 2, epochs=1, steps=steps)
        output = "".join(capsys.readouterr())
        assert (f"{label}: epochs=1 ends the run after 2 steps, before steps={steps}" in output) == bool(label)


OBSERVED: dict[str, Any] = {
    "linear": lambda o, steps: lr.LinearLR(o, total_iters=steps),
    "chained": lambda o, steps: lr.ChainedScheduler([lr.LinearLR(o, total_iters=steps), lr.ExponentialLR(o, 0.9)]),
    "milestones": lambda o, steps: lr.MultiStepLR(o, [steps // 2, steps]),
    "rising function": lambda o, steps: lr.LambdaLR(o, lambda step: min(1, step / steps)),
    "cosine function": lambda o, steps: lr.LambdaLR(o, lambda step: 2 + math.cos(math.pi * step / steps)),
}


def train_with_new_scheduler(run_dir: Path, name: str, length: int, second_epoch: str) -> None:
    """Train two epochs of 4 steps. The first creates a scheduler, which the second "steps", "keeps" or "drops"."""
    torch.manual_seed(0)
    optimizer, scheduler = torch.optim.SGD((model := torch.nn.Linear(2, 1)).parameters(), 0.1), None
    with outlast.run(str(run_dir), model, optimizer, data=[*torch.randn(16, 2)], epochs=2) as run:
        for epoch in run.epochs():
            if not epoch or second_epoch == "drops":
                scheduler = None if epoch else OBSERVED[name](optimizer, length)
            for _, step in epoch.steps():
                for x in step:
                    model(x).sum().backward()
                optimizer.step()
                if scheduler and (not epoch or second_epoch == "steps"):
                    scheduler.step()


@pytest.mark.parametrize(
    ("name", "second_epoch", "length", "steps"),
    [
        ("linear", "drops", 8, 4),
        ("rising function", "keeps", 7, 4),
        ("cosine function", "steps", 13, 8),
        *in_release(("chained", "steps", 32, 8), ("milestones", "steps", 24, 8)),
    ],
)
def test_a_scheduler_that_the_loop_creates_is_rejected_unless_it_ends(
    tmp_path: Path, capsys: Any, name: str, second_epoch: str, length: int, steps: int
):
    error = rejection(capsys, lambda: train_with_new_scheduler(tmp_path / "long", name, length, second_epoch))
    assert f"is sized for {length} steps, but gets at most {steps}," in error
    train_with_new_scheduler(tmp_path / "right", name, steps, second_epoch)
    assert "is sized for" not in "".join(capsys.readouterr())
