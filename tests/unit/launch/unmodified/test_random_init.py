"""A single process resumes an unseeded script only if nothing but the draw of its trainable weights differs."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

import outlast
from outlast.api.unseeded_resume import UnseededResume
from outlast.state.fingerprint.random_init import RandomInit

Train = Callable[..., nn.Linear]
FIRST, SECOND = 2**60 + 1, 2**60 + 2
"""Seeds like those with which PyTorch starts."""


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


@pytest.mark.full
def test_resume_with_other_random_weights_equals_an_uninterrupted_run(
    train: Train, capsys: pytest.CaptureFixture[str]
) -> None:
    train(FIRST, 2)
    assert torch.equal(train(SECOND, 4).weight, train(FIRST, 4, name="uninterrupted").weight)
    assert "the script set no seed" in capsys.readouterr().out


def pretrained(model: nn.Linear) -> None:
    """Load one of several fine-tuned versions of the same weights."""
    model.weight.mul_(0.1).add_(torch.randn(8, 32, generator=torch.Generator().manual_seed(0)))


@pytest.mark.full
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda model: torch.randn(32), "the data or the loss function differs"),
        (lambda model: id(model.bias.requires_grad_(False)), "the initial frozen parameters"),
        (lambda model: model.register_buffer("mask", torch.rand(3), persistent=False), "different initial weights"),
        (lambda model: setattr(model, "projection", torch.rand(3)), "different initial weights"),
        (pretrained, "different initial weights"),
    ],
)
def test_other_randomness_is_rejected_with_the_seed_that_repeats_it(
    train: Train, capsys: pytest.CaptureFixture[str], change: Callable[[nn.Linear], object], message: str
) -> None:
    train(FIRST, 2, change)
    with pytest.raises(SystemExit):
        train(SECOND, 4, change)
    out, err = capsys.readouterr()
    assert message in err and f"torch.manual_seed({FIRST})" in out
    assert torch.equal(train(FIRST, 4, change).weight, train(FIRST, 4, change, "uninterrupted").weight)


@pytest.mark.variations
@pytest.mark.parametrize("seeds", [(1, 2), (1, SECOND), (FIRST, 2)])
def test_script_that_sets_a_seed_in_either_start_is_checked(
    train: Train, capsys: pytest.CaptureFixture[str], seeds: tuple[int, int]
) -> None:
    train(seeds[0], 2)
    with pytest.raises(SystemExit):
        train(seeds[1], 4)
    assert "different initial weights" in capsys.readouterr().err


@pytest.mark.parametrize("seed", [1, FIRST])
def test_seed_of_the_model_counts_and_not_that_of_its_trainer(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setitem(sys.modules, "transformers.trainer", sys)
    torch.manual_seed(seed)
    model = nn.Linear(2, 2)
    torch.manual_seed(42)
    assert (RandomInit.of(model, [], hashes_data=True) is None) == (seed == 1)
