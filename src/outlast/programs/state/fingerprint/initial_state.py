"""Digests of the tensors with which a script starts.

They are part of stored fingerprints, so their definition is a format. It doesn't follow the layout of checkpoints.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from outlast.core.gradients.numerics.tensor_hash import digest_inputs
from outlast.core.parallel.shards import full_tensor, local
from outlast.core.run_dir.run_identity import FROZEN, INITIAL_STATE, ON_GPU
from outlast.programs.state.fingerprint.hyperparameters import short_hash
from outlast.programs.state.object_keys import object_key, object_label

MAX_LOGGED_VALUES = 1024
"""The largest number of logged values per run for which `wrapped_digests` reproduces the hashes of version 0.1.0."""


def leaves(value: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yield the values in nested mappings, lists and tuples, each with its dotted name."""
    if isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from leaves(item, f"{name}.{key}")
    else:
        yield name, value


def initial_digests(
    model: nn.Module, others: Sequence[Any], rename: Callable[[str], str] = str, on_gpu: bool = False
) -> dict[str, str]:
    """Return hashes of the initial tensors of the model and other stateful objects, as fingerprint entries.

    `on_gpu` selects the hash function that copies no tensor to the host. Either gives one result on all devices.
    """
    frozen, state = _hashes(model, dict(enumerate(others)), "", rename, on_gpu)
    suffix = ON_GPU if on_gpu else ""
    return {**({FROZEN: frozen + suffix} if frozen else {}), INITIAL_STATE: state.hexdigest() + suffix}


def wrapped_digests(model: nn.Module, others: Sequence[Any]) -> dict[str, set[str]]:
    """Return the initial-state hashes that a transformers or Lightning run could have stored under numerics 0.1.0.

    They let those older runs resume. The model was then wrapped in a module that also had a parameter `numbers`, with
    one zero for each logged value.
    """
    kinds = nn.Module | torch.optim.Optimizer
    kept = {i: o for i, o in enumerate(others) if isinstance(o, kinds) or object_label(o) == "Best"}
    frozen, state = _hashes(model, kept, "model.")
    state.update(b"model.numbers")
    digests: set[str] = set()
    for _ in range(MAX_LOGGED_VALUES):
        state.update(bytes(torch.get_default_dtype().itemsize))
        digests.add(state.hexdigest())
    return {**({FROZEN: {frozen}} if frozen else {}), INITIAL_STATE: digests}


def parameter_groups_digest(
    modules: Sequence[nn.Module], optimizers: Sequence[torch.optim.Optimizer], rename: Callable[[str], str] = str
) -> str:
    """Return a hash of which parameters each optimizer group holds: by name, or by value if no module owns them."""
    names = {id(p): f"{i}.{rename(name)}" for i, m in enumerate(modules) for name, p in m.named_parameters()}
    groups = (group["params"] for optimizer in optimizers for group in optimizer.param_groups)
    members = (sorted(names.get(id(p)) or short_hash([_bytes(p)]) for p in group) for group in groups)
    return f"#{short_hash(map(short_hash, members))}"


def _hashes(
    model: nn.Module, others: Mapping[int, Any], prefix: str, rename: Callable[[str], str] = str, on_gpu: bool = False
) -> tuple[str | None, Any]:
    """Return the digest of the frozen parameters, if any, and the running hash of those and all other tensors."""
    h = xxhash.xxh3_128()
    frozen = None
    tensors = dict[str, Tensor]()
    for path, p in model.named_parameters():
        name = rename(path)
        if p.requires_grad:
            tensors[f"model.{prefix}{name}"] = p
        else:
            h.update(f"{prefix}{name}".encode())
            h.update(_bytes(p, on_gpu))
            frozen = h.hexdigest()
    persistent = {*map(rename, model.state_dict())}
    tensors |= {f"model.{prefix}{rename(name)}": b for name, b in model.named_buffers() if rename(name) in persistent}
    for i, o in others.items():
        tensors |= {rename(name): t for name, t in leaves(o.state_dict(), object_key(i, o)) if isinstance(t, Tensor)}
    seen: set[Any] = set()
    for name, t in sorted(tensors.items()):
        part = local(t.detach())
        has_memory = part.layout == torch.strided and part.numel()
        memory = (part.data_ptr(), part.dtype, part.shape, part.stride()) if has_memory else name
        if memory not in seen:
            seen.add(memory)
            h.update(name.encode())
            h.update(_bytes(t, on_gpu))
    return frozen, h


def _bytes(t: Tensor, on_gpu: bool = False) -> bytes | memoryview:
    t = full_tensor(t.detach())
    dense = t.resolve_conj() if t.layout == torch.strided else t.to_sparse_coo().coalesce().values()
    return next(digest_inputs([dense], hashed=on_gpu))
