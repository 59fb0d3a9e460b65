"""The integration in docs/internals/new-framework.md makes a toy framework resume and heal with identical weights."""

from pathlib import Path
from typing import Any

import pytest
import torch
from manual import code_block

from outlast.core.events import read_events
from outlast.errors import EXIT_STOPPED

FRAMEWORK = f'''
import os
import signal

import torch

{code_block("new-framework", "def fit(self)")}

class Decay:
    """A callback whose state no state_dict() holds."""

    def __init__(self):
        self.factor = 1.0

    def on_step(self, trainer):
        self.factor *= 0.5
        trainer.optimizer.param_groups[0]["lr"] = 0.1 * self.factor
        if trainer.step == int(os.environ.get("STOP_AT", 0)):
            os.kill(os.getpid(), signal.SIGTERM)


class Trainer:
    accumulation, max_steps, step, is_main, fit = 3, 8, 0, True, fit

    def __init__(self, scale=1.0):
        torch.manual_seed(0)
        self.model, self.inputs, self.callbacks = torch.nn.Linear(4, 2), torch.randn(24, 5, 4) * scale, [Decay()]
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)

    def batch(self, number):
        return self.inputs[number]

    def loss(self, batch):
        return self.model(batch).square().mean()

    def next_step(self):
        self.step += 1
        return self.step <= self.max_steps

    def accumulate(self):
        for number in range((self.step - 1) * self.accumulation, self.step * self.accumulation):
            (self.loss(self.batch(number)) / self.accumulation).backward()


{code_block("new-framework", "def fit_and_survive")}
'''


def train(run_dir: Path, scale: float = 1.0) -> Any:
    exec(FRAMEWORK, toy := dict[str, Any](__name__="toy"))
    toy["fit_and_survive"](trainer := toy["Trainer"](scale), run_dir)
    return trainer


def test_it_trains_like_the_plain_framework(tmp_path: Path) -> None:
    plain = type(trained := train(tmp_path))()
    plain.fit()
    torch.testing.assert_close(trained.model.weight, plain.model.weight)


def test_it_resumes_with_its_callbacks_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = train(tmp_path / "whole")
    with monkeypatch.context() as patch, pytest.raises(SystemExit) as stopped:
        patch.setenv("STOP_AT", "3")
        train(tmp_path / "resumed")
    resumed = train(tmp_path / "resumed")
    assert stopped.value.code == EXIT_STOPPED
    assert [e["step"] for e in read_events(tmp_path / "resumed") if e["kind"] == "start"] == [0, 3]
    assert resumed.model.weight.equal(expected.model.weight) and resumed.callbacks[0].factor == 0.5**8


def test_it_rejects_other_data(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train(tmp_path)
    with pytest.raises(SystemExit):
        train(tmp_path, scale=2.0)
    assert "the first batch" in capsys.readouterr().err
