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
from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.programs.api.resume import data_check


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


def test_the_check_of_a_finished_run_keeps_its_best_model(tmp_path: Path):
    def train_and_save() -> bytes:
        torch.manual_seed(0)
        model, best = nn.Linear(4, 1), 9.0
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with outlast.run(str(tmp_path), model, optimizer, steps=4) as run:
            for step in run:
                for microbatch in step:
                    microbatch.backward(model(torch.ones(4)).square().sum() / 4, 1)
                optimizer.step()
                if step.loss < best:
                    best = step.loss
                    torch.save(model.state_dict(), tmp_path / "best.pt")
        return (tmp_path / "best.pt").read_bytes()

    assert train_and_save() == train_and_save()


def test_a_finished_run_with_data_runs_no_body_and_is_said_not_to_be_verified(tmp_path: Path, capsys):
    lines = {"update": "print('body')", "tail": "torch.save(model.state_dict(), FOLDER / 'last.pt')"}
    expected = tracked_scripts.train(tmp_path, lines)
    last = (tmp_path / "last.pt").read_bytes()
    capsys.readouterr()
    assert tracked_scripts.train(tmp_path, lines) == expected and (tmp_path / "last.pt").read_bytes() == last
    out = capsys.readouterr().out
    assert "wasn't verified against this script and its data" in out and "body" not in out.splitlines()


def test_a_trainers_run_is_not_compared_without_losses_or_after_an_extension():
    metadata = {"origin": {"losses": {"0": "1.0"}}, "changes": []}
    extended = metadata | {"changes": [[4, "steps", 4, 8]]}
    assert not data_check.why_incomparable(metadata, (), has_data_hashes=True)
    assert "no recorded loss" in data_check.why_incomparable(metadata | {"origin": {}}, (), has_data_hashes=True)
    assert "length" in data_check.why_incomparable(extended, (), has_data_hashes=True)
    assert not data_check.why_incomparable(extended, (), has_data_hashes=False), "nothing else detects other data"
