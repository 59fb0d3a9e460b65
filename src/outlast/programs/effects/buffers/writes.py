"""Writes of a forward pass to persistent buffers other than running statistics: queues, codebooks, power iterations.

Such a write is an unknown function of the buffer's old value, so those of several microbatches can't be composed. It
is applied if the buffer still has the value that the microbatch began with.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from outlast.core.gradients.numerics.microbatch_check import buffer_change_error
from outlast.errors import UserError
from outlast.programs.effects.buffers.running_statistics import STATISTICS
from outlast.programs.effects.buffers.scratch import ScratchMemory, differing, is_swappable
from outlast.programs.state.constant_tensors import content_hash, version_of
from outlast.programs.state.tensor_inventory import ModuleTree

MAX_SCRATCH_BYTES = 256 << 20
"""How much buffer memory is copied for each microbatch. Larger buffers, such as quantized weights, must be constant."""
MIN_SPARSE_ELEMENTS = 1 << 16
"""The size from which only a buffer's changed elements are sent, if they are few."""

Slots = dict[tuple[str, str], Tensor | None]
"""Persistent buffers, by the names of their module and attribute."""


class BufferWrites:
    """Records the values that a microbatch writes to persistent buffers, and applies them in the update.

    Args:
        warn: Logs a warning, once per text.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._scratch = ScratchMemory()
        self._has_warned = False

    @contextmanager
    def recording(
        self,
        tree: ModuleTree,
        owners: Mapping[str, nn.Module],
        excluded: Collection[str],
        record: dict[str, Any],
    ) -> Iterator[None]:
        """Context manager for one microbatch, after which `record` holds its writes, if there are any.

        Args:
            tree: All submodules.
            owners: Those that have buffers now, by name.
            excluded: The names of the layers whose running statistics are recorded elsewhere.
            record: The microbatch's record.

        Raises:
            UserError: The microbatch made a change that can't be undone.
        """
        slots = _slots(owners, excluded)
        copied, versions = _split_by_size(slots)
        attributes = {prefix: dict(vars(owners[prefix])) for prefix in {prefix for prefix, _ in slots}}
        with self._scratch.swapped_in(copied) as committed:
            try:
                yield
                now = _slots(tree.buffer_owners(), excluded)
                for key in sorted(now.keys() ^ slots.keys())[:1]:
                    raise UserError(
                        f"the buffer {'.'.join(key)} was registered or deleted in a microbatch: expected that to "
                        "happen before training or between steps; if it is a cache, register it with persistent=False"
                    )
                for key, version in versions.items():
                    if (t := now[key]) is None or version_of(t) != version:
                        raise buffer_change_error(".".join(key), "a microbatch")
                values = {id(t): value for t, value in zip(copied, committed, strict=True)}
                old = {key: values.get(id(t)) for key, t in slots.items() if key not in versions}
                changed = differing(old, now)
                for prefix, name in changed:
                    _check_attributes(f"{prefix}.{name}", attributes[prefix], vars(owners[prefix]))
                if changed:
                    record["writes"] = {
                        ".".join(key): _encode(old[key], now[key], now[key] is slots[key]) for key in changed
                    }
            finally:
                for (prefix, name), t in slots.items():
                    owners[prefix]._buffers[name] = t

    def apply(self, modules: Mapping[str, nn.Module], records: Sequence[Mapping[str, Any]]) -> None:
        """Apply some records, in order.

        Raises:
            UserError: Two microbatches wrote different values to one buffer.
        """
        for i, record in enumerate(records, 1):
            writes = record.get("writes", {})
            found = {path: _hash(_locate(modules, path)[2]) for path in writes}  # first, because buffers may be tied
            for path, write in writes.items():
                module, name, _ = _locate(modules, path)
                if found[path] == write["from"]:
                    _assign(module, name, write)
                elif found[path] != write["to"] and not _is_power_iteration(module, name):
                    raise UserError(
                        f"the microbatches of one step wrote different values to the buffer {path}: expected at most "
                        "one value, because groups compute them at the same time; use one microbatch per step, update "
                        "the buffer after the microbatch loop from step.values, or, if it is a cache, register it "
                        "with persistent=False"
                    )
                if (i < len(records) or found[path] != write["from"]) and write["from"] and not self._has_warned:
                    self._has_warned = True
                    self._warn(
                        f"warning: the forward pass writes the buffer {path}, and a step has several microbatches. "
                        "Each starts from the step's initial value, like the ranks of DistributedDataParallel, so the "
                        "buffer advances once per step"
                    )


def _slots(modules: Mapping[str, nn.Module], excluded: Collection[str]) -> Slots:
    return {
        (prefix, name): t
        for prefix, module in modules.items()
        for name, t in module._buffers.items()
        if name not in module._non_persistent_buffers_set and not (name in STATISTICS and prefix in excluded)
    }


def _split_by_size(slots: Slots) -> tuple[list[Tensor], dict[tuple[str, str], tuple[int, int]]]:
    """Return the distinct buffers that get scratch memory, smallest first, and the versions of the others."""
    copied = dict[int, Tensor]()
    num_bytes = 0
    for t in sorted((t for t in slots.values() if t is not None and is_swappable(t)), key=lambda t: t.nbytes):
        if id(t) not in copied and (num_bytes := num_bytes + t.nbytes) <= MAX_SCRATCH_BYTES:
            copied[id(t)] = t
    others = {key: version_of(t) for key, t in slots.items() if t is not None and id(t) not in copied}
    return list(copied.values()), others


def _check_attributes(path: str, before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    """Reject a flag or a position that describes a written buffer, because it would outlive a discarded write."""
    for name, value in after.items():
        old = before.get(name)
        if isinstance(value, int) and name != "training" and not (isinstance(old, int) and old == value):
            raise UserError(
                f"a microbatch changed the buffer {path} together with the plain attribute {name}, which other "
                f"groups don't see: make {name} a buffer too, or, if both are a cache, register the buffer with "
                "persistent=False"
            )


def _encode(old: Tensor | None, new: Tensor | None, is_in_place: bool) -> dict[str, Any]:
    write: dict[str, Any] = {"from": _hash(old), "to": _hash(new), "in_place": is_in_place}
    if new is None:
        return write | {"values": None}
    new = new.detach()
    if old is not None and (old.shape, old.dtype) == (new.shape, new.dtype) and new.numel() >= MIN_SPARSE_ELEMENTS:
        old_bytes, new_bytes = (t.flatten().contiguous().view(torch.uint8).view(t.numel(), -1) for t in (old, new))
        indices = (old_bytes != new_bytes).any(dim=1).nonzero().flatten()
        if 4 * len(indices) < new.numel():
            return write | {"indices": indices, "values": new.flatten()[indices]}
    return write | {"values": new.clone(memory_format=torch.contiguous_format)}


def _assign(module: nn.Module, name: str, write: Mapping[str, Any]) -> None:
    """Repeat a write in the microbatch's own manner, in place or by assignment, which matters to tied tensors."""
    old = module._buffers[name]
    new = write["values"]
    if new is not None:
        new = new.to(new.device if old is None else old.device, copy=True)
    if old is not None and new is not None and "indices" in write:
        new = old.detach().flatten().index_put((write["indices"].to(old.device),), new).view(old.shape)
    if old is None or new is None or not write["in_place"]:
        module._buffers[name] = new
    elif (old.shape, old.dtype) == (new.shape, new.dtype):
        old.detach().copy_(new)
    else:
        old.data = new


def _locate(modules: Mapping[str, nn.Module], path: str) -> tuple[nn.Module, str, Tensor | None]:
    prefix, _, name = path.rpartition(".")
    return modules[prefix], name, modules[prefix]._buffers[name]


def _hash(t: Tensor | None) -> str:
    return "" if t is None else content_hash(t)


def _is_power_iteration(module: nn.Module, name: str) -> bool:
    """Return whether a buffer is a singular vector of `spectral_norm`, which converges whatever the data."""
    is_spectral = type(module).__name__ == "_SpectralNorm" or f"{name[:-2]}_orig" in module._parameters
    return is_spectral and name.endswith(("_u", "_v"))
