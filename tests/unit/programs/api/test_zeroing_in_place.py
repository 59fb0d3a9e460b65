"""Gradients that a custom loop clears anywhere in a step give the weights of plain PyTorch."""

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check, in_release
from torch import nn

import outlast
from outlast.programs.state.unapplied_gradients import UnappliedGradients

CLEARS: dict[str, Callable[[nn.Module], Any]] = {
    "none": lambda model: model.zero_grad(),
    "zeros": lambda model: model.zero_grad(set_to_none=False),
    "data": lambda model: [p.grad.data.zero_() for p in model.parameters() if p.grad is not None],
}


@pytest.mark.parametrize("how", CLEARS)
def test_a_gradient_that_is_made_after_the_update_reaches_the_next(tmp_path: Path, how: str):
    def train(model: nn.Linear, optimizer: Any, microbatches: Any) -> None:
        for _ in microbatches:
            model(torch.ones(2)).square().sum().backward()
        optimizer.step()
        CLEARS[how](model)
        (model.weight - 3).square().sum().backward()

    plain = nn.Linear(2, 1)
    model = copy.deepcopy(plain)
    plain_optimizer, optimizer = (torch.optim.SGD(each.parameters(), 0.05) for each in (plain, model))
    with outlast.run(tmp_path, model, optimizer, steps=3, microbatches=1) as run:
        for step in run:
            train(model, optimizer, step)
            train(plain, plain_optimizer, [None])
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize("how", by_check(["none", "zeros"], release=CLEARS))
@pytest.mark.parametrize(
    "where", ["top", "between backwards", *in_release("before backward", "after backward", "bottom")]
)
@pytest.mark.parametrize("interval", [pytest.param(1, id="applied"), pytest.param(3, id="kept")])
def test_clearing_matches_plain_pytorch(tmp_path: Path, how: str, where: str, interval: int):
    is_sparse = interval > 1 and how != "data"  # PyTorch ignores `.data.zero_()` on a sparse tensor

    def build() -> tuple[nn.ModuleList, torch.optim.Optimizer]:
        torch.manual_seed(0)
        model = nn.ModuleList([nn.Linear(4, 3), nn.Linear(4, 3), nn.Embedding(4, 3, sparse=is_sparse)])
        return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)

    def train(model: nn.ModuleList, optimizer: Any, step: int, microbatches: Any) -> None:
        def reach(place: str) -> None:
            if place == where and (step > 1 or place == "bottom") and (interval == 1 or step % interval == 2):
                CLEARS[how](model)

        x = torch.arange(4.0).add(step).sin()
        reach("top")
        for _ in microbatches:
            reach("before backward")
            (model[0](x) + model[2](torch.tensor([step % 4]))).square().mean().backward()
            reach("between backwards")
            model[step in (1, 4)](x).sin().sum().backward()
            reach("after backward")
        if step % interval == 0:
            optimizer.step()
            if interval > 1:
                optimizer.zero_grad()
        reach("bottom")

    plain, ours = build(), build()
    for step in range(1, 10):
        train(*plain, step, [None])
    with outlast.run(str(tmp_path), *ours, steps=9) as run:
        for step in run:
            train(*ours, step, step)
    torch.testing.assert_close(ours[0].state_dict(), plain[0].state_dict())


def test_watching_changes_no_bit_of_a_microbatch_and_takes_no_zero_gradient_for_a_clear():
    params = {name: nn.Parameter(torch.ones(2)) for name in ("zeroed", "dead", "unused")}
    unapplied = UnappliedGradients(watches_top=True)
    unapplied.load_state_dict(dict.fromkeys(params, torch.ones(2)))
    with unapplied.watching_clears(params) as cleared:
        params["zeroed"].grad.data.zero_()
        (params["zeroed"] * -0.0 + params["dead"] * 0.0).sum().backward()
    assert cleared == {"zeroed": True}
    assert params["zeroed"].grad.signbit().all() and params["unused"].grad is None


@pytest.mark.parametrize(("folds", "is_inside"), [(True, True), (True, False), (False, True)])
def test_zeroing_that_folding_hides_is_reported(
    tmp_path: Path, folds: bool, is_inside: bool, capsys: pytest.CaptureFixture[str]
):
    model = nn.ModuleList([nn.Linear(4, 1), nn.Linear(4, 1)])
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    with outlast.run(str(tmp_path), model, optimizer, steps=4, accumulate_in_backward=folds) as run:
        for step in run:
            if not is_inside:
                optimizer.zero_grad(set_to_none=False)
            for _ in step:
                if is_inside:
                    optimizer.zero_grad(set_to_none=False)
                model[step % 2](torch.ones(4)).square().sum().backward()
            optimizer.step()
    assert capsys.readouterr().out.count("zeroing in place has no effect") == (folds and is_inside)
