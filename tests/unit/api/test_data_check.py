"""A custom loop with different data is rejected, instead of resuming the run in its directory."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
import tracked_scripts
from torch import nn

import outlast
from outlast.api import data_check
from outlast.audit import audit
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.events import read_events


def train(run_dir: Path, fold: int = 0, stop: int = 0, **options: Any) -> tuple[Any, list[tuple[int, bool]]]:
    """Return the weights, and each step that the body saw with `run.is_leader`. Folds differ from microbatch 2."""
    torch.manual_seed(0)
    model, seen = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2), nn.Linear(4, 1)), []
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    with outlast.run(str(run_dir), model, optimizer, steps=5, microbatches=3, untracked=["seen"], **options) as run:
        run.state.setdefault("weight", 1.0)
        for step in run:
            for unit in step:
                x = torch.randn(8, 4) + fold * (unit.number >= 2)
                unit.backward(model(x).square().mean() * run.state["weight"] / step, 8)
            assert step.grad_norm > 0 and not step.skipped
            optimizer.step()
            for unit in run.evaluation(2):
                unit.count(1.0)
            run.state["weight"] *= 0.9
            model[1].p *= 1.2  # a float attribute is state
            seen.append((int(step), run.is_leader))
            if step == stop:
                os.kill(os.getpid(), signal.SIGTERM)
    return [p.tolist() for p in model.parameters()], seen


def stop_at_step_3(run_dir: Path) -> None:
    with pytest.raises(SystemExit) as stop:
        train(run_dir, stop=3)
    assert stop.value.code == EXIT_STOPPED


def test_recomputing_the_first_step_keeps_weights_bitwise_and_emits_no_events(tmp_path: Path):
    expected, _ = train(tmp_path / "uninterrupted")
    stop_at_step_3(tmp_path / "resumed")
    assert train(tmp_path / "resumed") == (expected, [(1, False), (4, True), (5, True)])
    assert train(tmp_path / "resumed") == (expected, [(1, False)])
    assert not audit(read_events(tmp_path / "resumed")).broken


def test_the_same_command_resumes_without_recomputing(tmp_path: Path):
    stop_at_step_3(tmp_path)
    data_check._calls.clear()  # as in a new process
    assert train(tmp_path)[1] == [(4, True), (5, True)]


@pytest.mark.parametrize("finished", [False, True])
def test_other_data_is_rejected_and_the_run_is_kept(tmp_path: Path, finished: bool, capsys: Any):
    expected, _ = train(tmp_path / "uninterrupted")
    run_dir = tmp_path / "uninterrupted" if finished else tmp_path / "resumed"
    if finished:
        data_check._calls.clear()
    else:
        stop_at_step_3(run_dir)
    with pytest.raises(SystemExit) as stop:
        train(run_dir, fold=1)
    assert stop.value.code == EXIT_REFUSED and "microbatch 2 had the loss" in capsys.readouterr().err
    assert train(run_dir)[0] == expected


def test_other_data_can_be_allowed(tmp_path: Path):
    stop_at_step_3(tmp_path)
    assert train(tmp_path, fold=1, allow_change=["data"])[1] == [(4, True), (5, True)]


WITH_DATA = {
    "setup": "weight, best = 1.0, 9.0",
    "microbatch": "loss = loss * weight",
    "tail": "if (score := model(dataset.x).sub(1).square().mean().item()) < best:\n"
    "    best = score; (FOLDER / 'best').write_text(repr(score))",
    "result": "best",
}


@pytest.mark.parametrize("microbatches", [1, 4, 12])
def test_a_finished_run_with_data_is_verified_and_keeps_its_best_model(tmp_path: Path, capsys, microbatches: int):
    expected = tracked_scripts.train(tmp_path, WITH_DATA, microbatches=microbatches)
    best = (tmp_path / "best").read_text()
    assert tracked_scripts.train(tmp_path, WITH_DATA, microbatches=microbatches) == expected
    assert (tmp_path / "best").read_text() == best and "verified the finished run" in capsys.readouterr().out
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        tracked_scripts.train(tmp_path, WITH_DATA | {"microbatch": "loss = loss * 2"}, microbatches=microbatches)
    assert "holds another experiment" in capsys.readouterr().err


def test_a_finished_run_without_recorded_losses_is_said_not_to_be_verified(tmp_path: Path, capsys):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(data_check.DataCheck, "record", lambda *_: None)
        expected = tracked_scripts.train(tmp_path, WITH_DATA)
    assert tracked_scripts.train(tmp_path, WITH_DATA) == expected
    assert "wasn't verified against this script and its data, because it has no recorded" in capsys.readouterr().out
