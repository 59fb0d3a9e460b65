"""A script resumes with other initial weights only if nothing but the draw of the trainable ones differs."""

import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import Forked
from torch import nn

from tests.system.launch.rank.unmodified.test_random_init import Train, pretrained
from tests.system.launch.rank.unmodified.test_random_init import train as train
from tests.unit.launch.rank.unmodified.test_random_init import FIRST, SECOND


def test_resume_with_other_random_weights_equals_an_uninterrupted_run(
    train: Train, capsys: pytest.CaptureFixture[str]
) -> None:
    train(FIRST, 2)
    assert torch.equal(train(SECOND, 4).weight, train(FIRST, 4, name="uninterrupted").weight)
    assert "the script set no seed" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda model: torch.randn(32), "the data or the loss function differs"),
        *in_full(
            (lambda model: id(model.bias.requires_grad_(False)), "the initial frozen parameters"),
            (lambda model: model.register_buffer("mask", torch.rand(3), persistent=False), "different initial weights"),
            (lambda model: setattr(model, "projection", torch.rand(3)), "different initial weights"),
            (pretrained, "different initial weights"),
        ),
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


def test_first_start_reports_a_split_before_the_seed_and_how_to_resume_it(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SPLIT)

    def run(name: str, *args: str) -> tuple[int, str]:
        out = tmp_path / f"{name}.txt"
        code = Forked(["train.py", *args], out, None, os.environ, tmp_path).wait(300.0)
        return code, out.read_text()

    _, output = run("first")
    (seed,) = re.findall(r"without a seed.*torch\.manual_seed\((\d+)\)", output)
    code, output = run("resumed", seed)
    assert code == 0 and "verified the resume" in output, output
    (tmp_path / "run").rename(tmp_path / "unseeded")
    code, output = run("seeded", "0")
    assert code == 0 and "seed" not in output, output
