"""An update is skipped only if its gradient still isn't finite when the optimizer steps."""

import math
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import outlast
from tests.unit.programs.api.state.test_gradients import rejection

BAD_STEPS = range(2, 14)
"""More than `training.max_skipped_steps`."""
DATA = [*torch.linspace(-1, 1, 14 * 6).view(14, 2, 3)]


class Program:
    """A loop in which one element of the gradient is NaN in `bad_steps`."""

    def __init__(self, repairs: bool, uses_closure: bool = False, bad_steps: Iterable[int] = BAD_STEPS) -> None:
        torch.manual_seed(0)
        self.model = nn.Linear(3, 2)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        self.repairs, self.uses_closure, self.bad_steps = repairs, uses_closure, {*bad_steps}

    def update(self, number: int, batches: Iterable[Tensor], clip: Callable[[], Any] = dict) -> None:
        def compute() -> None:
            for x in batches:
                penalty = self.model.bias[0] * (math.nan if number in self.bad_steps else 0.0)
                (self.model(x).square().mean() + penalty).backward()
            for p in self.model.parameters() if self.repairs else ():
                if p.grad is not None:
                    p.grad.nan_to_num_()
            clip()

        self.optimizer.zero_grad()
        if not self.uses_closure:
            compute()
        self.optimizer.step(compute if self.uses_closure else None)  # pyright: ignore

    def plain(self, clip: Callable[[], Any] = dict) -> dict[str, Tensor]:
        for number, x in enumerate(DATA, 1):
            if self.repairs or number not in self.bad_steps:
                self.update(number, [x], clip)
        return self.model.state_dict()

    def train(self, run_dir: Path, max_norm: float = math.inf, **options: Any) -> list[int]:
        """Return the steps that were skipped."""
        skipped = []
        with outlast.run(str(run_dir), self.model, self.optimizer, data=DATA, epochs=1, **options) as run:
            for step in run:
                self.update(int(step), step, lambda step=step: step.clip(max_norm))
                skipped += [int(step)] if step.skipped else []
        return skipped


@pytest.mark.parametrize("uses_closure", [False, True])
def test_a_repaired_gradient_is_applied(tmp_path: Path, capsys: Any, uses_closure: bool):
    program = Program(True, uses_closure)
    assert program.train(tmp_path, exact=False) == []
    torch.testing.assert_close(program.model.state_dict(), Program(True).plain(), rtol=0, atol=0)
    assert "skipped" not in "".join(capsys.readouterr())


def test_a_repaired_gradient_is_clipped(tmp_path: Path):
    program, plain = Program(True), Program(True)
    program.train(tmp_path, max_norm=0.01, exact=False)
    expected = plain.plain(lambda: nn.utils.clip_grad_norm_(plain.model.parameters(), 0.01))
    torch.testing.assert_close(program.model.state_dict(), expected)


@pytest.mark.parametrize(("uses_closure", "is_exact"), [(False, False), (True, False), (False, True), (True, True)])
def test_any_other_is_skipped(tmp_path: Path, capsys: Any, uses_closure: bool, is_exact: bool):
    program = Program(False, uses_closure, bad_steps=[3])
    assert program.train(tmp_path, exact=is_exact) == [3]
    torch.testing.assert_close(program.model.state_dict(), Program(False, bad_steps=[3]).plain())
    assert "step 3: update skipped" in "".join(capsys.readouterr())


def test_exact_accumulation_rejects_a_repair(tmp_path: Path, capsys: Any):
    assert "pass exact=False" in rejection(capsys, lambda: Program(True, bad_steps=[3]).train(tmp_path / "rejected"))
    assert Program(True, bad_steps=[3]).train(tmp_path / "allowed", allow_change=["parity"]) == [3]
