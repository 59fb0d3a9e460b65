"""A script resumes with other initial weights only if nothing but the draw of the trainable ones differs."""

import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from torch import nn

import outlast
from outlast.programs.api.resume.unseeded_resume import UnseededResume
from outlast.utils.script_seeds import ScriptSeeds
from tests.unit.launch.rank.unmodified.test_random_init import FIRST, SECOND

Train = Callable[..., nn.Linear]


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Train:
    """Return a function that trains as a new process would, whose RNG starts with the given seed."""

    def train(seed: int, steps: int, change: Callable[[nn.Linear], object] = id, name: str = "run") -> nn.Linear:
        monkeypatch.setattr(UnseededResume, "has_run", False)
        torch.manual_seed(seed)
        model = nn.Linear(32, 8)
        with torch.no_grad():
            shift = change(model)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with outlast.run(str(tmp_path / name), model, optimizer, steps=steps, allow_change=["steps"]) as run:
            for step in run:
                for microbatch in step:
                    x = torch.randn(4, 32) + (shift if isinstance(shift, torch.Tensor) and shift.ndim == 1 else 0)
                    microbatch.backward(model(x).square().mean(), 4)
                optimizer.step()
                optimizer.zero_grad()
        return model

    return train


def pretrained(model: nn.Linear) -> None:
    """Load one of several fine-tuned versions of the same weights."""
    model.weight.mul_(0.1).add_(torch.randn(8, 32, generator=torch.Generator().manual_seed(0)))


@pytest.mark.parametrize("seeds", [(1, 2), (1, SECOND), (FIRST, 2)])
def test_script_that_sets_a_seed_in_either_start_is_checked(
    train: Train, capsys: pytest.CaptureFixture[str], seeds: tuple[int, int]
) -> None:
    train(seeds[0], 2)
    with pytest.raises(SystemExit):
        train(seeds[1], 4)
    assert "different initial weights" in capsys.readouterr().err


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Train:
    """Return a function that starts a seeded script anew, which draws some numbers before it builds its model."""

    def start(draws: int, stop: int = 0, change: Callable[[nn.Linear], object] = id, seed: int = 0) -> nn.Linear:
        monkeypatch.setattr(UnseededResume, "has_run", False)
        monkeypatch.setattr(ScriptSeeds, "last_replaced", None)
        torch.default_generator.manual_seed(seed)
        torch.rand(draws)
        model = nn.Linear(32, 8)
        with torch.no_grad():
            change(model)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with outlast.run(str(tmp_path / "run"), model, optimizer, steps=4, seed=0) as run:
            for step in run:
                for _ in step:
                    model(torch.randn(4, 32)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                if step == stop:
                    os.kill(os.getpid(), signal.SIGTERM)
        return model

    return start


def test_seeded_script_resumes_after_its_first_start_drew_more(
    start: Train, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    expected = start(100).weight
    (tmp_path / "run").rename(tmp_path / "uninterrupted")
    for draws, stop in ((100, 1), (0, 2)):
        with pytest.raises(SystemExit, match="143"):
            start(draws, stop)
    assert torch.equal(start(7).weight, expected)
    assert capsys.readouterr().out.count("drew other random numbers") == 2


@pytest.mark.parametrize("case", ["frozen", "seed", "arguments", "pretrained", "constant", "finished"])
def test_seeded_script_is_rejected_if_more_than_the_draw_differs(
    start: Train, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], case: str
) -> None:
    biases = iter((0.0, 1.0))
    change = {
        "frozen": lambda model: model.bias.requires_grad_(False),
        "pretrained": pretrained,
        "constant": lambda model: model.bias.fill_(next(biases)),
    }.get(case, id)
    with suppress(SystemExit):
        start(100, 0 if case == "finished" else 2, change)
    if case == "arguments":
        monkeypatch.setattr(sys, "argv", [*sys.argv, "--init=other"])
    with pytest.raises(SystemExit, match=r"^2$"):
        start(100 if case == "constant" else 0, 0, change, seed=int(case == "seed"))
    out, err = capsys.readouterr()
    assert "different initial weights" in err and ("model.bias had other values" in out) == (case == "frozen")
