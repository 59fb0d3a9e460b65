"""A run resumes with other wrappers of `torch.compile` or activation checkpointing than it was started with."""

from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from outlast.config import Settings
from outlast.core.run_dir.run_identity import FROZEN, differences
from outlast.programs.state.fingerprint.custom_loop import experiment_fingerprint
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.programs.state.fingerprint.initial_state import initial_digests, parameter_groups_digest


def build(wrapped: str) -> tuple[Any, Any]:
    torch.manual_seed(0)
    model, head = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout()), nn.Linear(3, 1)
    model[0].bias.requires_grad_(False)
    wrap: Any = checkpoint_wrapper if "checkpointed" in wrapped else lambda m: torch.compile(m, backend="eager")
    if "layers" in wrapped:
        model[0], model[2] = wrap(model[0]), wrap(model[2])
    return (wrap(model), wrap(head)) if "models" in wrapped else (model, head)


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
