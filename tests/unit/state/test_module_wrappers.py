"""A run resumes with other wrappers of `torch.compile` or activation checkpointing than it was started with."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.optim.swa_utils import AveragedModel

import outlast
from outlast.audit import audit
from outlast.config import Settings
from outlast.events import read_events
from outlast.state.fingerprint.custom_loop import experiment_fingerprint
from outlast.state.fingerprint.entries import FingerprintEntries
from outlast.state.fingerprint.initial_state import initial_digests, parameter_groups_digest
from outlast.state.storage.run_identity import FROZEN, differences


def build(wrapped: str) -> tuple[Any, Any]:
    torch.manual_seed(0)
    model, head = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout()), nn.Linear(3, 1)
    model[0].bias.requires_grad_(False)
    wrap: Any = checkpoint_wrapper if "checkpointed" in wrapped else lambda m: torch.compile(m, backend="eager")
    if "layers" in wrapped:
        model[0], model[2] = wrap(model[0]), wrap(model[2])
    return (wrap(model), wrap(head)) if "models" in wrapped else (model, head)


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


@pytest.mark.full
@pytest.mark.parametrize("wrapped", ["compiled models", "compiled layers", "checkpointed layers"])
def test_wrappers_may_change_at_a_resume(wrapped: str, tmp_path: Path) -> None:
    train(tmp_path / "run", wrapped, 2)
    train(tmp_path / "run", "", 3)
    assert train(tmp_path / "run", wrapped, 4) == train(tmp_path / "reference", "", 4)
    assert not audit(read_events(tmp_path / "run")).broken


def test_an_integrations_hash_of_the_model_omits_wrappers() -> None:
    plain, wrapped = (FingerprintEntries({"the model": build(each)[0]}) for each in ("", "compiled layers and models"))
    assert plain.previous == plain.entries == wrapped.entries != wrapped.previous


def test_an_older_fingerprint_is_compared_by_its_wrapped_names() -> None:
    model, _ = build("compiled models")
    optimizers = [torch.optim.SGD(model.parameters())]
    new = experiment_fingerprint(Settings(), 1, 0, model, optimizers)
    old = new | initial_digests(model, optimizers) | {"outlast": "0.2.0"}
    old["parameter groups"] = parameter_groups_digest([model], optimizers)
    assert old[FROZEN] != new[FROZEN]
    assert not differences(old, new)
    assert [*differences(old | {FROZEN: "0"}, new)] == [FROZEN]
