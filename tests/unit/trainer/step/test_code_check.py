"""A `Trainer` subclass resumes a stored run unless its code has changed and computes different results."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cases import in_release
from tiny_runs import tiny_config, trained

from outlast.errors import UserError
from outlast.trainer import Trainer
from outlast.trainer.launching.loader import load_trainer

TRAINER = """
import os
import torch
from torch import nn
from edited_loss import penalty
from outlast.trainer import Trainer

class Edited(Trainer):
    calls, noise = 0, [0.0]
    def open_data(self): ...
    def data_facts(self): return {}
    def batch(self, samples): return torch.tensor([[i % 5 - 2.0, i % 3] for i in samples]) + self.noise[0]
    def build_model(self):
        head = nn.Linear(4, 1, bias=False)
        nn.init.zeros_(head.weight)
        return nn.Sequential(nn.Linear(2, 4), nn.Tanh(), head)
    def build_optimizer(self): return torch.optim.SGD(self.params, momentum=0.9)
    def learning_rate(self, step): return 0.01
    def loss(self, batch):
        self.calls += 1
        return penalty(self.model(batch) - float(os.environ.get("EDITED_TARGET", 2))), len(batch)
"""
LOSS = "def penalty(error): return error.square().sum()"


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    forget_modules()


def forget_modules() -> None:
    for name in ("edited", "edited_loss"):
        sys.modules.pop(name, None)


def edited(old: str = "", new: str = "") -> Any:
    """Write the user's modules with a replacement, and import the trainer afresh."""
    forget_modules()
    Path("edited.py").write_text(TRAINER.replace(old, new))
    Path("edited_loss.py").write_text(LOSS.replace(old, new))
    return load_trainer("edited:Edited")


def train(cls: type[Trainer], until: int, run_dir: str = "run", **sections: Any) -> Any:
    stopping = type("Edited", (cls,), {"more": lambda self: self.step < until})
    return trained(tiny_config(run_dir, **{"training": {"steps": 4}, **sections}), stopping)


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("square", "abs", "the loss of the first microbatch"),
        *in_release(
            ("Tanh", "ReLU", "the gradient norm of the first"),  # the head starts at zero, so the loss is the same
            ("momentum=0.9", "momentum=0.8", "the optimizer was SGD"),
            ("return 0.01", "return 0.01 / step", "the learning rate was"),
        ),
    ],
)
def test_code_that_computes_different_results_is_rejected_unless_allowed(old: str, new: str, reason: str) -> None:
    train(edited(), 1)
    with pytest.raises(UserError, match=f"another experiment.*{reason}.*--allow-change code"):
        train(edited(old, new), 2)
    train(edited(old, new), 2, checkpoint={"allow_change": ("code",)})
    assert train(edited(old, new), 4).step == 4


def test_an_environment_variable_that_changes_the_loss_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    train(edited(), 1)
    monkeypatch.setenv("EDITED_TARGET", "3")
    with pytest.raises(UserError, match="another experiment"):
        train(edited(), 2)


def test_an_equivalent_edit_resumes_bitwise_identically() -> None:
    uninterrupted = train(edited(), 4, "straight")
    train(edited(), 2)
    resumed = train(edited("import os", "import os  # a comment"), 4)
    assert (resumed._outlast_engine.digest(), resumed.calls, uninterrupted.calls) == (
        uninterrupted._outlast_engine.digest(),
        2 * 4 + 1,
        4 * 4,
    )


def test_the_same_code_resumes_even_if_it_is_not_deterministic() -> None:
    train(edited(), 2)
    (cls := edited()).noise[0] = 0.5
    assert train(cls, 4).calls == 2 * 4


def test_a_loss_that_needs_begin_resumes_with_a_warning(capfd: Any) -> None:
    late = "len(batch) * self.factor\n    def begin(self): super().begin(); self.factor = 1"
    train(edited("len(batch)", late), 2)
    assert train(edited("len(batch)", late + "  # a comment"), 4).step == 4
    assert "can't check that this is the same experiment" in capfd.readouterr().out


def test_an_allowed_setting_change_is_not_blamed_on_a_later_edit() -> None:
    train(edited(), 1)
    seeded: dict[str, Any] = {"training": {"steps": 4, "seed": 99}}
    train(edited(), 2, **seeded, checkpoint={"allow_change": ("training.seed",)})
    assert train(edited("import os", "import os  # a comment"), 4, **seeded).step == 4
