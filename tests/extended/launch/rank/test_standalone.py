"""A framework's trainer follows the flags of `python -m outlast.script`."""

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
import transformers
from lightning.pytorch.demos.boring_classes import BoringModel

import outlast.hf
import outlast.lightning
from outlast.core.run_dir.checkpoint_files import checkpoint_steps
from tests.unit.launch.rank.test_standalone import own_process_state as own_process_state
from tests.unit.launch.rank.test_standalone import start


class Regression(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> Any:
        return {"loss": super().forward(x).square().mean()}


def train_transformers(**arguments: Any) -> None:
    torch.manual_seed(0)
    args = transformers.TrainingArguments("out", max_steps=4, use_cpu=True, report_to=[], **arguments)
    data = [{"x": row} for row in torch.randn(32, 2)]
    outlast.hf.survive(transformers.Trainer(Regression(2, 1), args, train_dataset=data)).train()


def train_lightning(**options: Any) -> None:
    torch.manual_seed(0)
    trainer = lightning.Trainer(default_root_dir="out", max_steps=4, accelerator="cpu", logger=False)
    outlast.lightning.survive(trainer, **options).fit(BoringModel())


@pytest.mark.parametrize("train", [train_transformers, train_lightning])
def test_the_first_trainer_uses_the_flags_directory_and_store(train: Any, capfd: pytest.CaptureFixture[str]) -> None:
    start("--job.run_dir=named", "--checkpoint.store=store", "--checkpoint.interval=2")
    train()
    assert sorted(checkpoint_steps("named")) == [2, 4] and Path("store/checkpoints").is_dir()
    assert not Path("out/_outlast").exists() and "warning:" not in capfd.readouterr().out
    train()
    assert checkpoint_steps("out/_outlast") and "after the first training" in capfd.readouterr().out
    start("--job.run_dir=other")
    train()
    assert checkpoint_steps("other") == [4] and "warning:" not in capfd.readouterr().out


def test_a_chosen_save_steps_counts_as_an_argument_of_survive(capfd: pytest.CaptureFixture[str]) -> None:
    start("--checkpoint.interval=2")
    train_transformers(save_steps=3)
    assert sorted(checkpoint_steps("out/_outlast")) == [3, 4]
    assert "save_steps=3 in the script overrides --checkpoint.interval=2" in capfd.readouterr().out


def test_lightning_names_the_arguments_that_it_ignores(capfd: pytest.CaptureFixture[str]) -> None:
    train_lightning(steps=2)
    assert "survive ignores steps" in capfd.readouterr().out
