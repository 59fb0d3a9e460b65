"""A run resumes with other wrappers of `torch.compile` or activation checkpointing than it was started with."""

from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from outlast.programs.state.fingerprint.entries import FingerprintEntries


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
    assert plain.entries == wrapped.entries
