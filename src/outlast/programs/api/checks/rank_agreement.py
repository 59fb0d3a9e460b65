"""What the ranks of a group without a mesh must have in common: initial weights, data and optimizer state.

All ranks call these functions together.
"""

import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn, strided
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from outlast.core.gradients.numerics.tensor_hash import device_hash
from outlast.core.parallel import Ranks
from outlast.core.parallel.full_tensors import distribute_
from outlast.core.run_dir.run_identity import BATCH_KEYS
from outlast.errors import ConfigError
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.indexed_loader import Batches
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.programs.state.fingerprint.initial_state import leaves
from outlast.programs.state.stateful_objects import StatefulObjects, display_name

_SPLIT_OPTIMIZER = (
    "an optimizer splits its state among the ranks ({}): expected equal tensors or DTensors, because only rank 0's "
    "plain tensors are saved; use its single-device version, and fully_shard to save memory"
)


def weights_of(objects: Sequence[Any]) -> dict[str, Tensor]:
    """Return the parameters of modules and optimizers, and then the modules' buffers."""
    modules = [(str(i), o) for i, o in enumerate(objects) if isinstance(o, nn.Module)]
    optimized = [group["params"] for o in objects if isinstance(o, Optimizer) for group in o.param_groups]
    named = [*(item for i, m in modules for item in m.named_parameters(i)), *leaves(optimized, "optimized")]
    unique = dict[Tensor, str]()
    for name, t in (*named, *(item for i, m in modules for item in m.named_buffers(i))):
        unique.setdefault(t, name)
    return {name: t for t, name in unique.items()}


def device_of(objects: Sequence[Any]) -> torch.device:
    """Return the device of the first of some objects' weights."""
    return next(iter(weights_of(objects).values())).device


def broadcast_weights(objects: Sequence[Any], ranks: Ranks) -> None:
    """Give all ranks the unsharded parameters and buffers of rank 0, as DDP does. Equal ones aren't written."""
    weights = weights_of(objects)
    for name in _unequal(weights, ranks):
        if len({*ranks.all(str(weights[name].shape) if name in weights else "")}) == 1:
            distribute_(weights[name].detach(), weights[name].detach(), ranks)


def describe_split_data(objects: StatefulObjects, ranks: Ranks) -> str:
    """Return a message if a rank has loaded another batch than rank 0, which may have further loaders, or else ""."""
    if ranks.size == 1 or ranks.layout:
        return ""
    entries = [o.entries for o in objects.others if isinstance(o, FingerprintEntries)]
    for batches in Batches.numbered:
        with suppress(Exception):  # the loop may have yet to prepare the dataset
            entries.append(FingerprintEntries({"data": batches.peek(1)}).entries)
    hashes = ranks.all([each[key] for each in entries for key in BATCH_KEYS if key in each])
    if not (odd := next((rank for rank, own in enumerate(hashes) if {*own} - {*hashes[0]}), 0)):
        return ""
    return (
        f"ranks 0 and {odd} load different data for the same batch: expected the same, because outlast divides the "
        "batches among the ranks itself, and would skip samples; don't split or seed the dataset or sampler by rank"
    )


def check_unsharded_optimizers(objects: Sequence[Any]) -> None:
    """Raise a `ConfigError` for PyTorch's ZeRO optimizer, which has no `state_dict()` that could be compared."""
    zero = getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())
    if any(isinstance(getattr(o, "optimizer", o), zero) for o in objects):
        raise ConfigError(_SPLIT_OPTIMIZER.format("ZeroRedundancyOptimizer"))


def describe_split_optimizer(objects: StatefulObjects, tensors: Mapping[str, Tensor], ranks: Ranks) -> str:
    """Return a message if only optimizers' plain tensors differ between the ranks, or else ""."""
    unequal = _unequal(tensors, ranks)
    keys = tuple(f"{key}." for key in objects.named_optimizers)
    is_split = unequal and all(name.startswith(keys) for name in unequal)
    return _SPLIT_OPTIMIZER.format(display_name(unequal[0])) if is_split else ""


def _unequal(tensors: Mapping[str, Tensor], ranks: Ranks) -> list[str]:
    """Return the names of the unsharded tensors that differ between the ranks, or that only some have."""
    if ranks.size == 1 or ranks.layout:
        return []
    plain = {k: t for k, t in tensors.items() if not (isinstance(t, DTensor) or nn.parameter.is_lazy(t) or t.is_meta)}
    hashes = {k: hash_batch(t if t.is_cpu or t.layout != strided else device_hash(t)) for k, t in plain.items()}
    differing = sorted({name for name, _ in hashes.items() ^ ranks.first(hashes).items()})
    return sorted({name for names in ranks.all(differing) for name in names})
