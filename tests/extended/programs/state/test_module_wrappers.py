"""A run resumes with other wrappers of `torch.compile` or activation checkpointing than it was started with."""

from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_full
from torch.optim.swa_utils import AveragedModel

import outlast
from outlast.audit import audit
from outlast.core.events import read_events
from tests.unit.programs.state.test_module_wrappers import build


@torch.compiler.set_stance("force_eager")
def train(run_dir: Path, wrapped: str, steps: int) -> list[Any]:
    model, head = build(wrapped)
    optimizer = torch.optim.Adam([*model.named_parameters(), *head.named_parameters()], 0.1)
    objects = [model, head, AveragedModel(model)]
    with outlast.run(str(run_dir), *objects, optimizer, steps=steps, microbatches=2, allow_change=["steps"]) as run:
        for step in run:
            for _ in step:
                (1e-6 * head(model(torch.randn(4, 3))).square().mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
            objects[2].update_parameters(model)
            run.state["model"] = run.state.get("model", 0) + 1
            if step == 2:
                [*model.modules()][-1].eval()
    return [run.state["model"], *(t.tolist() for o in objects for t in o.state_dict().values())]


@pytest.mark.parametrize("wrapped", ["compiled models", *in_full("compiled layers", "checkpointed layers")])
def test_wrappers_may_change_at_a_resume(wrapped: str, tmp_path: Path) -> None:
    train(tmp_path / "run", wrapped, 2)
    train(tmp_path / "run", "", 3)
    assert train(tmp_path / "run", wrapped, 4) == train(tmp_path / "reference", "", 4)
    assert not audit(read_events(tmp_path / "run")).broken
