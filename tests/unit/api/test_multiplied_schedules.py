"""A batch multiplier doesn't silently cut a learning rate schedule short."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check
from torch.optim import lr_scheduler as lr

import outlast
from outlast.api.batch_feed import BatchFeed
from outlast.errors import EXIT_REFUSED
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER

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


def test_a_stored_run_continues_with_a_warning(tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as earlier_release, pytest.raises(SystemExit):
        earlier_release.setattr(BatchFeed, "describe_unfinished", lambda *_: None)
        train(tmp_path, "OneCycleLR", 32, stop=3, epochs=4)
    train(tmp_path, "OneCycleLR", 32, epochs=4)
    assert "".join(capsys.readouterr()).count("warning: OneCycleLR is sized for 32 steps") == 1
