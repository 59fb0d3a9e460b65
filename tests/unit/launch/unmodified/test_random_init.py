"""A script resumes with other initial weights only if nothing but the draw of the trainable ones differs."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from torch import nn

import outlast
from outlast.api.unseeded_resume import UnseededResume
from outlast.gradients.numerics.mismatch_message import describe_difference
from outlast.launch.unmodified.default_seed import use_default_seed
from outlast.state.fingerprint.random_init import RandomInit
from outlast.state.storage.run_identity import INITIAL_STATE
from outlast.utils.script_seeds import ScriptSeeds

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
    init = RandomInit.of(model, [], hashes_data=True)
    assert init and init.is_seeded == (seed == 1)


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


def test_a_group_that_starts_with_other_weights_gets_words_instead_of_hashes() -> None:
    message = describe_difference({INITIAL_STATE: "0123"}, {INITIAL_STATE: "4567"})
    assert "different initial weights" in message and "0123" not in message


SPLIT = """
import os, sys, torch, outlast
if sys.argv[1:]:
    torch.manual_seed(int(sys.argv[1]))
rows, _ = torch.utils.data.random_split(torch.arange(96.0).view(-1, 1) / 96, [64, 32])
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
with outlast.run("run", model, data=torch.utils.data.DataLoader(rows, 8), epochs=1) as run:
    for step in run:
        for x in step:
            model(x).mean().backward()
        if step == 2 and not sys.argv[1:]:
            os.kill(os.getpid(), 15)
"""


@pytest.mark.full
def test_first_start_reports_a_split_before_the_seed_and_how_to_resume_it(tmp_path: Path) -> None:
    def run(*args: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", SPLIT, *args]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)

    (seed,) = re.findall(r"without a seed.*torch\.manual_seed\((\d+)\)", run().stdout)
    resumed = run(seed)
    assert resumed.returncode == 0 and "verified the resume" in resumed.stdout, resumed.stderr
    (tmp_path / "run").rename(tmp_path / "unseeded")
    seeded = run("0")
    assert seeded.returncode == 0 and "seed" not in seeded.stdout + seeded.stderr


@pytest.mark.parametrize("is_seeded", [False, True])
def test_setting_the_default_seed_counts_as_setting_one(capsys: pytest.CaptureFixture[str], is_seeded: bool) -> None:
    use_default_seed(0, announces=True)
    if is_seeded:
        torch.manual_seed(0)
    nn.Linear(1, 1)
    assert ("sets no seed" in capsys.readouterr().out) != is_seeded
