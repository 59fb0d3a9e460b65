"""A run that ended early stays finished, until an explicit resume or more steps reopen it."""

import json
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_release
from torch import nn

import outlast
from outlast.config import with_run_dir
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.core.run_dir import checkpoint_files
from outlast.programs.api.resume.reopen import RESTART_S, reopen
from outlast.trainer.config import Config


def script(run_dir: Path, end_at: int, steps: int = 4, **options: Any) -> tuple[int, list[float]]:
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    with outlast.run(str(run_dir), model, optimizer, steps=steps, allow_change=["steps"], **options) as run:
        for step in run:
            for unit in step:
                unit.backward(model(torch.randn(3, 2)).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            if step == end_at:
                run.end()
    return run.step, model.weight.tolist()


@pytest.mark.parametrize("options", [{"resume": True}, *in_release({"steps": 5})], ids=str)
def test_a_run_that_ended_early_is_reopened_only_on_request(tmp_path: Path, options: dict[str, Any]) -> None:
    ended = script(tmp_path / "run", end_at=2)
    assert ended[0] == 2 and script(tmp_path / "run", end_at=2) == ended
    reopened = script(tmp_path / "run", end_at=2, **options)
    assert reopened == script(tmp_path / "uninterrupted", end_at=0, **options)
    assert checkpoint_files.is_done(tmp_path / "run", options.get("steps", 4))


def test_a_resume_is_advised_only_if_steps_remain(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    script(tmp_path, end_at=0)
    for steps, advice in ((4, "the run is finished, so nothing is left to train"), (5, "to resume with the change")):
        with pytest.raises(SystemExit):
            script(tmp_path, end_at=0, steps=steps, seed=1)
        assert advice in capsys.readouterr().err


def test_a_group_that_restarts_while_its_peers_stop_does_not_reopen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = with_run_dir(Config(), str(tmp_path))
    config = replace(config, fault_tolerance=replace(config.fault_tolerance, enable=True))
    now = time.time()
    metadata = {"step": 1, "ended_at": now, "trajectory": {"steps": config.training.steps}}
    (tmp_path / checkpoint_files.DONE).write_text(json.dumps({"step": 1}))
    assert not reopen(config, metadata, True, print), "started by hand, just after the end"
    monkeypatch.setattr(launch_context, "plan", RankPlan(launched_at=now - 2 * RESTART_S))
    assert not reopen(config, metadata, True, print) and checkpoint_files.is_done(tmp_path, 1), (
        "restarted by the same launch"
    )
    monkeypatch.setattr(launch_context, "plan", RankPlan(launched_at=now + 1))
    assert reopen(config, metadata, True, print) and not checkpoint_files.done_marker(tmp_path), "a later launch"
    assert reopen(config, metadata, False, print), "it stays open"
