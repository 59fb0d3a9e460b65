"""A process's trainers each get a run in a shared output directory, and a restart finds each of them again."""

import os
import signal
import time
from pathlib import Path
from typing import Any
from unittest import mock

import lightning
import pytest
import torch
import transformers

import outlast.hf
import outlast.lightning
from outlast.config.context.launch_context import launch_context
from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED

STOP = "STOP_IN_SECOND"


def stop_if_asked(rate: float, step: int) -> None:
    if STOP in os.environ and (rate, step) == (0.2, 2):
        signal.raise_signal(signal.SIGTERM)


class Line(torch.nn.Linear):
    def forward(self, x: torch.Tensor, labels: Any = None) -> Any:
        return {"loss": (super().forward(x) - 1).square().mean()}


class Module(lightning.LightningModule):
    def __init__(self, line: Line, rate: float) -> None:
        super().__init__()
        self.line, self.rate = line, rate

    def training_step(self, x: torch.Tensor) -> torch.Tensor:
        return self.line(x)["loss"]

    def on_train_batch_end(self, *_: Any) -> None:
        stop_if_asked(self.rate, self.global_step)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), self.rate)


class Stop(transformers.TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        stop_if_asked(args.learning_rate, state.global_step)


def train(framework: str, directory: Path, rates: tuple[float, ...], is_plain: bool = False) -> torch.Tensor:
    """Train one model in stages, as a new process would, and return its weights."""
    launch_context.finished_dirs = set()
    torch.manual_seed(0)
    line, x = Line(4, 1), torch.randn(1, 4).repeat(8, 1)
    for rate in rates:
        if framework == "lightning":
            quiet: Any = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
            trainer = lightning.Trainer(max_steps=4, default_root_dir=directory, accelerator="cpu", **quiet)
            (trainer if is_plain else outlast.lightning.survive(trainer)).fit(
                Module(line, rate), torch.utils.data.DataLoader(x, batch_size=2)
            )
        else:
            args = transformers.TrainingArguments(
                str(directory), max_steps=4, learning_rate=rate, use_cpu=True, report_to=[], save_strategy="no"
            )
            trainer = transformers.Trainer(line, args, train_dataset=[{"x": row} for row in x], callbacks=[Stop()])
            (trainer if is_plain else outlast.hf.survive(trainer)).train()
    return line.weight


@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_second_trainer_resumes_its_own_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, framework: str) -> None:
    with monkeypatch.context() as patch, pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        patch.setenv(STOP, "1")
        train(framework, tmp_path, (0.1, 0.2))
    for changed in ((0.3, 0.2), (0.1, 0.3)):
        with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
            train(framework, tmp_path, changed)
    resumed = train(framework, tmp_path, (0.1, 0.2))
    torch.testing.assert_close(resumed, train(framework, tmp_path / "plain", (0.1, 0.2), is_plain=True))
    for run_dir in ("_outlast", "_outlast/trainings/2"):
        assert [e["step"] for e in read_events(tmp_path / run_dir) if e["kind"] == "commit"] == [1, 2, 3, 4]


def test_runtime_of_a_resumed_trainer_includes_the_earlier_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_time, clock = time.time, mock.Mock(skipped_s=0.0)
    monkeypatch.setattr(time, "time", lambda: real_time() + clock.skipped_s)

    class Slow(Stop):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            clock.skipped_s += 1e5

    def runtime_s() -> float:
        torch.manual_seed(0)
        args = transformers.TrainingArguments(str(tmp_path), max_steps=4, learning_rate=0.2, use_cpu=True, report_to=[])
        trainer = transformers.Trainer(Line(4, 1), args, train_dataset=[{"x": torch.ones(4)}] * 8, callbacks=[Slow()])
        return outlast.hf.survive(trainer, untracked="*").train().metrics["train_runtime"]

    with monkeypatch.context() as patch, pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        patch.setenv(STOP, "1")
        runtime_s()
    clock.skipped_s += 1e6  # downtime
    assert [round(runtime_s() / 1e5) for _ in range(2)] == [4, 4]  # the second call finds the run finished
